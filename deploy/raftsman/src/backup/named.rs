//! Copies of the files that the settings name, such as the audit policy.
//!
//! A copy is called `pki/SETTING`, because the restore of earlier releases rejects files in other folders. Directories, and files that
//! are named inside these files, are not copied.

use super::{SETTINGS_FILE, attached};
use std::path::PathBuf;
use store::backup::AttachedFile;
use toml::Table;

/// Settings with a path that a server reads, except for the encryption keys, which [`attached`] requires.
const SETTINGS: [&str; 11] = [
    "admission-control-config-file",
    "audit-policy-file",
    "authentication-config",
    "authentication-token-webhook-config-file",
    "authorization-config",
    "authorization-webhook-config-file",
    "image-credential-provider-bin-dir",
    "image-credential-provider-config",
    "kubelet-config",
    "oidc-ca-file",
    "scheduler-config",
];

/// A path in the settings.
pub(crate) struct Named {
    pub(crate) setting: &'static str,
    pub(crate) path: PathBuf,
}

impl Named {
    pub(crate) fn all(settings: &Table) -> Vec<Self> {
        let named = |setting: &'static str| Some(Self { setting, path: settings.get(setting)?.as_str()?.into() });
        SETTINGS.into_iter().filter_map(named).collect()
    }

    /// The name of the copy in a backup, and its place in a restored data directory.
    pub(crate) fn copy_name(&self) -> String {
        format!("{}/{}", attached::PKI, self.setting)
    }

    pub(crate) fn has_copy(&self, files: &[AttachedFile]) -> bool {
        let name = self.copy_name();
        files.iter().any(|file| file.name == name)
    }
}

/// Reads the files. Skips those that cannot be read, which must not prevent a backup of the state.
pub(super) fn collect(settings: &Table) -> Vec<AttachedFile> {
    // Earlier releases saved paths that are relative to the working directory of the server.
    let files = Named::all(settings).into_iter().filter(|named| named.path.is_absolute() && named.path.is_file());
    files.filter_map(|named| attached::read(&named.path, named.copy_name()).ok()).collect()
}

/// The paths in the settings of a backup for which it has no copy.
pub(super) fn lacking(files: &[AttachedFile]) -> Vec<Named> {
    let Some(settings) = files.iter().find(|file| file.name == SETTINGS_FILE) else { return Vec::new() };
    let settings: Table = String::from_utf8_lossy(&settings.content).parse().unwrap_or_default();
    Named::all(&settings).into_iter().filter(|named| !named.has_copy(files)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn a_server_saves_the_named_paths_as_absolute_ones() {
        let text = SETTINGS.map(|setting| format!("{setting} = 'relative'")).join("\n");
        let saved: Table = toml::from_str::<Settings>(&text).unwrap().to_toml().unwrap().parse().unwrap();
        let absolute = Named::all(&saved).into_iter().filter(|named| named.path.is_absolute());
        assert_eq!(absolute.map(|named| named.setting).collect::<Vec<_>>(), SETTINGS);
    }

    #[test]
    fn a_named_file_that_cannot_be_copied_is_reported_but_does_not_prevent_a_backup() {
        let folder = tempfile::tempdir().unwrap();
        let (dir, policy, missing) = (folder.path(), folder.path().join("policy"), folder.path().join("missing"));
        std::fs::write(&policy, "rules").unwrap();
        let settings = format!(
            "audit-policy-file = {policy:?}\nimage-credential-provider-config = {dir:?}\nkubelet-config = {missing:?}"
        );
        std::fs::write(dir.join(SETTINGS_FILE), settings).unwrap();
        let files = attached::collect(dir).unwrap();
        let reported: Vec<_> = lacking(&files).into_iter().map(|named| named.setting).collect();
        assert_eq!(reported, ["image-credential-provider-config", "kubelet-config"]);
    }
}
