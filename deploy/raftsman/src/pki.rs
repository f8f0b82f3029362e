//! The cluster's keys: a folder with a cluster CA, a store CA and the certificates that they signed.
//!
//! ```text
//! ca.crt ca.key                        clients and serving certificates of the API
//! store-ca.crt store-ca.key            peers and clients of the store, which do not trust the cluster CA
//! ca-cross.crt store-ca-cross.crt      only while these authorities are replaced, see [`exchange`]
//! service-account.key                  signs service-account tokens
//! encryption.yaml                      encrypts objects in the store; missing if they are not encrypted
//! admin.crt admin.key                  CN=kubernetes-admin, O=system:masters
//! kubelet-client.crt kubelet-client.key   client certificate of the API server for requests to nodes
//! front-proxy-ca.crt .key, front-proxy-client.crt .key   for requests to extension API servers; may differ between servers
//! NAME.apiserver.crt .key, NAME.kubelet.crt .key, NAME.store.crt .key   one set per server
//! ```
//! Keys have mode 0600. Servers renew a leaf when a third of its lifetime is left, when it lacks a name that the server now
//! needs, when it is not yet valid, or when its authority is replaced. They never replace an authority by themselves.
//!
//! Several processes may write at the same time: each holds a lock on the folder.

mod command;
mod create;
pub(crate) mod exchange;
mod issue;
mod read;
mod renew;
mod store_ca;

pub(crate) use command::{Arguments, run};
pub(crate) use issue::{AUTHORITY_LIFETIME, Use};
pub(crate) use read::{Facts, split};

use crate::files;
use anyhow::{Context, Result, bail};
use std::fs::File;
use std::path::{Path, PathBuf};

/// The address of the `kubernetes` service in the default service network, a name of every API serving certificate; in
/// another network the server adds its own.
pub(crate) const API_SERVICE_IP: &str = "10.96.0.1";

/// Keys that encrypt objects in the store, in the format of kube-apiserver.
pub(crate) const ENCRYPTION_FILE: &str = "encryption.yaml";

/// A folder of keys.
#[derive(Clone, Debug)]
pub(crate) struct Pki {
    dir: PathBuf,
}

/// The authorities, by the names of their files.
const AUTHORITIES: [&str; 2] = ["ca", "store-ca"];

/// The authority that extension API servers trust to name the user of a request. Each server publishes its own in a ConfigMap, so
/// it is not exchanged between servers.
pub(crate) const FRONT_PROXY_CA: &str = "front-proxy-ca";

/// A certificate chain and its key, PEM.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pair {
    /// PEM, leaf first.
    pub(crate) certificate: String,
    /// PEM, PKCS #8.
    pub(crate) key: String,
}

