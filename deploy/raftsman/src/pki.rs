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
//! needs, or when its authority is replaced. They never replace an authority by themselves.
//!
//! Several processes may write at the same time: each holds a lock on the folder.

pub(crate) mod exchange;
mod issue;
mod read;
mod store_ca;

pub(crate) use issue::{AUTHORITY_LIFETIME, Use};
pub(crate) use read::{Facts, split};

use crate::files;
use anyhow::{Context, Result, bail};
use api::config::FrontProxy;
use api_machinery::machines::KUBELET_CLIENTS;
use clap::Args;
use issue::Leaf;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use store_ca::STORE_CA;

/// Flags of `raftsman pki`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The folder to create; copy it to each server's `DATA_DIR/pki`
    #[arg(long, default_value = "pki")]
    dir: PathBuf,
    /// A server's name and its addresses or DNS names: `a=192.0.2.1,a.example`; once per server
    #[arg(long = "server", value_name = "NAME=ADDRESS[,ADDRESS...]", required = true)]
    servers: Vec<String>,
    /// Additional name or address of the API
    #[arg(long = "tls-san", value_name = "NAME")]
    tls_sans: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let pki = Pki::create(&arguments.dir)?;
    for server in &arguments.servers {
        let (name, addresses) = server.split_once('=').with_context(|| format!("--server {server}: NAME=ADDRESS"))?;
        let mut names: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        names.extend(arguments.tls_sans.iter().cloned());
        pki.ensure_server(name, &names)?;
    }
    println!("keys of {} servers are in {}", arguments.servers.len(), arguments.dir.display());
    Ok(())
}

/// The address of the `kubernetes` service in the default service network, a name of every API serving certificate; in
/// another network the server adds its own.
pub(crate) const API_SERVICE_IP: &str = "10.96.0.1";

/// Keys that encrypt objects in the store, in the format of kube-apiserver.
pub(crate) const ENCRYPTION_FILE: &str = "encryption.yaml";

