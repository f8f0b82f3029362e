//! Creates the folder, and defines the certificates of servers and clients.

use super::issue::{self, Leaf};
use super::read::{self, Facts};
use super::{API_SERVICE_IP, AUTHORITY_LIFETIME, FRONT_PROXY_CA, Pair, Pki, Use};
use crate::files;
use anyhow::{Result, bail};
use api::config::FrontProxy;
use api_machinery::machines::KUBELET_CLIENTS;
use std::net::IpAddr;
use std::path::Path;

/// Longest name of a server: that of a host.
const NAME_BYTES_MAX: usize = 64;

impl Pki {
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
        // Put the signing CA last. Agents treat the last CA as the new one of a rotation, and renew their certificates until
        // it has signed them.
        let (public_key, mut certificates) = (issue::public_key(&ca.key)?, read::split(&ca.certificate));
        certificates.sort_by_cached_key(|pem| Facts::of(pem).is_ok_and(|facts| facts.public_key == public_key));
        pki.write_shared(&Pair { certificate: certificates.concat(), key: ca.key.clone() }, signing_key)?;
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
        self.ensure_member(name, names, &[])
    }

    /// [`Self::ensure_server`], with the hosts of these URLs in the store certificate. Other members verify it for the host that
    /// they call.
    pub(crate) fn ensure_member(&self, name: &str, names: &[String], peer_urls: &[String]) -> Result<()> {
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
        // Without the CA's key, the operator provides the certificate. It can match the hosts with a wildcard.
        if self.signer("store-ca").is_ok() {
            local.extend(peer_urls.iter().filter_map(|url| host(url)));
        }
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
}

/// The host of a URL, as a name in a certificate. `None` for an invalid URL, which the store reports.
fn host(url: &str) -> Option<String> {
    let url: http::Uri = url.parse().ok()?;
    Some(url.host()?.trim_matches(['[', ']']).to_owned())
}
