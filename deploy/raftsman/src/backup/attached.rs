//! The files of a data directory that belong to the state: keys, certificates and settings.

use super::{SETTINGS_FILE, named};
use crate::pki::ENCRYPTION_FILE;
use crate::server::is_unreadable_secret;
use anyhow::{Context, Result, bail};
use api_storage::EncryptionConfig;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use store::backup::{Archive, AttachedFile};

/// First line of `settings.toml` if the server has loaded encryption keys, for which it needs no flag. It is a comment, because the file
/// is also a configuration file, in which earlier releases reject unknown keys.
pub(crate) const ENCRYPTION_NOTE: &str = "# Backups of this server need its encryption keys.\n";
/// The folder of keys.
pub(super) const PKI: &str = "pki";
/// Files in that folder without which a restored server starts with new CAs, or not at all. The keys of CAs may be kept elsewhere.
const REQUIRED: [&str; 3] = ["ca.crt", "store-ca.crt", "service-account.key"];
/// Largest file that is included: certificates and keys are far smaller.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of files; each server of a cluster has six.
const FILES_MAX: usize = 10_000;

/// Reads a server's keys, certificates and settings, and the files that these name. A store alone has none.
pub(crate) fn collect(data_dir: &Path) -> Result<Vec<AttachedFile>> {
    collect_with_key_file(data_dir, None)
}

/// As [`collect`]. `key_file` takes the place of `encryption-provider-config` in the settings.
fn collect_with_key_file(data_dir: &Path, key_file: Option<&Path>) -> Result<Vec<AttachedFile>> {
    let mut names = Vec::new();
    if data_dir.join(SETTINGS_FILE).is_file() {
        names.push(SETTINGS_FILE.to_owned());
    }
    let pki = data_dir.join(PKI);
    // So that certificates belong to their keys.
    let _lock = pki.is_dir().then(|| crate::pki::lock(&pki)).transpose()?;
    if pki.is_dir() {
        for entry in std::fs::read_dir(&pki).with_context(|| format!("cannot read {}", pki.display()))? {
            let path = entry?.path();
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            // Skip partially written files.
            if name.ends_with(".crt") || name.ends_with(".key") || name == ENCRYPTION_FILE {
                names.push(format!("{PKI}/{name}"));
            }
        }
    }
    if names.len() > FILES_MAX {
        bail!("{} has {} files, at most {FILES_MAX} are backed up", pki.display(), names.len());
    }
    let encryption = format!("{PKI}/{ENCRYPTION_FILE}");
    let settings = read_settings(data_dir)?;
    let elsewhere =
        key_file.or(settings.get("encryption-provider-config").and_then(toml::Value::as_str).map(Path::new));
    names.retain(|name| *name != encryption || elsewhere.is_none());
    let mut files = names.into_iter().map(|name| read(&data_dir.join(&name), name)).collect::<Result<Vec<_>>>()?;
    if let Some(path) = elsewhere {
        // Without its keys, the state in the backup would be useless.
        files.push(read(path, encryption)?);
    }
    files.extend(named::collect(&settings));
    if data_dir.join("store").is_dir() && !is_of_server(&files) {
        // The file was lost, or an earlier version did not write it. A restore recognizes the backup of a server by it.
        files.push(AttachedFile { name: SETTINGS_FILE.to_owned(), content: Vec::new() });
    }
    Ok(files)
}

/// True for the files of a server, and false for those of a store that runs alone.
pub(super) fn is_of_server(files: &[AttachedFile]) -> bool {
    files.iter().any(|file| file.name == SETTINGS_FILE)
}

/// Fails if these are the files of a server, and one that a restore needs is missing, truncated or invalid.
pub(crate) fn check(files: &[AttachedFile]) -> Result<()> {
    let Some(settings) = files.iter().find(|file| file.name == SETTINGS_FILE) else { return Ok(()) };
    let has_note = settings.content.starts_with(ENCRYPTION_NOTE.as_bytes());
    let settings: toml::Table = String::from_utf8_lossy(&settings.content).parse().unwrap_or_default();
    let is_encrypted = has_note || settings.get("secrets-encryption").and_then(toml::Value::as_bool) == Some(true);
    // Other certificates can be signed again, and a server starts with damaged ones that it does not use.
    let is_needed = |name: &str| name.ends_with(".key") || name.ends_with("/ca.crt") || name.ends_with("-ca.crt");
    let is_damaged = |file: &&AttachedFile| {
        if file.name.ends_with(ENCRYPTION_FILE) {
            EncryptionConfig::parse(&file.content).is_err()
        } else {
            is_needed(&file.name) && crate::pki::is_truncated(&file.content)
        }
    };
    let required =
        REQUIRED.into_iter().chain(is_encrypted.then_some(ENCRYPTION_FILE)).map(|name| format!("{PKI}/{name}"));
    let mut lacking: Vec<String> = required.filter(|name| files.iter().all(|file| file.name != *name)).collect();
    lacking.extend(files.iter().filter(is_damaged).map(|file| file.name.clone()));
    if !lacking.is_empty() {
        bail!(
            "these files are missing, truncated or invalid in the backup: {}; copy them to the data directory from another server or \
             an older backup",
            lacking.join(" ")
        );
    }
    Ok(())
}

