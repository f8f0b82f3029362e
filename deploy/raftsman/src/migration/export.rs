//! `raftsman export`: writes the objects as a snapshot of etcd that kube-apiserver can read, and the keys with kubeadm's names.

use super::layout::{self, ROOT};
use crate::backup::{self, SETTINGS_FILE, attached};
use crate::config::{Config, Settings};
use crate::pki::ENCRYPTION_FILE;
use crate::restore::Staging;
use anyhow::{Context, Result, ensure};
use api_machinery::{codec, machines};
use api_storage::{EncryptionConfig, offline};
use clap::Args;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use store::backup::{Archive, AttachedFile, Origin};
use store_types::KeyValue;

const SNAPSHOT_FILE: &str = "snapshot.db";
/// The group of allocated node ports. kube-apiserver computes them from the Services when it starts.
const PORTS_GROUP: &str = "alloc.raftsman";
/// Resources that kube-apiserver 1.36 stores as v1beta1, with the fields of v1. Older releases cannot read v1.
const STORED_AS_BETA: [&str; 5] = [
    "clustertrustbundles",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
    "podcertificaterequests",
    "storageversionmigrations",
];
/// Go escapes these characters in JSON. kube-controller-manager compares the data of ControllerRevisions as bytes.
const ESCAPED: [(&str, &str); 5] =
    [("<", "\\u003c"), (">", "\\u003e"), ("&", "\\u0026"), ("\u{2028}", "\\u2028"), ("\u{2029}", "\\u2029")];

/// Flags of `raftsman export`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The directory to create, for snapshot.db and pki
    dir: PathBuf,
    /// The data directory of a server, running or stopped [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Export this backup instead of a data directory
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    backup: Option<PathBuf>,
}

/// The files in a backup, by their names.
struct Files(BTreeMap<String, Vec<u8>>);

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let dir = &arguments.dir;
    ensure!(!dir.exists(), "{} exists already: name a new directory", dir.display());
    let staging = Staging::begin(dir)?;
    let archive = match &arguments.backup {
        Some(file) => Archive::open(file).with_context(|| file.display().to_string())?,
        None => {
            let file = staging.path().join("backup");
            let archive = backup::save(&crate::data_dir::resolve(arguments.data_dir.as_deref())?, &file)?;
            std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            archive
        }
    };
    let files = Files(archive.files()?.into_iter().map(|file| (file.name, file.content)).collect());
    let config = toml::from_str::<Settings>(files.text(SETTINGS_FILE)?).context(SETTINGS_FILE)?.resolve()?;
    let encryption = files.0.get(&format!("pki/{ENCRYPTION_FILE}")).map(|text| EncryptionConfig::parse(text));
    let encryption = encryption.transpose().context(ENCRYPTION_FILE)?;
    let is_encrypted = encryption.is_some();
    files.write_keys(&config.name, staging.path())?;

    let (mut contents, encryption) = (archive.contents()?, encryption.unwrap_or_default());
    for pair in std::mem::take(&mut contents.pairs) {
        let failed = || format!("failed to convert {}", String::from_utf8_lossy(&pair.key));
        contents.pairs.extend(convert(&pair, &encryption).with_context(failed)?);
    }
    contents.raise(Origin::new(&archive, None)?);
    super::write_snapshot(&contents, &staging.path().join(SNAPSHOT_FILE))?;
    staging.commit().context("the exported data cannot be moved to its place")?;

    backup::warn_if_incomplete(&archive);
    println!("exported {} objects of revision {} to {}", contents.pairs.len(), archive.revision(), dir.display());
    print_flags(&config, is_encrypted.then(|| dir.join("pki").join(ENCRYPTION_FILE)));
    Ok(())
}