impl Pki {
    /// Opens an existing folder; rejects keys that others can read.
    ///
    /// # Errors
    /// There is no CA, or a key file can be read by others.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        if !dir.join("ca.crt").is_file() {
            bail!("no cluster CA in {}", dir.display());
        }
        let pki = Self { dir: dir.to_path_buf() };
        pki.lock()?;
        for path in pki.files()? {
            if path.extension().is_some_and(|extension| extension == "key") {
                files::read_private(&path)?;
            }
        }
        Ok(pki)
    }

    /// Rejects truncated keys. Some are only copied to the kubeconfig and to backups, or not used until the next renewal.
    pub(crate) fn check_keys_are_complete(&self) -> Result<()> {
        for path in self.files()? {
            if path.extension().is_some_and(|extension| extension == "key")
                && is_truncated(files::read(&path)?.as_bytes())
            {
                bail!(
                    "{} is empty or truncated: copy it from a backup, or run `raftsman certificate renew` if it belongs to a \
                     server or client certificate",
                    path.display()
                );
            }
        }
        Ok(())
    }

    /// A warning for each authority without its key. That is no error, because an operator may keep the key elsewhere.
    pub(crate) fn missing_key_warnings(&self) -> Vec<String> {
        let warning = |key: PathBuf| {
            format!(
                "{} is missing, so this server cannot sign or renew certificates of that CA: copy it from another server or a backup",
                key.display()
            )
        };
        AUTHORITIES.into_iter().map(|name| self.key_file(name)).filter(|key| !key.is_file()).map(warning).collect()
    }

    /// A warning if the files are from the middle of a rotation of the authorities.
    pub(crate) fn rotation_warning(&self) -> Option<&'static str> {
        let warning = "a rotation of the CAs is unfinished, so the old ones are still trusted: run `raftsman certificate rotate-ca` on a \
                       running server, and again with --remove-old";
        self.cross_signed_file("ca").exists().then_some(warning)
    }

    /// All certificates by the names of their files, those of authorities included.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn certificates(&self) -> Result<Vec<(String, Facts)>> {
        let mut certificates = Vec::new();
        for path in self.files()? {
            if path.extension().is_none_or(|extension| extension != "crt") {
                continue;
            }
            let name = path.file_stem().and_then(|name| name.to_str()).context("a file name is not UTF-8")?;
            let failed = || format!("cannot read {}", path.display());
            let content = read::split(&files::read(&path)?);
            // A leaf certificate is followed by a copy of a CA certificate.
            let count = if AUTHORITIES.contains(&name) { content.len() } else { 1 };
            for pem in content.iter().take(count) {
                certificates.push((name.to_owned(), Facts::of(pem).with_context(failed)?));
            }
        }
        certificates.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(certificates)
    }

    /// The certificate and key of an authority. While it is replaced, its file has the certificates of both, and the key
    /// determines which one signs.
    ///
    /// # Errors
    /// The key is missing. A server needs it only to sign.
    pub(crate) fn signer(&self, authority: &str) -> Result<Pair> {
        let Pair { certificate, key } = self.pair(authority)?;
        let public_key = issue::public_key(&key)?;
        let is_signer = |pem: &String| Facts::of(pem).is_ok_and(|facts| facts.public_key == public_key);
        let found = read::split(&certificate).into_iter().find(is_signer);
        let certificate =
            found.with_context(|| format!("{authority}.key belongs to no certificate in {authority}.crt"))?;
        Ok(Pair { certificate, key })
    }

    /// The certificate and key called `name`.
    ///
    /// # Errors
    /// A file is missing, or the key can be read by others.
    pub(crate) fn pair(&self, name: &str) -> Result<Pair> {
        Ok(Pair {
            certificate: files::read(&self.certificate_file(name))?,
            key: files::read_private(&self.key_file(name))?,
        })
    }

    /// The cluster CA's certificate, PEM; two while it is replaced.
    ///
    /// # Errors
    /// It cannot be read.
    pub(crate) fn ca_certificate(&self) -> Result<String> {
        files::read(&self.certificate_file("ca"))
    }

    /// The key that signs service-account tokens, PEM.
    ///
    /// # Errors
    /// It cannot be read, or can be read by others.
    pub(crate) fn service_account_key(&self) -> Result<String> {
        files::read_private(&self.dir.join("service-account.key"))
    }

    /// File with the keys that encrypt objects in the store.
    pub(crate) fn encryption_file(&self) -> PathBuf {
        self.dir.join(ENCRYPTION_FILE)
    }

    /// The files with which a server's member of the store connects to the other members.
    pub(crate) fn peer_tls(&self, server: &str) -> store::Tls {
        store::Tls {
            cert_file: self.certificate_file(&format!("{server}.store")),
            key_file: self.key_file(&format!("{server}.store")),
            trusted_ca_file: self.certificate_file("store-ca"),
            ..store::Tls::default()
        }
    }

    /// File of the certificate called `name`.
    pub(crate) fn certificate_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.crt"))
    }

    /// File of the key called `name`.
    pub(crate) fn key_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.key"))
    }

    /// The certificate of an authority, signed by the one that it replaces; `None` if it replaces none.
    pub(crate) fn cross_signed(&self, authority: &str) -> Option<String> {
        files::read(&self.cross_signed_file(authority)).ok()
    }

    fn cross_signed_file(&self, authority: &str) -> PathBuf {
        self.dir.join(format!("{authority}-cross.crt"))
    }

    fn files(&self) -> Result<Vec<PathBuf>> {
        let failed = || format!("cannot read {}", self.dir.display());
        let entries = std::fs::read_dir(&self.dir).with_context(failed)?;
        entries.map(|entry| Ok(entry.with_context(failed)?.path())).collect()
    }

    /// Waits until no other process writes to the folder, and completes a write that a crash has interrupted. The lock ends with
    /// the returned file.
    fn lock(&self) -> Result<File> {
        let failed = || format!("cannot lock {}", self.dir.display());
        let folder = File::open(&self.dir).with_context(failed)?;
        folder.lock().with_context(failed)?;
        for path in self.files()? {
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            if let Some(name) = name.strip_suffix(".crt.new") {
                self.complete(name)?;
            }
        }
        Ok(folder)
    }

    /// Replaces a certificate and its key. The two new files are complete before one of the old ones is replaced.
    fn write(&self, name: &str, pair: &Pair) -> Result<()> {
        files::write_private(&new(&self.key_file(name)), pair.key.as_bytes())?;
        files::write_public(&new(&self.certificate_file(name)), pair.certificate.as_bytes())?;
        self.complete(name)
    }

    fn complete(&self, name: &str) -> Result<()> {
        for path in [self.key_file(name), self.certificate_file(name)] {
            if new(&path).exists() {
                files::rename(&new(&path), &path)?;
            }
        }
        Ok(())
    }
}

/// Keeps other processes from writing to a folder of keys until the returned file is dropped.
///
/// # Errors
/// The folder does not exist, or an interrupted write cannot be completed.
pub(crate) fn lock(dir: &Path) -> Result<File> {
    Pki { dir: dir.to_owned() }.lock()
}

/// The file that will replace this one.
fn new(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

#[cfg(test)]
mod tests;

/// True if the content of a PEM file lacks the line that ends a key or certificate.
pub(crate) fn is_truncated(pem: &[u8]) -> bool {
    !String::from_utf8_lossy(pem).contains("-----END ")
}
