//! Mounts NFS exports with the `mount.nfs` of the machine (Debian: nfs-common).

use super::mounts;
use crate::programs;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;

/// Mounts an export, unless something is mounted on `target`.
pub(crate) async fn mount(source: &NFSVolumeSource, options: &[String], target: &Path) -> io::Result<()> {
    if !mounts::is_mounted_async(target).await? {
        std::fs::create_dir_all(target)?;
        programs::run("mount", &arguments(source, options, target)?).await?;
    }
    Ok(())
}

fn arguments(source: &NFSVolumeSource, options: &[String], target: &Path) -> io::Result<[String; 6]> {
    let NFSVolumeSource { server, path, read_only } = source;
    let server = if server.parse::<Ipv6Addr>().is_ok() { format!("[{server}]") } else { server.clone() };
    // Any user can name the server. `mount` must take it neither for an option nor for a local file.
    if server.starts_with('-') || !server.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c)) {
        return Err(io::Error::other(format!("invalid NFS server {server:?}")));
    }
    let access = if *read_only == Some(true) { "ro" } else { "defaults" };
    let options = [options, &[access.to_owned()]].concat().join(",");
    Ok(["-t", "nfs", "-o", &options, &format!("{server}:{path}"), &target.to_string_lossy()].map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_cannot_be_an_option_of_mount() {
        let line = |server: &str| {
            let source = NFSVolumeSource { server: server.into(), path: "/a".into(), read_only: Some(true) };
            arguments(&source, &["vers=4".into()], Path::new("/t")).ok().map(|all| all.join(" "))
        };
        assert_eq!(line("fd00::1").unwrap(), "-t nfs -o vers=4,ro [fd00::1]:/a /t");
        assert_eq!(["-obind", "/etc", "LABEL=a"].map(line), [None, None, None]);
    }

    #[test]
    fn the_list_of_mounts_is_read_on_a_thread_for_blocking_work() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let (_sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
        let _busy = runtime.spawn_blocking(move || receiver.recv());
        let (_context, source) = (runtime.enter(), NFSVolumeSource::default());
        assert!(futures::FutureExt::now_or_never(mount(&source, &[], Path::new("/proc"))).is_none());
    }
}
