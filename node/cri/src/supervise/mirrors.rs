//! Mirrors of image registries, in the `hosts.toml` files of containerd.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

/// A server that is tried before a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    registry: String,
    url: String,
}

impl FromStr for Mirror {
    type Err = String;

    /// Reads `REGISTRY=URL`.
    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = |text: &str| {
            text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
                && text.chars().all(|character| character.is_ascii_alphanumeric() || "-._:/[]".contains(character))
        };
        let (registry, url) = text.split_once('=').unwrap_or_default();
        let place = url.strip_prefix("https://").or(url.strip_prefix("http://"));
        if !is_plain(registry) || registry.contains('/') || !place.is_some_and(is_plain) {
            return Err(format!("{text:?} is not REGISTRY=URL"));
        }
        Ok(Self { registry: registry.to_owned(), url: url.to_owned() })
    }
}

/// Replaces the content of the folder.
pub(super) fn write(folder: &Path, mirrors: &[Mirror]) -> io::Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    let mut files: BTreeMap<&str, String> = BTreeMap::new();
    for Mirror { registry, url } in mirrors {
        let (file, entry) = (files.entry(registry).or_default(), format!("[host.\"{url}\"]\n"));
        if !file.contains(&entry) {
            *file += &format!("{entry}capabilities = [\"pull\", \"resolve\"]\n");
        }
    }
    for (registry, content) in files {
        fs::create_dir_all(folder.join(registry))?;
        fs::write(folder.join(registry).join("hosts.toml"), content)?;
    }
    Ok(())
}
