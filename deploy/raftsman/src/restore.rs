//! `raftsman restore`: creates a data directory from a backup.
//!
//! The directory is filled as a whole or not at all, also if the program crashes ([`staging`]).

mod settings;
mod staging;

use crate::backup::regular::{ID_FILE, write_id};
use crate::backup::{SETTINGS_FILE, attached, warn_if_incomplete, warn_if_keys_are_lacking};
use crate::config;
use crate::pki::Pki;
use anyhow::{Context, Result, bail};
use clap::Args;
pub(crate) use staging::{Staging, finish};
use std::path::PathBuf;
use store::backup::{Archive, Origin, Restored};

/// Flags of `raftsman restore`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// A backup, or a snapshot that `etcdctl snapshot save` wrote
    file: PathBuf,
    /// The data directory to make; an existing one may contain only the folders node/, images/ and backups/
    #[arg(long)]
    data_dir: PathBuf,
    /// The name of this member of the new cluster [default: as in the backup, else "default"]
    #[arg(long)]
    name: Option<String>,
    /// All members of the new cluster: NAME=PEER_URL,... [default: this one alone]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// For a store alone: as its flag of the same name
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// For a store alone: as its flag of the same name
    #[arg(long)]
    initial_advertise_peer_urls: Option<String>,
    /// For the further members of a cluster: what the restore of the first one printed
    #[arg(long)]
    restore_id: Option<Origin>,
    /// Raise all revisions by this much [default: by more than can have been written since the backup]
    #[arg(long, conflicts_with = "restore_id")]
    bump_revision: Option<i64>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let initial_cluster = arguments.initial_cluster.as_deref();
    let members = initial_cluster.map(config::parse_cluster).transpose()?.unwrap_or_default();
    // A member with several URLs has several entries.
    let is_alone = members.iter().all(|(name, _)| *name == members[0].0);
    if is_alone && arguments.restore_id.is_some() {
        // It starts without an agreement, so members that joined after an earlier restore with this id could not reject it.
        bail!("--restore-id needs several members in --initial-cluster: name all of them, or omit --restore-id");
    }
    let staging = Staging::begin(&arguments.data_dir)?;
    let archive = Archive::open(&arguments.file).with_context(|| arguments.file.display().to_string())?;
    let files = archive.files()?;
    // Only the backup of a server has settings. A server's store is in a subdirectory.
    let settings = files.iter().find(|file| file.name == SETTINGS_FILE);
    let settings = settings.map(|file| settings::Settings::parse(&file.content)).transpose()?;
    let is_server = settings.is_some();
    if is_server && let Some((_, url)) = members.iter().find(|(_, url)| url.starts_with("http://")) {
        bail!("--initial-cluster: {url} must begin with https://, because servers reach each other with TLS");
    }
    let name = arguments.name.clone().or_else(|| settings.as_ref()?.name()).unwrap_or_else(|| "default".to_owned());
    let store_dir = if is_server { staging.path().join("store") } else { staging.path().to_owned() };
    let store_config = store::Config {
        name: name.clone(),
        initial_cluster: members,
        initial_cluster_token: arguments.initial_cluster_token.clone(),
        initial_advertise_peer_urls: arguments
            .initial_advertise_peer_urls
            .as_deref()
            .map(config::list)
            .unwrap_or_default(),
        ..store::Config::single(store_dir)
    };
    let origin = match &arguments.restore_id {
        Some(origin) => *origin,
        None => Origin::new(&archive, arguments.bump_revision)?,
    };
    let restored = store::backup::restore(&archive, &store_config, origin)?;
    for file in files.iter().filter(|file| file.name != SETTINGS_FILE) {
        attached::write(staging.path(), file)?;
    }
    let mut warnings = Vec::new();
    if let Some(mut settings) = settings {
        warnings.extend(settings.protect_original());
        warnings.extend(settings.warning_for(&name));
        warnings.extend(settings.missing_paths(&arguments.data_dir, &files));
        let text = settings.adapted(&arguments.data_dir, &name, initial_cluster)?;
        crate::files::write_private(&staging.path().join(SETTINGS_FILE), text.as_bytes())?;
        write_id(&staging.path().join(ID_FILE), rand::random())?;
    }
    staging.commit().context("the restored data cannot be moved to its place")?;
    warn_if_keys_are_lacking(&archive);
    if arguments.bump_revision.is_some()
        && Origin::new(&archive, None).is_ok_and(|default| origin.raise() < default.raise())
    {
        eprintln!(
            "warning: --bump-revision is below the default, so clients may have seen higher revisions; restart all agents and other clients"
        );
    }
    report(arguments, &archive, &restored, (!is_alone).then_some(origin), is_server);
    if let Some(warning) = Pki::open(&arguments.data_dir.join("pki")).ok().and_then(|pki| pki.rotation_warning()) {
        eprintln!("warning: {warning}");
    }
    for warning in warnings {
        eprintln!("warning: {}: {warning}", arguments.data_dir.join(SETTINGS_FILE).display());
    }
    Ok(())
}

