//! Warnings about the files of a volume: one replaces another, or is also the directory of another.

use crate::filters::warnings::TOTAL_CHARS_MAX;
use crate::resources::value::{has, list, text};
use api_machinery::gotext::quote;
use api_machinery::value;
use serde_json::{Map, Value};
use std::ops::ControlFlow;

/// Maximum number of earlier files of its volume that a file is compared with.
const COMPARED_FILES_MAX: usize = 100;

#[derive(Clone, Copy)]
struct File<'a> {
    path: &'a str,
    /// The type of the source.
    kind: &'static str,
    /// The name of the object that has the content.
    name: Option<&'a str>,
}

/// Checks all volumes, until there are more warnings than a response can have.
pub(super) fn of_volumes(spec: &Value, warnings: &mut Vec<String>) {
    let mut bytes = 0;
    let mut warn = |message: String| {
        bytes += message.len();
        warnings.push(message);
        if bytes < TOTAL_CHARS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let _ = list(spec, "volumes").iter().try_for_each(|volume| of_volume(volume, &mut warn));
}

fn of_volume(volume: &Value, warn: &mut impl FnMut(String) -> ControlFlow<()>) -> ControlFlow<()> {
    let name = || quote(text(volume, "name"));
    let is_projected = has(volume, "projected");
    let sources = if is_projected { list(&volume["projected"], "sources") } else { std::slice::from_ref(volume) };
    let mut earlier: Vec<File<'_>> = Vec::new();
    for source in sources {
        if is_projected && source.as_object().is_some_and(Map::is_empty) {
            warn(format!("volume {} (Projected) has no sources provided", name()))?;
        }
        for file in files(source) {
            for other in earlier.iter().filter(|other| file.contains(other) || other.contains(&file)) {
                let shown = |file: &File<'_>| {
                    if is_projected { format!("{} ({})", quote(file.path), file.source()) } else { quote(file.path) }
                };
                let kind = if is_projected { "Projected".to_owned() } else { file.source() };
                warn(format!("volume {} ({kind}): overlapping paths: {} with {}", name(), shown(&file), shown(other)))?;
            }
            if earlier.len() < COMPARED_FILES_MAX {
                earlier.push(file);
            }
        }
    }
    ControlFlow::Continue(())
}

/// The files of a volume, or of one source of a projected volume.
fn files(source: &Value) -> Vec<File<'_>> {
    let mut files = Vec::new();
    for (key, kind) in [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")] {
        let Some(source) = value::get(source, &[key]) else { continue };
        let name = source["name"].as_str().or(source["secretName"].as_str());
        files.extend(list(source, "items").iter().map(|item| File::new(text(item, "path"), kind, name)));
    }
    for (key, field, kind) in [
        ("serviceAccountToken", "path", "ServiceAccountToken"),
        ("clusterTrustBundle", "path", "ClusterTrustBundle"),
        ("podCertificate", "certificateChainPath", "PodCertificate chain"),
        ("podCertificate", "keyPath", "PodCertificate key"),
        ("podCertificate", "credentialBundlePath", "PodCertificate credential bundle"),
    ] {
        let Some(source) = value::get(source, &[key]) else { continue };
        let name = source["name"].as_str().or(source["signerName"].as_str());
        files.push(File::new(text(source, field), kind, name.filter(|_| key == "clusterTrustBundle")));
    }
    files.retain(|file| !file.path.is_empty());
    files
}

impl<'a> File<'a> {
    fn new(path: &'a str, kind: &'static str, name: Option<&'a str>) -> Self {
        Self { path: path.trim_end_matches('/'), kind, name }
    }

    /// True if the other file has the same path, or one below it.
    fn contains(&self, other: &Self) -> bool {
        other.path.strip_prefix(self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    fn source(&self) -> String {
        self.name.map_or_else(|| self.kind.to_owned(), |name| format!("{} {}", self.kind, quote(name)))
    }
}
