//! Reads the values of `fileKeyRef` from files in emptyDirs, which the pod's containers write.

use super::storage::empty_dir_folder;
use crate::files;
use crate::pods::observed::uid;
use crate::volumes::in_volumes;
use k8s_openapi::api::core::v1::{Container, FileKeySelector, Pod};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::Lines;

/// Maximum size of all files that one container refers to. The kubelet limits only the length of a line.
const FILES_BYTES_MAX: usize = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];

/// Values by volume, path and key. A missing optional key has no entry.
#[derive(Debug, Default)]
pub struct FileValues(BTreeMap<[String; 3], String>);

impl FileValues {
    pub(super) fn get(&self, selector: &FileKeySelector) -> Option<&String> {
        self.0.get(&id(selector))
    }
}

/// The references to each file, by the folder of its volume and its path.
type References = BTreeMap<(PathBuf, String), Vec<FileKeySelector>>;

/// Reads each file that a container refers to once. An error is the message of `CreateContainerConfigError`.
pub(super) async fn read(root: &Path, pod: &Pod, container: &Container) -> Result<FileValues, String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let empty_dirs = BTreeSet::from_iter(volumes.filter(|one| one.empty_dir.is_some()).map(|one| one.name.as_str()));
    let mut references = References::new();
    for variable in container.env.iter().flatten() {
        let Some(selector) = variable.value_from.as_ref().and_then(|from| from.file_key_ref.as_ref()) else { continue };
        if !empty_dirs.contains(selector.volume_name.as_str()) {
            return Err(no_volume(selector));
        }
        let folder = empty_dir_folder(root, uid(pod), &selector.volume_name);
        references.entry((folder, selector.path.clone())).or_default().push(selector.clone());
    }
    if references.is_empty() {
        return Ok(FileValues::default());
    }
    in_volumes(pod, true, move |_| Ok(read_all(&references))).await.map_err(|error| error.to_string())?
}

fn read_all(references: &References) -> Result<FileValues, String> {
    let (mut values, mut left_bytes) = (FileValues::default(), FILES_BYTES_MAX);
    for ((folder, path), selectors) in references {
        // A volume exists only if a container mounts it.
        if let Some(selector) = selectors.first().filter(|_| !folder.exists()) {
            return Err(no_volume(selector));
        }
        let file = folder.join(path.trim_start_matches('/'));
        let keys = selectors.iter().map(|selector| selector.key.as_str()).collect();
        let found = read_text(folder, path, &mut left_bytes)
            .and_then(|text| parse(&text, keys).ok_or_else(|| io::Error::other("a line is not NAME='VALUE'")));
        let found = found.map_err(|error| {
            tracing::warn!(?file, %error, "failed to read a file of environment variables");
            "couldn't parse env file".to_owned()
        })?;
        for selector in selectors {
            let key = &selector.key;
            if let Some(value) = found.get(key) {
                values.0.entry(id(selector)).or_insert_with(|| value.clone());
            } else if selector.optional != Some(true) {
                return Err(format!("environment variable key {key:?} not found in file {file:?}"));
            }
        }
    }
    Ok(values)
}

fn read_text(folder: &Path, path: &str, left_bytes: &mut usize) -> io::Result<String> {
    let mut text = String::new();
    files::open_in_root(folder, Path::new(path))?.take(*left_bytes as u64 + 1).read_to_string(&mut text)?;
    let too_long = || io::Error::other(format!("the files of a container are longer than {FILES_BYTES_MAX} bytes"));
    *left_bytes = left_bytes.checked_sub(text.len()).ok_or_else(too_long)?;
    Ok(text)
}

/// Finds the first value of each key; `None` if the format is invalid. Like the kubelet, it treats empty values as missing, and
/// ignores the lines after the last key.
fn parse(text: &str, mut keys: BTreeSet<&str>) -> Option<BTreeMap<String, String>> {
    let (mut lines, mut found) = (text.lines(), BTreeMap::new());
    while !keys.is_empty()
        && let Some(line) = lines.next()
    {
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once('=').filter(|(name, _)| !name.is_empty() && !name.ends_with(BLANKS))?;
        // As in a shell, a blank ends the value.
        let value = if rest.starts_with(BLANKS) { String::new() } else { quoted(rest, &mut lines)? };
        if keys.remove(name) && !value.is_empty() {
            found.insert(name.to_owned(), value);
        }
    }
    Some(found)
}