/// Fails if this is the backup of a server, and its keys cannot decrypt all its Secrets.
///
/// Other objects are not checked. Those that a CRD has left behind keep their old key for good, so no backup would succeed again.
pub(super) fn check_secrets(archive: &Archive) -> Result<()> {
    let files = archive.files()?;
    if !is_of_server(&files) {
        return Ok(());
    }
    let file = files.iter().find(|file| file.name == format!("{PKI}/{ENCRYPTION_FILE}"));
    let keys = file.map(|file| EncryptionConfig::parse(&file.content)).transpose()?.unwrap_or_default();
    let unreadable =
        archive.filter_map_pairs(|kv| is_unreadable_secret(&keys, &kv).then(|| kv.key.escape_ascii().to_string()))?;
    if let Some(first) = unreadable.first() {
        bail!(
            "the keys in the backup cannot decrypt {} of its Secrets, such as {first}; copy the missing keys from an older backup",
            unreadable.len()
        );
    }
    Ok(())
}

/// The origin of the files in the backups of a running process.
#[derive(Clone)]
pub(crate) struct Source {
    pub(super) data_dir: PathBuf,
    /// The encryption keys in use, if the server reads their file only at its start.
    fixed_keys: Arc<OnceLock<String>>,
    /// The file of `--encryption-provider-config`, if the server reloads it. The settings that name it can get lost.
    reloaded_key_file: Arc<OnceLock<PathBuf>>,
}

impl Source {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), fixed_keys: Arc::default(), reloaded_key_file: Arc::default() }
    }

    pub(crate) fn set_fixed_keys(&self, content: String) {
        self.fixed_keys.get_or_init(|| content);
    }

    pub(crate) fn set_reloaded_key_file(&self, path: PathBuf) {
        self.reloaded_key_file.get_or_init(|| path);
    }

    /// Runs [`collect`] on a thread for blocking work: it waits for a file lock, and can read from another file system.
    pub(super) async fn collect(&self) -> Result<Vec<AttachedFile>> {
        let (data_dir, key_file) = (self.data_dir.clone(), self.reloaded_key_file.get().cloned());
        let mut files =
            tokio::task::spawn_blocking(move || collect_with_key_file(&data_dir, key_file.as_deref())).await??;
        let Some(keys) = self.fixed_keys.get() else { return Ok(files) };
        let used = AttachedFile { name: format!("{PKI}/{ENCRYPTION_FILE}"), content: keys.clone().into_bytes() };
        if !files.contains(&used) {
            tracing::warn!("the file of --encryption-provider-config has changed; the backup gets the keys in use");
            files.retain(|file| file.name != used.name);
            files.push(used);
        }
        Ok(files)
    }
}

/// The settings as a table, because another version may have written unknown ones. Empty for a store alone.
fn read_settings(data_dir: &Path) -> Result<toml::Table> {
    let path = data_dir.join(SETTINGS_FILE);
    if !path.is_file() {
        return Ok(toml::Table::new());
    }
    crate::files::read(&path)?.parse::<toml::Table>().with_context(|| path.display().to_string())
}

pub(super) fn read(path: &Path, name: String) -> Result<AttachedFile> {
    let failed = || format!("cannot read {}", path.display());
    let bytes = std::fs::metadata(path).with_context(failed)?.len();
    if bytes > FILE_BYTES_MAX {
        bail!("{} has {bytes} bytes, at most {FILE_BYTES_MAX} are backed up", path.display());
    }
    let content = std::fs::read(path).with_context(failed)?;
    Ok(AttachedFile { name, content })
}