/// Longest name of a server: that of a host.
const NAME_BYTES_MAX: usize = 64;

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

    /// Opens the folder, or makes it with its authorities and the keys that all servers share.
    ///
    /// # Errors
    /// As [`Self::open`]; or a key is truncated, a used folder has lost `ca.crt`, or a file cannot be written.
    pub(crate) fn create(dir: &Path) -> Result<Self> {
        Self::open_or_create(dir, false)
    }

    /// [`Self::create`] for the data directory of a server, whose kubeconfig also reveals the loss of the whole folder.
    pub(crate) fn of_server(data_dir: &Path) -> Result<Self> {
        Self::open_or_create(&data_dir.join("pki"), crate::kubeconfig::path(data_dir).exists())
    }

    fn open_or_create(dir: &Path, has_kubeconfig: bool) -> Result<Self> {
        let pki = Self { dir: dir.to_path_buf() };
        let ca = pki.certificate_file("ca");
        // Both files are written after `ca.crt`, so the check needs no lock.
        let was_complete = has_kubeconfig || pki.certificate_file("admin").is_file();
        if was_complete && !ca.is_file() {
            bail!(
                "{} is missing, but it existed before: copy the missing files of its folder from another server or a backup (a \
                 kubeconfig has this one, too); if all keys are lost, move the folder and admin.kubeconfig away to create new ones",
                ca.display()
            );
        }
        files::create_private_folder(dir)?;
        let lock = pki.lock()?;
        if !ca.is_file() {
            pki.write_shared(&issue::authority("raftsman-ca", AUTHORITY_LIFETIME)?, &issue::signing_key()?)?;
        }
        drop(lock);
        let pki = Self::open(dir)?;
        let _lock = pki.lock()?;
        pki.ensure("ca", "admin", &Leaf::client("kubernetes-admin", Some("system:masters")))?;
        pki.ensure("ca", "kubelet-client", &Leaf::client("kube-apiserver-kubelet-client", Some(KUBELET_CLIENTS)))?;
        pki.check_keys_are_complete()?;
        Ok(pki)
    }

    /// Rejects truncated keys. Some are only copied to the kubeconfig and to backups, or not used until the next renewal.
    pub(crate) fn check_keys_are_complete(&self) -> Result<()> {
        for path in self.files()? {
            if path.extension().is_some_and(|extension| extension == "key")
                && !files::read(&path)?.contains("-----END ")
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

    /// Makes a new folder with the authorities and the service-account key of an existing cluster.
    ///
    /// # Errors
    /// A key does not belong to its certificate, or a file cannot be written.
    pub(crate) fn adopt(dir: &Path, ca: &Pair, signing_key: &str, front_proxy_ca: Option<&Pair>) -> Result<Self> {
        let pki = Self { dir: dir.to_path_buf() };
        files::create_private_folder(dir)?;
        if let Some(pair) = front_proxy_ca {
            pki.write(FRONT_PROXY_CA, pair)?;
            pki.signer(FRONT_PROXY_CA)?;
        }
        pki.write_shared(ca, signing_key)?;
        Self::create(dir)
    }

    /// Writes the keys that all servers share, with a new authority for the store.
    fn write_shared(&self, ca: &Pair, signing_key: &str) -> Result<()> {
        self.write("store-ca", &issue::authority("raftsman-store-ca", AUTHORITY_LIFETIME)?)?;
        files::write_private(&self.dir.join("service-account.key"), signing_key.as_bytes())?;
        // Last, because its presence marks the folder as complete.
        self.write("ca", ca)
    }

    /// Checks the name of a server, which is part of names of files.
    ///
    /// # Errors
    /// It is empty, too long, or has other characters than letters, digits, '-', '.' and '_'.
    pub(crate) fn check_name(name: &str) -> Result<()> {
        let is_valid = |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_valid) {
            bail!("server name {name:?}: up to {NAME_BYTES_MAX} letters, digits, '-', '.' and '_'");
        }
        Ok(())
    }

    /// Creates the missing keys and certificates of one server; `names` are its addresses and DNS names.
    ///
    /// # Errors
    /// A CA key is missing, or a file cannot be written.
    pub(crate) fn ensure_server(&self, name: &str, names: &[String]) -> Result<()> {
        Self::check_name(name)?;
        let _lock = self.lock()?;
        let mut api: Vec<String> =
            ["localhost", "127.0.0.1", "::1", API_SERVICE_IP, "kubernetes", "kubernetes.default"]
                .into_iter()
                .chain(["kubernetes.default.svc", "kubernetes.default.svc.cluster.local", name])
                .map(str::to_owned)
                .collect();
        api.extend(names.iter().cloned());
        let mut local: Vec<String> = ["localhost", "127.0.0.1", "::1", name].map(str::to_owned).to_vec();
        local.extend(names.iter().cloned());
        let server = |common: &str, usage, names: Vec<String>| Leaf { names, ..Leaf::server(common, usage) };
        self.ensure("ca", &format!("{name}.apiserver"), &server("kube-apiserver", Use::Server, api))?;
        let kubelet = Leaf {
            organisation: Some("system:nodes".to_owned()),
            ..server(&format!("system:node:{name}"), Use::Server, local.clone())
        };
        self.ensure("ca", &format!("{name}.kubelet"), &kubelet)?;
        self.ensure("store-ca", &format!("{name}.store"), &server(name, Use::Both, local))
    }

    /// The identity towards extension API servers. It is created, with a new authority, if the certificate of that is missing.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub(crate) fn front_proxy(&self) -> Result<FrontProxy> {
        let (_lock, leaf) = (self.lock()?, Leaf::client(FrontProxy::NAME, None));
        if !self.certificate_file(FRONT_PROXY_CA).is_file() {
            let authority = issue::authority("raftsman-front-proxy-ca", AUTHORITY_LIFETIME)?;
            self.write(FrontProxy::NAME, &issue::leaf(&authority, &leaf, issue::LEAF_LIFETIME)?)?;
            // Last, so that both are made again after a crash.
            self.write(FRONT_PROXY_CA, &authority)?;
        }
        self.ensure(FRONT_PROXY_CA, FrontProxy::NAME, &leaf)?;
        let Pair { certificate, key } = self.pair(FrontProxy::NAME)?;
        let ca = files::read(&self.certificate_file(FRONT_PROXY_CA))?;
        Ok(FrontProxy { cert_pem: certificate.into(), key_pem: key.into(), ca_pem: ca.into() })
    }

    /// Renews all certificates that are due, or whose authority has been replaced, also copies of those of other servers.
    ///
    /// # Errors
    /// As for [`Self::ensure_server`].
    pub(crate) fn renew_due(&self) -> Result<()> {
        let _lock = self.lock()?;
        for (name, facts) in self.leaves()? {
            if let (Some(authority), Some(leaf)) = (self.authority_of(&facts), Leaf::of(&facts)) {
                self.ensure(authority, &name, &leaf)?;
            }
        }
        Ok(())
    }

    /// Renews the certificates with these names, or all, with a new key. Without `lifetime`, they are valid for as long as before.
    /// Returns their names. The store CA is renewed only if it is named, and keeps its key.
    ///
    /// # Errors
    /// There is no such certificate, or another CA has signed it; or as for [`Self::ensure_server`].
    pub(crate) fn renew(&self, names: &[String], lifetime: Option<Duration>) -> Result<Vec<String>> {
        let _lock = self.lock()?;
        let mut leaves = self.leaves()?;
        if !names.is_empty() {
            let is_known = |name: &str| name == STORE_CA || leaves.iter().any(|(known, _)| known == name);
            if let Some(unknown) = names.iter().find(|name| !is_known(name.as_str())) {
                bail!("there is no certificate {unknown:?} that can be renewed");
            }
            leaves.retain(|(name, _)| names.contains(name));
        }
        let mut renewed = Vec::new();
        if names.iter().any(|name| name == STORE_CA) {
            self.renew_store_ca(lifetime)?;
            renewed.push(STORE_CA.to_owned());
        }
        for (name, facts) in leaves {
            let (Some(authority), Some(leaf)) = (self.authority_of(&facts), Leaf::of(&facts)) else {
                if names.is_empty() {
                    continue;
                }
                bail!("{name}.crt was signed by {:?}, not by the cluster", facts.issuer);
            };
            self.write(&name, &self.sign(authority, &leaf, lifetime.unwrap_or(facts.lifetime()))?)?;
            renewed.push(name);
        }
        Ok(renewed)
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

    /// The certificates of servers and clients that have a key here.
    fn leaves(&self) -> Result<Vec<(String, Facts)>> {
        let mut certificates = self.certificates()?;
        certificates.retain(|(name, facts)| facts.usage.is_some() && self.key_file(name).is_file());
        Ok(certificates)
    }

    /// The authority that has signed a certificate; `None` for one of another organization.
    fn authority_of(&self, leaf: &Facts) -> Option<&'static str> {
        let has_signed = |authority: &&str| {
            let trusted = files::read(&self.certificate_file(authority)).unwrap_or_default();
            let mut trusted = read::split(&trusted).into_iter().filter_map(|pem| Facts::of(&pem).ok());
            trusted.any(|facts| facts.subject == leaf.issuer)
        };
        AUTHORITIES.into_iter().chain([FRONT_PROXY_CA]).find(has_signed)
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

    /// A new serving certificate of a simulated node, not stored, since the node ends with this process.
    ///
    /// # Errors
    /// The CA's key is missing.
    pub(crate) fn node_serving(&self, name: &str, address: IpAddr) -> Result<Pair> {
        let leaf = Leaf {
            organisation: Some("system:nodes".to_owned()),
            names: vec![name.to_owned(), address.to_string()],
            ..Leaf::server(&format!("system:node:{name}"), Use::Server)
        };
        self.sign("ca", &leaf, issue::LEAF_LIFETIME)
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

    /// File of the certificate called `name`.
    pub(crate) fn certificate_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.crt"))
    }

    /// File of the key called `name`.
    pub(crate) fn key_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.key"))
    }

    /// The caller holds the lock.
    fn ensure(&self, authority: &str, name: &str, leaf: &Leaf) -> Result<()> {
        let mut lifetime = issue::LEAF_LIFETIME;
        if let Ok(existing) = files::read(&self.certificate_file(name))
            && self.key_file(name).is_file()
        {
            let facts = Facts::of(&existing).with_context(|| format!("{name}.crt"))?;
            if self.is_current(authority, &existing, &facts, leaf)? {
                return Ok(());
            }
            lifetime = facts.lifetime();
        }
        self.write(name, &self.sign(authority, leaf, lifetime).with_context(|| format!("{name}.crt must be signed"))?)
    }

    fn is_current(&self, authority: &str, pem: &str, facts: &Facts, wanted: &Leaf) -> Result<bool> {
        if facts.is_due() || !wanted.names.iter().all(|name| facts.names.contains(&read::canonical(name))) {
            return Ok(false);
        }
        // Without the authority's key, the certificate can only be kept; also if an operator brought one from elsewhere.
        let (Ok(signer), Some(signed_by)) = (self.signer(authority), self.authority_of(facts)) else { return Ok(true) };
        let chain = self.chain(authority, &signer, wanted)?;
        let signer = Facts::of(&signer.certificate)?;
        // Earlier releases gave this group to `kubelet-client`.
        let is_admin = facts.organisation.as_deref() == Some("system:masters");
        Ok(signed_by == authority
            && (!is_admin || facts.organisation == wanted.organisation)
            && facts.issuer == signer.subject
            && read::split(pem).into_iter().skip(1).collect::<String>() == chain)
    }

    /// Signs a certificate with a new key.
    fn sign(&self, authority: &str, leaf: &Leaf, lifetime: Duration) -> Result<Pair> {
        let signer = self.signer(authority)?;
        let mut pair = issue::leaf(&signer, leaf, lifetime)?;
        pair.certificate += &self.chain(authority, &signer, leaf)?;
        Ok(pair)
    }

    /// The certificate that a server sends after its own, so that clients accept it that only know the old authority.
    fn chain(&self, authority: &str, signer: &Pair, leaf: &Leaf) -> Result<String> {
        let Some(cross_signed) = self.cross_signed(authority) else { return Ok(String::new()) };
        let is_for_signer = Facts::of(&cross_signed)?.public_key == Facts::of(&signer.certificate)?.public_key;
        Ok(if is_for_signer && leaf.usage != Use::Client { cross_signed } else { String::new() })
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
mod tests {
    use super::*;

    // proves: SE-01
    #[test]
    fn the_tree_is_made_once_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
        let before = (pki.ca_certificate().unwrap(), pki.pair("a.apiserver").unwrap().certificate);
        let again = Pki::create(folder.path()).unwrap();
        again.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
        assert_eq!(before, (again.ca_certificate().unwrap(), again.pair("a.apiserver").unwrap().certificate));
    }

    #[test]
    fn a_missing_ca_certificate_does_not_replace_the_keys() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        let keys = || ["ca", "store-ca", "service-account"].map(|name| files::read(&pki.key_file(name)).unwrap());
        let before = keys();
        std::fs::remove_file(pki.certificate_file("ca")).unwrap();
        let error = Pki::create(folder.path()).unwrap_err().to_string();
        assert!(error.contains("ca.crt is missing"), "{error}");
        assert_eq!(keys(), before);
    }

    #[test]
    fn a_truncated_key_prevents_the_start() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        for (name, bytes) in [("admin", 0), ("ca", 100)] {
            let key = pki.pair(name).unwrap().key;
            std::fs::write(pki.key_file(name), &key[..bytes]).unwrap();
            let error = Pki::create(folder.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("{name}.key is empty or truncated")), "{error}");
            std::fs::write(pki.key_file(name), key).unwrap();
        }
    }

    #[test]
    fn a_new_address_renews_the_leaf_and_not_the_authority() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        let before = (pki.ca_certificate().unwrap(), pki.pair("a.apiserver").unwrap().certificate);
        pki.ensure_server("a", &["192.0.2.7".to_owned()]).unwrap();
        assert_eq!(before.0, pki.ca_certificate().unwrap());
        assert_ne!(before.1, pki.pair("a.apiserver").unwrap().certificate);
    }

    #[test]
    fn a_key_that_others_can_read_prevents_the_start() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        let key = pki.key_file("ca");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o640)).unwrap();
        let error = Pki::create(folder.path()).unwrap_err().to_string();
        assert!(error.contains("ca.key can be read by others (mode 0640)"), "{error}");
    }

    #[test]
    fn a_server_name_cannot_leave_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        assert!(pki.ensure_server("../a", &[]).is_err());
    }
    // proves: SE-19
    #[test]
    fn certificates_are_renewed_with_the_lifetime_of_the_operators_choice_and_keep_it() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
        let facts = |name: &str| Facts::of(&pki.pair(name).unwrap().certificate).unwrap();
        let before = facts("a.store");
        let week = Duration::from_secs(7 * 24 * 3600);
        let all = pki.renew(&[], Some(week)).unwrap();
        assert_eq!(all, ["a.apiserver", "a.kubelet", "a.store", "admin", "kubelet-client"]);
        let renewed = facts("a.store");
        assert_ne!(before.public_key, renewed.public_key);
        assert_eq!((renewed.lifetime(), &renewed.names, renewed.usage), (week, &before.names, before.usage));
        // Short lifetimes do not mean that it is due.
        pki.ensure_server("a", &[]).unwrap();
        assert_eq!(facts("a.store"), renewed);
        assert_eq!(pki.renew(&["a.store".to_owned()], None).unwrap(), ["a.store"]);
        assert_eq!(facts("a.store").lifetime(), week);
        for name in ["b", "ca", "service-account"] {
            let error = pki.renew(&[name.to_owned()], None).unwrap_err().to_string();
            assert!(error.contains("no certificate"), "{error}");
        }
    }

    // proves: DI-15
    #[test]
    fn a_certificate_is_renewed_before_it_expires() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.renew(&["admin".to_owned()], Some(Duration::ZERO)).unwrap();
        let (due, other) = (pki.pair("admin").unwrap(), pki.pair("kubelet-client").unwrap());
        assert!(Facts::of(&due.certificate).unwrap().needs_attention());
        pki.renew_due().unwrap();
        assert!(due != pki.pair("admin").unwrap() && other == pki.pair("kubelet-client").unwrap());
    }

    // proves: SE-19
    #[test]
    fn a_renewal_that_a_crash_interrupted_is_completed() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        let old = pki.pair("admin").unwrap();
        pki.renew(&["admin".to_owned()], None).unwrap();
        let renewed = pki.pair("admin").unwrap();
        let (certificate, key) = (pki.certificate_file("admin"), pki.key_file("admin"));
        // Only the key has been replaced.
        files::write_public(&new(&certificate), renewed.certificate.as_bytes()).unwrap();
        files::write_public(&certificate, old.certificate.as_bytes()).unwrap();
        assert!(Pki::open(folder.path()).unwrap().pair("admin").unwrap() == renewed);
        // The new certificate was not written.
        files::write_private(&new(&key), old.key.as_bytes()).unwrap();
        assert!(Pki::open(folder.path()).unwrap().pair("admin").unwrap() == renewed);
    }

    #[test]
    fn the_client_of_kubelets_is_no_administrator_of_the_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let pair = Pki::create(folder.path()).unwrap().pair("kubelet-client").unwrap();
        let group = Facts::of(&pair.certificate).unwrap().organisation;
        assert_eq!(group.as_deref(), Some("system:raftsman:kubelet-clients"));
    }

    #[test]
    fn an_existing_client_of_kubelets_loses_the_group_of_administrators() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        let admin = pki.pair("admin").unwrap();
        pki.write("kubelet-client", &admin).unwrap();
        let pair = Pki::create(folder.path()).unwrap().pair("kubelet-client").unwrap();
        assert_eq!(Facts::of(&pair.certificate).unwrap().organisation.as_deref(), Some(KUBELET_CLIENTS));
        assert!(pair.key != admin.key && pki.pair("admin").unwrap() == admin);
    }
}