/// Prints the result and the next steps. `origin` is set if there are other members to restore.
fn report(arguments: &Arguments, archive: &Archive, restored: &Restored, origin: Option<Origin>, is_server: bool) {
    warn_if_incomplete(archive);
    if archive.has_authentication() {
        eprintln!(
            "warning: this etcd had authentication enabled, but the store has no users or roles: \
             every client that can connect to it can read and write all keys"
        );
    }
    let dir = arguments.data_dir.display();
    println!("restored {} keys of revision {} to {dir}", restored.keys, archive.revision());
    println!("cluster {:x} continues at revision {}", restored.identity.cluster_id, restored.revision);
    if let Some(origin) = origin {
        println!("restore the other members from the same file with --restore-id {origin}");
        println!("the cluster begins when all members of --initial-cluster have started");
    } else {
        println!("this is a new cluster of one member; for several, restore each with --name and --initial-cluster");
    }
    if is_server {
        println!("servers that were not restored must stay stopped: they would run a second cluster with the same CA");
        println!("start it with: raftsman server --config {dir}/{SETTINGS_FILE}");
        println!("or with systemd: copy that file to {}, then start the service", crate::data_dir::SERVICE_FILE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn run(arguments: &[&str], paths: [&std::path::Path; 2]) {
        let paths = paths.map(|path| path.to_str().unwrap());
        let arguments = [&["raftsman"], arguments, &[paths[0], "--data-dir", paths[1]]].concat();
        match crate::Arguments::parse_from(arguments).command {
            crate::Command::Backup(arguments) => crate::backup::run(arguments).unwrap(),
            crate::Command::Restore(arguments) => super::run(&arguments).unwrap(),
            _ => panic!("another command"),
        }
    }

    fn create_keys_and_store(data_dir: &std::path::Path) {
        std::fs::create_dir(data_dir).unwrap();
        crate::pki::Pki::create(&data_dir.join("pki")).unwrap();
        crate::runtimes::one().unwrap().block_on(async {
            let config = store::Config::single(data_dir.join("store"));
            store::start(config, &daemon::Supervisor::new()).await.unwrap().shut_down().await;
        });
    }

    #[test]
    fn a_restore_provides_copies_of_named_files_but_keeps_their_paths() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new, backup, lost] = ["old", "new", "backup", "lost"].map(|name| folder.path().join(name));
        create_keys_and_store(&old);
        std::fs::write(&lost, "policy").unwrap();
        std::fs::write(old.join(SETTINGS_FILE), format!("audit-policy-file = {lost:?}")).unwrap();
        run(&["backup", "save"], [&backup, &old]);
        std::fs::remove_file(&lost).unwrap();
        run(&["restore"], [&backup, &new]);
        assert_eq!(crate::files::read_private(&new.join("pki/audit-policy-file")).unwrap(), "policy");
        assert!(!lost.exists(), "a restore writes only to its data directory");
        assert_eq!(config::Settings::read(&new.join(SETTINGS_FILE)).unwrap().audit_policy_file, Some(lost));
    }

    #[test]
    fn a_missing_file_and_a_peer_without_tls_are_named_before_anything_is_restored() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new, backup, typo] = ["old", "new", "backup", "typo"].map(|name| folder.path().join(name));
        create_keys_and_store(&old);
        run(&["backup", "save"], [&backup, &old]);
        for (file, wanted) in [(&typo, "typo"), (&backup, "must begin with https://")] {
            let paths = [file, &new].map(|path| path.to_str().unwrap());
            let flags =
                ["raftsman", "restore", paths[0], "--data-dir", paths[1], "--initial-cluster=default=http://a:1"];
            let crate::Command::Restore(arguments) = crate::Arguments::parse_from(flags).command else { panic!() };
            let error = super::run(&arguments).unwrap_err();
            assert!(error.to_string().contains(wanted) && !new.exists(), "{error:#}");
        }
    }

    #[test]
    fn no_empty_cluster_begins_if_a_mount_hides_the_restored_store() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new, backup] = ["old", "new", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&old);
        run(&["backup", "save"], [&backup, &old]);
        run(&["restore"], [&backup, &new]);
        std::fs::remove_dir_all(new.join("store")).unwrap();
        let config = config::Settings::read(&new.join(SETTINGS_FILE)).unwrap().resolve().unwrap();
        let error = crate::server::lost_store::check_lost_store(&config).unwrap_err();
        assert!(error.to_string().contains("mount it or put it back"), "{error:#}");
    }

    #[test]
    fn the_store_of_a_server_is_not_saved_without_its_keys() {
        let folder = tempfile::tempdir().unwrap();
        let [server, backup] = ["server", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&server);
        let error = crate::backup::save(&server.join("store/"), &backup).map(drop).unwrap_err();
        assert!(error.to_string().ends_with(&format!("use --data-dir {}", server.display())), "{error:#}");
        assert!(!backup.exists());

        // Without this key, the folders are those of a store that runs alone.
        std::fs::remove_file(server.join("pki/service-account.key")).unwrap();
        crate::backup::save(&server.join("store"), &backup).unwrap();
    }

    #[test]
    fn the_backup_of_a_server_is_not_replaced_by_that_of_a_store() {
        let folder = tempfile::tempdir().unwrap();
        let [server, other_disk, backup] = ["server", "other-disk", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&server);
        crate::backup::save(&server, &backup).unwrap();
        let complete = std::fs::read(&backup).unwrap();
        std::fs::rename(server.join("store"), &other_disk).unwrap();
        let error = crate::backup::save(&other_disk, &backup).map(drop).unwrap_err();
        assert!(error.to_string().contains("has only a store"), "{error:#}");
        assert!(std::fs::read(&backup).unwrap() == complete);
    }

    #[test]
    fn a_backup_is_not_replaced_by_that_of_another_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let [first, restored, other, backup] =
            ["first", "restored", "other", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&first);
        create_keys_and_store(&other);
        crate::backup::save(&first, &backup).unwrap();
        let earlier = std::fs::read(&backup).unwrap();
        let error = crate::backup::save(&other, &backup).map(drop).unwrap_err();
        assert!(error.to_string().contains("different clusters"), "{error:#}");
        assert!(std::fs::read(&backup).unwrap() == earlier);
        run(&["restore"], [&backup, &restored]);
        crate::backup::save(&restored, &backup).unwrap();
    }

    #[test]
    fn root_does_not_write_to_the_stopped_store_of_another_user() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can give files to another user");
        }
        let folder = tempfile::tempdir().unwrap();
        let [server, backup] = ["server", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&server);
        std::os::unix::fs::chown(server.join("store/identity.json"), Some(1234), None).unwrap();
        let error = crate::backup::save(&server, &backup).map(drop).unwrap_err();
        assert!(error.to_string().contains("sudo -u '#1234'"), "{error:#}");
    }

    #[test]
    fn a_worse_backup_replaces_neither_an_unreadable_nor_a_better_incomplete_one() {
        let folder = tempfile::tempdir().unwrap();
        let [server, store, backup, incomplete] =
            ["server", "other-disk", "backup", "backup.incomplete"].map(|name| folder.path().join(name));
        create_keys_and_store(&server);
        crate::backup::save(&server, &backup).unwrap();
        crate::backup::save(&server, &incomplete).unwrap();
        let better = std::fs::read(&incomplete).unwrap();
        std::fs::rename(server.join("store"), &store).unwrap();
        let error = crate::backup::save(&store, &backup).map(drop).unwrap_err();
        assert!(error.to_string().contains("has only a store"), "{error:#}");
        // Even root cannot open a link to itself.
        let (worse, unreadable) = (folder.path().join("worse"), folder.path().join("link"));
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        let worse = crate::backup::save(&store, &worse).unwrap();
        let is_kept = crate::backup::check_may_replace(&worse, &unreadable).is_err();
        assert_eq!((is_kept, std::fs::read(&incomplete).unwrap() == better), (true, true));
    }

    #[test]
    fn a_server_that_never_wrote_its_settings_is_restored_as_a_server() {
        let folder = tempfile::tempdir().unwrap();
        let [old, new, backup] = ["old", "new", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&old);
        run(&["backup", "save"], [&backup, &old]);
        run(&["restore"], [&backup, &new]);
        assert!(new.join("store").is_dir());
        assert!(new.join(SETTINGS_FILE).is_file());
    }

    #[test]
    fn the_only_member_of_a_cluster_cannot_reuse_a_restore_id() {
        let folder = tempfile::tempdir().unwrap();
        for (members, is_rejected) in
            [(None, true), (Some("a=http://a:1,a=http://a:2"), true), (Some("a=http://a:1,b=http://b:1"), false)]
        {
            let arguments = Arguments {
                file: folder.path().join("missing"),
                data_dir: folder.path().join("new"),
                name: None,
                initial_cluster: members.map(str::to_owned),
                initial_cluster_token: String::new(),
                initial_advertise_peer_urls: None,
                restore_id: Some("1-1-1".parse().unwrap()),
                bump_revision: None,
            };
            let error = super::run(&arguments).unwrap_err().to_string();
            assert_eq!(error.contains("--restore-id"), is_rejected, "{members:?}: {error}");
        }
    }

    #[test]
    fn a_copy_of_a_running_server_gets_neither_its_virtual_address_nor_its_node() {
        let folder = tempfile::tempdir().unwrap();
        let [old, backup] = ["old", "backup"].map(|name| folder.path().join(name));
        create_keys_and_store(&old);
        // No other test takes ports of this address.
        let api = std::net::TcpListener::bind("127.0.0.83:0").unwrap();
        let _status = std::os::unix::net::UnixListener::bind(old.join(crate::status::SOCKET)).unwrap();
        let port = api.local_addr().unwrap().port();
        let settings = format!("data-dir = {old:?}\nvirtual-address = '127.0.0.83'\nsecure-port = {port}");
        std::fs::write(old.join(SETTINGS_FILE), settings).unwrap();
        run(&["backup", "save"], [&backup, &old]);
        let has_address_and_node = |name: &str| {
            run(&["restore"], [&backup, &folder.path().join(name)]);
            let restored = config::Settings::read(&folder.path().join(name).join(SETTINGS_FILE)).unwrap();
            [restored.virtual_address.is_some(), !restored.no_node]
        };
        assert_eq!(has_address_and_node("copy"), [false; 2]);
        // Not `drop`: a child process of another test can keep the socket open.
        rustix::net::shutdown(&api, rustix::net::Shutdown::Read).unwrap();
        std::fs::remove_file(old.join(crate::status::SOCKET)).unwrap();
        assert_eq!(has_address_and_node("replacement"), [true; 2]);
    }
}