/// Writes a file from a backup below a new data directory. Files in other places than those of [`collect`] are rejected: they could
/// replace those of the store, or collide with the folders that a restore keeps.
pub(crate) fn write(data_dir: &Path, file: &AttachedFile) -> Result<()> {
    let name = Path::new(&file.name);
    let is_in_pki = name.parent() == Some(Path::new(PKI)) && name.file_name().is_some();
    if !is_in_pki && file.name != SETTINGS_FILE {
        bail!("the backup holds a file called {:?}, which is neither {SETTINGS_FILE} nor in {PKI}/", file.name);
    }
    let path = data_dir.join(name);
    crate::files::create_private_folder(path.parent().context("a file lies in a folder")?)?;
    if name.extension().is_some_and(|extension| extension == "crt") {
        crate::files::write_public(&path, &file.content)
    } else {
        crate::files::write_private(&path, &file.content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "kind: EncryptionConfiguration\napiVersion: apiserver.config.k8s.io/v1\nresources:\n\
                        - resources: [secrets]\n  providers:\n  - aesgcm:\n      keys:\n      - name: k\n        \
                        secret: MDEyMzQ1Njc4OWFiY2RlZg==\n";

    #[test]
    fn a_file_cannot_be_written_outside_of_the_data_directory() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["../key", "/etc/key", "pki/../../key", ""] {
            let file = AttachedFile { name: name.to_owned(), content: Vec::new() };
            assert!(write(folder.path(), &file).is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_backup_can_only_bring_keys_and_settings() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["node/file", "store/identity.json", ".restored/file", "joined.toml", "pki", "pki/..", "pki/a/b"] {
            let file = AttachedFile { name: name.to_owned(), content: Vec::new() };
            assert!(write(folder.path(), &file).is_err(), "{name:?}");
        }
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn missing_and_truncated_keys_of_a_server_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let pki = folder.path().join(PKI);
        let checked = || check(&collect(folder.path()).unwrap()).map_err(|error| error.to_string());
        assert_eq!(checked(), Ok(()), "a store alone has no keys");
        std::fs::write(folder.path().join(SETTINGS_FILE), "").unwrap();
        assert!(checked().unwrap_err().contains("pki/ca.crt"));
        crate::pki::Pki::create(&pki).unwrap();
        std::fs::remove_file(pki.join("ca.key")).unwrap();
        assert_eq!(checked(), Ok(()));
        for (name, content) in [("service-account.key", "-----BEGIN "), (ENCRYPTION_FILE, "")] {
            std::fs::write(pki.join(name), content).unwrap();
            assert!(checked().unwrap_err().contains(name), "{name}");
        }
    }

    #[test]
    fn only_the_certificates_of_cas_must_be_complete() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(SETTINGS_FILE), "").unwrap();
        crate::pki::Pki::create(&folder.path().join(PKI)).unwrap();
        for (name, is_reported) in [("removed.store.crt", false), ("store-ca.crt", true), ("ca.crt", true)] {
            let name = format!("{PKI}/{name}");
            std::fs::write(folder.path().join(&name), "").unwrap();
            let checked = check(&collect(folder.path()).unwrap());
            assert_eq!(checked.is_err_and(|error| error.to_string().contains(&name)), is_reported, "{name}");
        }
    }

    #[test]
    fn a_server_that_encrypts_secrets_needs_their_keys_in_its_backups() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(SETTINGS_FILE), "secrets-encryption = true").unwrap();
        let pki = crate::pki::Pki::create(&folder.path().join(PKI)).unwrap();
        let error = check(&collect(folder.path()).unwrap()).unwrap_err().to_string();
        assert!(error.contains("pki/encryption.yaml"), "{error}");
        std::fs::write(pki.encryption_file(), KEYS).unwrap();
        check(&collect(folder.path()).unwrap()).unwrap();
    }

    /// A running server ignores such a file, so the only other copies of its keys are in older backups.
    #[test]
    fn a_backup_with_truncated_encryption_keys_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(SETTINGS_FILE), ENCRYPTION_NOTE).unwrap();
        let pki = crate::pki::Pki::create(&folder.path().join(PKI)).unwrap();
        std::fs::write(pki.encryption_file(), &KEYS[..KEYS.len() - 9]).unwrap();
        let error = check(&collect(folder.path()).unwrap()).unwrap_err().to_string();
        assert!(error.contains("pki/encryption.yaml"), "{error}");
    }

    // proves: SE-15
    #[test]
    fn a_backup_has_the_keys_of_encrypted_objects_wherever_they_are() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, keys) = (folder.path().join("data"), folder.path().join("keys.yaml"));
        crate::pki::Pki::create(&data_dir.join(PKI)).unwrap();
        std::fs::write(data_dir.join(PKI).join(ENCRYPTION_FILE), "own").unwrap();
        std::fs::write(&keys, "other").unwrap();
        let content = || {
            let files = collect(&data_dir).unwrap();
            let mut found = files.into_iter().filter(|file| file.name == "pki/encryption.yaml");
            (found.next().expect("the keys").content, found.count())
        };
        assert_eq!(content(), (b"own".to_vec(), 0));
        std::fs::write(data_dir.join(SETTINGS_FILE), format!("encryption-provider-config = {keys:?}")).unwrap();
        assert_eq!(content(), (b"other".to_vec(), 0));
        std::fs::remove_file(&keys).unwrap();
        assert!(collect(&data_dir).is_err(), "a backup without its keys is useless");
    }

    #[test]
    fn keys_and_settings_survive_the_round_trip_with_their_modes() {
        use std::os::unix::fs::PermissionsExt;
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        crate::pki::Pki::create(&from.path().join(PKI)).unwrap();
        std::fs::write(from.path().join(SETTINGS_FILE), "name = \"a\"").unwrap();
        let files = collect(from.path()).unwrap();
        files.iter().for_each(|file| write(to.path(), file).unwrap());
        assert_eq!(files.len(), collect(to.path()).unwrap().len());
        let mode = |name: &str| std::fs::metadata(to.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("pki/ca.key"), mode("pki/ca.crt"), mode(SETTINGS_FILE)), (0o600, 0o644, 0o600));
        crate::pki::Pki::open(&to.path().join(PKI)).unwrap();
    }

    #[test]
    fn the_keys_of_a_server_without_settings_are_checked() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("store")).unwrap();
        assert!(check(&collect(folder.path()).unwrap()).unwrap_err().to_string().contains("pki/ca.crt"));
    }
}
