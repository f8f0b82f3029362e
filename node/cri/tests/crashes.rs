//! Starts containerd with the files that a power loss or a killed agent leaves.

#![allow(clippy::unwrap_used, reason = "a failed step ends the test")]

use node_cri::Client;
use node_cri::supervise::{Containerd, Settings, Tools};
use std::path::Path;
use std::process::Command;
use tokio_util::sync::CancellationToken;

fn tools() -> Option<Tools> {
    Tools::find().inspect_err(|missing| eprintln!("SKIPPED: {missing}")).ok()
}

/// Runs a script in a folder. Returns true if it succeeds.
fn shell(folder: &Path, script: &str) -> bool {
    Command::new("sh").args(["-ec", script]).current_dir(folder).status().unwrap().success()
}

#[test]
fn a_mount_that_a_killed_agent_has_left_does_not_block_the_start() {
    let Some(tools) = tools() else { return };
    let folder = tempfile::tempdir().unwrap();
    assert!(shell(folder.path(), "mkdir -p overlay-probe/merged; mount -t tmpfs tmpfs overlay-probe/merged"));
    let configured = Containerd::configure(folder.path(), tools, &Settings::default());
    shell(folder.path(), "umount --quiet overlay-probe/merged");
    configured.unwrap();
}

#[test]
fn empty_files_of_cni_are_removed() {
    let Some(tools) = tools() else { return };
    let folder = tempfile::tempdir().unwrap();
    let (addresses, results) = (folder.path().join("net.addresses/raftsman"), "/var/lib/cni/results");
    std::fs::create_dir_all(&addresses).unwrap();
    std::fs::create_dir_all(results).unwrap();
    assert!(shell(&addresses, "touch lock 10.0.0.2; echo sandbox > 10.0.0.3"));
    let result = tempfile::NamedTempFile::new_in(results).unwrap();
    Containerd::configure(folder.path(), tools, &Settings::default()).unwrap();
    assert!(!result.path().exists());
    assert_eq!(["lock", "10.0.0.2", "10.0.0.3"].map(|name| addresses.join(name).exists()), [true, false, true]);
}

#[tokio::test]
async fn an_imported_image_survives_a_power_loss() {
    if std::env::var_os("RAFTSMAN_E2E_NO_DISKS").is_some() {
        return;
    }
    let Some(tools) = tools() else { return };
    let folder = tempfile::tempdir().unwrap();
    let is_mounted =
        shell(folder.path(), "truncate -s 64M image; mkfs.ext4 -q image; mkdir disk; mount -o loop image disk");
    assert!(is_mounted, "needs root, mkfs.ext4 and a loop device");
    let containerd = Containerd::configure(&folder.path().join("disk"), tools, &Settings::default()).unwrap();
    let (client, stop) = (Client::connect(&containerd.socket()), CancellationToken::new());
    let import = async {
        let ready = containerd.ready(&client).await;
        stop.cancel();
        ready
    };
    let (ready, ()) = tokio::join!(import, containerd.clone().run(stop.clone()));
    // The copy has only the data that has reached the disk.
    assert!(shell(folder.path(), "cp image copy; umount --lazy disk; mount -o loop copy disk"));
    let is_kept = shell(folder.path(), "test -s disk/root/*/snapshots/1/fs/bin/busybox");
    assert!(shell(folder.path(), "umount --lazy disk"));
    ready.unwrap();
    assert!(is_kept);
}
