//! Files outside the data directory: `--log-outputs` and `--wal-dir`.

use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

pub(super) fn open_log_outputs(list: &str) -> Result<Vec<File>> {
    let open = |name: &str| match name {
        "default" | "stderr" | "systemd/journal" => io::stderr().as_fd().try_clone_to_owned().map(File::from),
        "stdout" => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        path => File::options().create(true).append(true).mode(0o600).open(path),
    };
    let names = crate::config::list(if list.is_empty() { "default" } else { list });
    names.iter().map(|name| open(name).with_context(|| format!("--log-outputs: cannot open {name}"))).collect()
}

/// Makes `wal` in a new data directory a link to `wal_dir`, so that backups and resets find the log without the flag.
pub(super) fn link_wal(data_dir: &Path, wal_dir: &Path) -> Result<()> {
    let link = data_dir.join("wal");
    crate::files::create_private_folder(wal_dir)?;
    let target = fs::canonicalize(wal_dir)?;
    if fs::canonicalize(&link).is_ok_and(|current| current == target) {
        return Ok(());
    }
    ensure!(!link.is_symlink(), "{} is a link to another directory", link.display());
    if link.exists() {
        tracing::warn!(
            path = %link.display(),
            "--wal-dir has no effect until the log is moved to an empty directory and replaced by a link; do not overwrite the \
             files in --wal-dir: after a restore or reset, they are the log of the earlier data"
        );
        return Ok(());
    }
    for entry in fs::read_dir(&target)? {
        ensure!(entry?.file_name() == "lost+found", "it is not empty, and may have the log of another member");
    }
    // The log has all values, so it is as private as the data directory.
    fs::set_permissions(&target, fs::Permissions::from_mode(0o700))?;
    File::open(target.join(".."))?.sync_all()?;
    symlink(&target, &link)?;
    Ok(File::open(data_dir)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn log_files_are_appended_to() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "old ").unwrap();
        let mut outputs = open_log_outputs(&format!("stdout,{}", file.path().display())).unwrap();
        outputs[1].write_all(b"new").unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "old new");
    }

    #[test]
    fn a_wal_directory_holds_the_log_of_one_member() {
        let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [data, other, wal] = folders.each_ref().map(tempfile::TempDir::path);
        fs::create_dir(wal.join("lost+found")).unwrap();
        for _ in 0..2 {
            link_wal(data, wal).unwrap();
            crate::runtimes::one().unwrap().block_on(async {
                store::start(store::Config::single(data), &daemon::Supervisor::new()).await.unwrap().shut_down().await;
            });
        }
        assert_eq!(fs::metadata(wal).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(link_wal(other, wal).unwrap_err().to_string().contains("not empty"));
        assert!(link_wal(data, other).unwrap_err().to_string().contains("another directory"));
    }
}
