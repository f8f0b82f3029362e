//! `raftsman import`: creates a data directory from the etcd snapshot and the certificates of a kubeadm cluster.

mod cluster;
mod keys;
mod objects;
mod versions;

use crate::backup::SETTINGS_FILE;
use crate::backup::regular::{ID_FILE, files_in, write_id};
use crate::config::Settings;
use crate::files;
use crate::restore::Staging;
use anyhow::{Context, Result, ensure};
use api_storage::EncryptionConfig;
use clap::Args;
use keys::Keys;
use objects::Converted;
use std::path::{Path, PathBuf};
use store::backup::{Archive, Contents, Origin, Restored};

/// Flags of `raftsman import`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// A snapshot that `etcdctl snapshot save` wrote
    snapshot: PathBuf,
    /// The certificates and keys of a control plane machine
    #[arg(long, value_name = "DIR", default_value = "/etc/kubernetes/pki")]
    pki: PathBuf,
    /// Leave out the keys of etcd that begin with this; may be repeated
    #[arg(long, value_name = "PREFIX")]
    skip: Vec<String>,
    /// Leave out exactly this key of etcd; may be repeated
    #[arg(long, value_name = "KEY")]
    skip_key: Vec<String>,
    #[command(flatten, next_help_heading = "Settings of the server, instead of those of the old cluster")]
    settings: Settings,
}

pub(crate) fn run(Arguments { snapshot, pki, skip, skip_key, settings: given }: Arguments) -> Result<()> {
    ensure!(
        given.etcd_servers.is_none() && given.join.is_none() && given.initial_cluster.is_none(),
        "an import creates one server with its own store; further servers join it with `raftsman member add`"
    );
    let data_dir = std::path::absolute(given.data_dir())?;
    check_no_backups(&data_dir)?;
    let staging = Staging::begin(&data_dir)?;
    let keys = Keys::read(&pki)?;
    let encryption_file = given.encryption_provider_config.as_deref().map(files::read).transpose()?;
    let encryption = encryption_file.as_ref().map(|text| EncryptionConfig::parse(text.as_bytes())).transpose();
    let encryption = encryption.context("--encryption-provider-config")?;

    let archive = Archive::open(&snapshot).with_context(|| snapshot.display().to_string())?;
    crate::backup::warn_if_incomplete(&archive);
    ensure!(archive.manifest().is_none(), "{} is a backup of Raftsman: use `raftsman restore`", snapshot.display());
    let mut contents = archive.contents()?;
    contents.pairs.retain(|pair| !skip_key.iter().any(|key| pair.key == key.as_bytes()));
    let Converted { contents, cluster, warnings: object_warnings } =
        objects::convert(contents, encryption.as_ref(), &skip)?;
    cluster.check_ca(&keys.ca.certificate)?;
    let (settings, warnings) = cluster.settings(given, &keys.names)?;
    // The server finds the copy of that file among its keys.
    let settings = Settings { data_dir: Some(data_dir.clone()), encryption_provider_config: None, ..settings };
    let config = settings.resolve()?;
    cluster.check_service_cidr(config.service_cidr.first())?;

    let pki = keys.adopt(&staging.path().join("pki"))?;
    if let Some(text) = encryption_file {
        files::write_private(&pki.encryption_file(), text.as_bytes())?;
    }
    files::write_private(&staging.path().join(SETTINGS_FILE), config.settings_toml.as_bytes())?;
    write_id(&staging.path().join(ID_FILE), rand::random())?;
    let restored = create_store(contents, &config.name, staging.path())?;
    staging.commit().context("the imported data cannot be moved to its place")?;

    object_warnings.iter().chain(&warnings).for_each(|warning| eprintln!("warning: {warning}"));
    let dir = data_dir.display();
    println!("imported {} objects of revision {} to {dir}", restored.keys, archive.revision());
    println!("address   {}", std::net::SocketAddr::new(config.advertise_address, config.secure_port));
    println!("services  {}", config.service_cidr);
    println!("issuer    {}", config.access.issuer());
    println!(
        "if a kube-apiserver has run since the snapshot, its writes are missing: stop it, save a new snapshot and import again"
    );
    println!("otherwise start with: raftsman server --config {dir}/{SETTINGS_FILE}");
    Ok(())
}

/// The new server would count the backups of an earlier cluster as its own, and remove them one by one.
fn check_no_backups(data_dir: &Path) -> Result<()> {
    let folder = data_dir.join("backups");
    let has_backups = files_in(&folder).next().is_some();
    ensure!(
        !has_backups,
        "{} has backups of another cluster, which the new server would remove: move them away",
        folder.display()
    );
    Ok(())
}

/// Restores the converted objects, which also raises their revisions above those that the old cluster has served since.
fn create_store(contents: Contents, name: &str, dir: &Path) -> Result<Restored> {
    let file = dir.join("converted.db");
    super::write_snapshot(&contents, &file)?;
    drop(contents);
    let archive = Archive::open(&file)?;
    std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
    let config = store::Config { name: name.to_owned(), ..store::Config::single(dir.join("store")) };
    Ok(store::backup::restore(&archive, &config, Origin::new(&archive, None)?)?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    #[test]
    fn an_import_does_not_take_over_the_backups_of_another_cluster() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("backups")).unwrap();
        std::fs::write(folder.path().join("backups/default-20270101T000000Z.backup"), "").unwrap();
        let flags = ["raftsman", "import", "snapshot", "--pki", "pki", "--data-dir", folder.path().to_str().unwrap()];
        let crate::Command::Import(arguments) = crate::Arguments::parse_from(flags).command else { panic!() };
        let error = super::run(*arguments).unwrap_err();
        assert!(error.to_string().contains("backups of another cluster"), "{error:#}");
    }
}