fn print_flags(config: &Config, encryption_file: Option<PathBuf>) {
    println!("restore {SNAPSHOT_FILE} with `etcdutl snapshot restore`; kube-apiserver needs the files in pki, and:");
    println!("  --service-cluster-ip-range={}", config.service_cidr);
    println!("  --service-node-port-range={}-{}", config.node_ports.start(), config.node_ports.end());
    println!("  --service-account-issuer={}", config.access.issuer());
    if !config.access.audiences().is_empty() {
        println!("  --api-audiences={}", config.access.audiences().join(","));
    }
    if let Some(is_extended) = config.access.given().service_account_extend_token_expiration {
        println!("  --service-account-extend-token-expiration={is_extended}");
    }
    if let Some(value) = &config.access.given().service_account_max_token_expiration {
        println!("  --service-account-max-token-expiration={value}");
    }
    if let Some(value) = &config.access.given().service_account_jwks_uri {
        println!("  --service-account-jwks-uri={value}");
    }
    if let Some(file) = encryption_file {
        println!("  --encryption-provider-config={}", file.display());
    }
}

/// Converts an object to JSON, which kube-apiserver reads whatever encoding it writes. Returns `None` for other keys.
fn convert(pair: &KeyValue, encryption: &EncryptionConfig) -> Result<Option<KeyValue>> {
    let location = offline::locate(&pair.key).filter(|location| location.group != PORTS_GROUP);
    let Some(offline::Location { group, resource, path }) = location else { return Ok(None) };
    let prefix = layout::prefix(group, resource);
    let plain = encryption.open(group, resource, &pair.key, &pair.value)?;
    let mut object = codec::decode_json(offline::json(&plain)?)?;
    if STORED_AS_BETA.contains(&prefix.as_str()) {
        object["apiVersion"] = format!("{group}/v1beta1").into();
    }
    if matches!(prefix.as_str(), "clusterrolebindings" | "rolebindings") {
        unbind_machines(&mut object);
    }
    let json = ESCAPED.into_iter().fold(object.to_string(), |json, (from, to)| json.replace(from, to));
    let key = format!("{ROOT}{prefix}/{path}");
    let value = encryption.seal(group, resource, key.as_bytes(), &json.into());
    Ok(Some(KeyValue { key: key.into(), value, ..*pair }))
}

/// Removes the group of machines from a binding. kube-apiserver neither limits machines to their own volumes, nor keeps identity
/// providers from granting the group. After an import, the server adds it to the default bindings again.
fn unbind_machines(binding: &mut Value) {
    if let Some(Value::Array(subjects)) = binding.get_mut("subjects") {
        subjects.retain(|subject| subject["kind"] != "Group" || subject["name"] != machines::GROUP);
    }
}

impl Files {
    fn text(&self, name: &str) -> Result<&str> {
        let content = self.0.get(name).with_context(|| format!("not the state of a server: {name} is missing"))?;
        std::str::from_utf8(content).with_context(|| format!("cannot read {name}"))
    }

    /// Writes the folder `pki`. It lacks the certificates of etcd, which has a CA of its own.
    fn write_keys(&self, server: &str, dir: &Path) -> Result<()> {
        ensure!(
            !self.0.contains_key("pki/ca-cross.crt"),
            "the CA is being replaced: finish that with `raftsman certificate rotate-ca --remove-old`"
        );
        let write = |name: &str, content: &[u8]| {
            attached::write(dir, &AttachedFile { name: format!("pki/{name}"), content: content.to_vec() })
        };
        let signing_key = self.text("pki/service-account.key")?;
        write("sa.key", signing_key.as_bytes())?;
        write("sa.pub", rcgen::KeyPair::from_pem(signing_key)?.public_key_pem().as_bytes())?;
        let serving = format!("{server}.apiserver");
        for (file, content) in &self.0 {
            let Some((name, extension)) = file.strip_prefix("pki/").and_then(|file| file.rsplit_once('.')) else {
                continue;
            };
            let name = match name {
                "ca" | "encryption" | "front-proxy-ca" | "front-proxy-client" => name,
                "kubelet-client" => "apiserver-kubelet-client",
                _ if name == serving => "apiserver",
                _ => continue,
            };
            write(&format!("{name}.{extension}"), content)?;
        }
        Ok(())
    }
}
