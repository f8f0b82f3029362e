//! Settings of an etcd cluster that replaces the store of a server.

use super::{Settings, list};
use crate::files;
use anyhow::{Result, bail, ensure};
use std::path::{Path, PathBuf};
use store_client::remote::RemoteTls;

#[derive(Clone, Debug)]
pub(crate) struct EtcdSettings {
    /// Not empty.
    pub(crate) urls: Vec<String>,
    ca: Option<PathBuf>,
    /// Certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
}

impl EtcdSettings {
    /// `None` if the server runs its own store.
    pub(super) fn resolve(settings: &Settings) -> Result<Option<Self>> {
        let (ca, certificate, key) = (&settings.etcd_cafile, &settings.etcd_certfile, &settings.etcd_keyfile);
        ensure!(certificate.is_some() == key.is_some(), "--etcd-certfile and --etcd-keyfile need each other");
        ensure!(ca.is_some() || key.is_none(), "--etcd-certfile needs --etcd-cafile");
        let Some(urls) = settings.etcd_servers.as_deref().map(list) else {
            ensure!(ca.is_none(), "--etcd-cafile needs --etcd-servers");
            return Ok(None);
        };
        let scheme = if ca.is_some() { "https://" } else { "http://" };
        if urls.is_empty() || !urls.iter().all(|url| url.starts_with(scheme)) {
            bail!("--etcd-servers: URLs begin with https:// if --etcd-cafile is given, otherwise with http://");
        }
        Ok(Some(Self { urls, ca: ca.clone(), identity: certificate.clone().zip(key.clone()) }))
    }

    pub(crate) fn tls(&self) -> Result<Option<RemoteTls>> {
        let read = |path: &Path| files::read(path).map(String::into_bytes);
        let Some(ca) = &self.ca else { return Ok(None) };
        let identity = self.identity.as_ref().map(|(certificate, key)| anyhow::Ok((read(certificate)?, read(key)?)));
        Ok(Some(RemoteTls { trusted_ca_pem: read(ca)?, identity_pem: identity.transpose()? }))
    }
}