/// Parses a value in single quotes, which can continue in the next lines. Only a comment may follow it.
fn quoted<'a>(first: &'a str, lines: &mut Lines<'a>) -> Option<String> {
    let (mut value, mut line) = (String::new(), first.strip_prefix('\'')?);
    loop {
        if let Some((last, after)) = line.split_once('\'') {
            let after = after.trim_start_matches(BLANKS);
            value.push_str(last);
            return (after.is_empty() || after.starts_with('#')).then_some(value);
        }
        value.extend([line, "\n"]);
        line = lines.next()?;
    }
}

/// The key of a value in [`FileValues`].
fn id(selector: &FileKeySelector) -> [String; 3] {
    [selector.volume_name.clone(), selector.path.clone(), selector.key.clone()]
}

fn no_volume(selector: &FileKeySelector) -> String {
    format!("cannot find the volume {:?} referenced by FileKeyRef", selector.volume_name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, mkfifoat};
    use serde_json::json;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn the_format_is_that_of_the_kubelet() {
        for (text, expected) in [
            ("# B\n\n B='1'\n\tA='$B \"#' # comment\nA='2'\nbroken", Some("$B \"#")),
            ("B='\nA=x\n'\r\nA='1\n 2'", Some("1\n 2")),
            ("A= '1'\nA='2'", Some("missing")),
            ("A=''", Some("missing")),
            ("", Some("missing")),
            ("A=1", None),
            ("A ='1'", None),
            ("A='1' 2", None),
            ("A='1", None),
            ("='1'", None),
            ("broken\nA='1'", None),
        ] {
            let found = parse(text, BTreeSet::from(["A"]));
            let value = found.as_ref().map(|found| found.get("A").map_or("missing", String::as_str));
            assert_eq!(value, expected, "{text:?}");
        }
    }

    /// Reads the key `A` of these files in the volume `v`.
    async fn values(root: &Path, paths: &[&str]) -> Result<String, String> {
        let selector = |path: &&str| json!({"volumeName": "v", "path": path, "key": "A"});
        let env = paths.iter().map(|path| json!({"name": "X", "valueFrom": {"fileKeyRef": selector(path)}}));
        let container = serde_json::from_value(json!({"name": "c", "env": Vec::from_iter(env)})).unwrap();
        let pod =
            json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let found = read(root, &serde_json::from_value(pod).unwrap(), &container).await?;
        Ok(found.0.into_values().collect())
    }

    #[tokio::test]
    async fn only_short_regular_files_in_the_volume_are_read() {
        let folder = tempfile::tempdir().unwrap();
        let (root, volume) = (folder.path(), empty_dir_folder(folder.path(), "u", "v"));
        assert_eq!(values(root, &["file"]).await.unwrap_err(), "cannot find the volume \"v\" referenced by FileKeyRef");
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("../secret"), "A='outside'").unwrap();
        fs::write(volume.join("file"), format!("A='1'{}", "\n".repeat(FILES_BYTES_MAX / 2))).unwrap();
        symlink("file", volume.join("inside")).unwrap();
        symlink("../secret", volume.join("relative")).unwrap();
        symlink(volume.join("../secret"), volume.join("absolute")).unwrap();
        mkfifoat(CWD, volume.join("fifo"), Mode::from_raw_mode(0o600)).unwrap();
        fs::File::create(volume.join("sparse")).unwrap().set_len(1 << 40).unwrap();
        for path in ["file", "/file", "inside"] {
            assert_eq!(values(root, &[path; 3]).await.unwrap(), "1", "{path}");
        }
        for path in ["relative", "absolute", "../secret", "fifo", "sparse", ".", "none"] {
            assert_eq!(values(root, &[path]).await.unwrap_err(), "couldn't parse env file", "{path}");
        }
        assert!(values(root, &["file", "inside"]).await.is_err(), "the files share their limit");
    }
}
