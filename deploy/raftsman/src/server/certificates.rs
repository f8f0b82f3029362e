//! Keeps the certificates of a running server up to date: renews them before they expire, follows a change of the authorities, and
//! uses files that have changed for new connections, also if an operator replaced them.

use super::authorities::{Authorities, State};
use super::expiry::Expiry;
use crate::config::Config;
use crate::pki::exchange::{Exchange, Phase};
use crate::pki::{Pair, Pki};
use anyhow::{Result, anyhow};
use api::config::KubeletClient;
use api::http::TlsMaterial;
use api::server::Handle;
use daemon::{OnError, Supervisor, TaskKind};
use std::convert::Infallible;
use std::time::Duration;
use store::Members;
use tokio::sync::watch;
use tokio::time::Instant;

const KEEPER: TaskKind = TaskKind { name: "certificates", on_error: OnError::ShutDown };
/// Interval at which the store is asked for a change of the authorities. Each of its phases takes about this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the files are read if the authorities do not change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The certificates in use, and the settings to renew them.
pub(super) struct Certificates {
    config: Config,
    pki: Pki,
    /// Names in the certificates of this server.
    names: Vec<String>,
    used: Files,
    /// True after a failed replacement: some parts of the server can have other files than `used`.
    is_partly_replaced: bool,
    /// The CA that the API server trusts. It is newer than the one in `used` while another file is invalid.
    root_ca: watch::Sender<String>,
}

/// Content of the files that the parts of the server use.
#[derive(PartialEq, Eq)]
struct Files {
    serving: Pair,
    ca: String,
    kubelet_client: Pair,
    front_proxy: api::config::FrontProxy,
    admin: Pair,
    store: Pair,
    store_ca: String,
}

/// The parts of a running server that get new certificates. The node agent reads them by itself.
#[derive(Clone)]
pub(super) struct Running {
    pub(super) api: Handle,
    /// `None` if the state is in etcd.
    pub(super) members: Option<Members>,
}

impl Files {
    fn read(pki: &Pki, server: &str) -> Result<Self> {
        Ok(Self {
            serving: pki.pair(&format!("{server}.apiserver"))?,
            ca: pki.ca_certificate()?,
            kubelet_client: pki.pair("kubelet-client")?,
            front_proxy: pki.front_proxy()?,
            admin: pki.pair("admin")?,
            store: pki.pair(&format!("{server}.store"))?,
            store_ca: crate::files::read(&pki.certificate_file("store-ca"))?,
        })
    }
}

impl Certificates {
    /// Creates or renews this server's keys if needed.
    pub(super) fn open(config: &Config, pki: &Pki) -> Result<Self> {
        let mut names = config.tls_sans.clone();
        names.extend([config.bind_address, config.advertise_address].map(|address| address.to_string()));
        names.extend(config.virtual_address.map(|address| address.to_string()));
        names.push(config.service_cidr.first_address().to_string());
        names.push(config.node.name.clone());
        for warning in pki.missing_key_warnings() {
            tracing::warn!("{warning}");
        }
        renew(config, pki, &names)?;
        let used = Files::read(pki, &config.name)?;
        let root_ca = watch::Sender::new(used.ca.clone());
        Ok(Self { config: config.clone(), pki: pki.clone(), names, used, is_partly_replaced: false, root_ca })
    }

    /// The certificate and keys for the API server to start with.
    pub(super) fn material(&self) -> TlsMaterial {
        material(&self.used.serving, &self.used.ca)
    }

    /// The certificates of the cluster CA, now and after each change.
    pub(super) fn root_ca(&self) -> watch::Receiver<String> {
        self.root_ca.subscribe()
    }

    /// Renews certificates, and uses the content of the files. Returns true if that has changed.
    ///
    /// New CAs apply even if another file causes an error, so that a removed CA does not stay trusted.
    pub(super) fn refresh(&mut self, exchange: Option<&Exchange>, running: &Running) -> Result<bool> {
        let refreshed = self.refresh_all(exchange, running);
        let authorities = self.refresh_authorities(running);
        let front_proxy = self.refresh_front_proxy(&running.api);
        refreshed.and_then(|is_changed| authorities.and(front_proxy).map(|()| is_changed))
    }

    fn refresh_all(&mut self, exchange: Option<&Exchange>, running: &Running) -> Result<bool> {
        if let Some(exchange) = exchange {
            self.pki.apply(exchange)?;
        }
        renew(&self.config, &self.pki, &self.names)?;
        let found = Files::read(&self.pki, &self.config.name)?;
        if found == self.used && !self.is_partly_replaced {
            return Ok(false);
        }
        self.is_partly_replaced = true;
        running.api.replace_front_proxy(found.front_proxy.clone())?;
        self.replace_in_api(&running.api, &found, &found.ca)?;
        running.members.iter().for_each(Members::use_replaced_certificates);
        super::write_kubeconfig(&self.config, &self.pki, &running.api)?;
        (self.used, self.is_partly_replaced) = (found, false);
        Ok(true)
    }

    /// Uses the present CAs with the last valid certificates.
    fn refresh_authorities(&mut self, running: &Running) -> Result<()> {
        let store_ca = crate::files::read(&self.pki.certificate_file("store-ca"));
        if let Some(store_ca) = store_ca.ok().filter(|found| *found != self.used.store_ca) {
            running.members.iter().for_each(Members::use_replaced_certificates);
            self.used.store_ca = store_ca;
        }
        let ca = self.pki.ca_certificate()?;
        if ca != *self.root_ca.borrow() {
            self.replace_in_api(&running.api, &self.used, &ca)?;
        }
        Ok(())
    }

    fn refresh_front_proxy(&mut self, api: &Handle) -> Result<()> {
        let found = self.pki.front_proxy()?;
        if found != self.used.front_proxy {
            api.replace_front_proxy(found.clone())?;
            self.used.front_proxy = found;
        }
        Ok(())
    }

    fn replace_in_api(&self, api: &Handle, files: &Files, ca: &str) -> Result<()> {
        api.replace_certificates(
            &material(&files.serving, ca),
            ca.as_bytes(),
            &kubelet_client(&files.kubelet_client, ca),
        )?;
        if *self.root_ca.borrow() != ca {
            self.root_ca.send_replace(ca.to_owned());
        }
        Ok(())
    }

    /// Refreshes until the shutdown. If the files are invalid, logs a warning and keeps the certificates in use.
    pub(super) fn keep(self, running: Running, authorities: Option<Authorities>, supervisor: &Supervisor) {
        let token = supervisor.token().clone();
        let mut expiry = Expiry::new(&running.api, &self.config.node.name, supervisor);
        let (mut certificates, mut refreshed_at) = (self, Instant::now());
        supervisor.spawn(KEEPER, async move {
            while token.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
                let state = match &authorities {
                    Some(authorities) => authorities.read(true).await,
                    None => Ok(None),
                };
                let state = state.unwrap_or_else(|error| {
                    expiry.warn(&format!("failed to read the state of the certificate authorities: {error:#}"));
                    None
                });
                if state.is_none() && refreshed_at.elapsed() < REFRESH_INTERVAL {
                    continue;
                }
                refreshed_at = Instant::now();
                let (exchange, parts) = (state.as_ref().map(|state| state.exchange.clone()), running.clone());
                let refresh = move || {
                    let refreshed = certificates.refresh(exchange.as_ref(), &parts);
                    let listed = certificates.pki.certificates();
                    (certificates, refreshed, listed)
                };
                let (refreshed, listed);
                (certificates, refreshed, listed) = tokio::task::spawn_blocking(refresh).await?;
                let outcome = match (refreshed, state) {
                    (Err(error), _) => Err(error),
                    (Ok(is_changed), state) => {
                        if is_changed {
                            tracing::info!("new connections use the replaced certificates");
                        }
                        match authorities.as_ref().zip(state) {
                            Some((authorities, state)) => complete_phase(&running.api, authorities, state).await,
                            None => Ok(()),
                        }
                    }
                };
                if let Err(error) = outcome.and_then(|()| expiry.check(&listed?)) {
                    expiry.warn(&format!("failed to renew certificates: {error:#}"));
                }
            }
            Ok::<(), tokio::task::JoinError>(())
        });
    }
}

/// Renews certificates while the server waits for a quorum. After a correction of the clock, its peers may reject the old ones.
/// The store reads the certificate files for each connection.
pub(super) async fn renew_during_start(pki: &Pki) -> Infallible {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let pki = pki.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || pki.renew_due()).await {
            tracing::warn!("failed to renew certificates: {error:#}");
        }
    }
}

/// Signs the certificates that are due, missing, or lack a name of this server.
fn renew(config: &Config, pki: &Pki, names: &[String]) -> Result<()> {
    pki.renew_due()?;
    pki.ensure_member(&config.name, names, &config.peer_urls())
}

/// Confirms a phase. In the last phase, first removes the old CA from the ConfigMap of extension API servers. The periodic sync is not
/// enough: after a restart, it cannot distinguish the old CA from that of another server.
async fn complete_phase(api: &Handle, authorities: &Authorities, state: State) -> Result<()> {
    if state.exchange.phase == Phase::Remove {
        let withdrawn = api.withdraw_other_client_cas().await;
        withdrawn.map_err(|status| anyhow!("failed to remove the old CA for extension API servers: {status}"))?;
    }
    authorities.confirm(state).await
}

/// The chain ends with the CA, because a new agent has only its hash. Agents follow a rotation by this chain: they add its last
/// certificate to their CAs, and remove those that it lacks.
fn material(serving: &Pair, ca: &str) -> TlsMaterial {
    TlsMaterial {
        cert_chain_pem: format!("{}\n{ca}", serving.certificate).into_bytes(),
        key_pem: serving.key.clone().into_bytes(),
    }
}

/// The client certificate for requests to kubelets.
pub(super) fn kubelet_client(pair: &Pair, ca: &str) -> KubeletClient {
    KubeletClient {
        cert_pem: pair.certificate.clone().into_bytes(),
        key_pem: pair.key.clone().into_bytes(),
        ca_pem: ca.to_owned().into_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::{config, shown_certificate};
    use crate::server::{ControlPlane, Stages, start_control_plane};

    // proves: SE-01
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replaced_certificate_is_shown_to_new_connections_and_a_broken_one_is_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(&folder.path().join("data"));
        let stages = Stages::default();
        let ControlPlane { pki, member, api, .. } =
            start_control_plane(&config, &stages).await.expect("a control plane");
        let mut certificates = Certificates::open(&config, &pki).expect("the server's keys");
        let running = Running { api: api.clone(), members: Some(member.members()) };
        let before = shown_certificate(&api, &pki).await;
        assert!(!certificates.refresh(None, &running).expect("good files"));

        // A missing certificate is created again.
        std::fs::remove_file(pki.certificate_file("default.apiserver")).expect("removed");
        assert!(certificates.refresh(None, &running).expect("good files"));
        let after = shown_certificate(&api, &pki).await;
        assert_ne!(before, after);

        std::fs::write(pki.key_file("default.apiserver"), "no key").expect("written");
        certificates.refresh(None, &running).expect_err("nothing to show");
        assert_eq!(shown_certificate(&api, &pki).await, after);
        stages.shut_down(&api, &member).await.expect("a clean stop");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_renewal_keeps_the_owner_and_mode_of_the_kubeconfig() {
        use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(&folder.path().join("data"));
        let stages = Stages::default();
        let ControlPlane { pki, mut certificates, member, api, .. } =
            start_control_plane(&config, &stages).await.expect("a control plane");
        let path = crate::kubeconfig::path(&config.data_dir);
        let access =
            || std::fs::metadata(&path).map(|file| (file.uid(), file.gid(), file.mode() & 0o777)).expect("a file");
        assert_eq!(access().2, 0o600);
        if rustix::process::geteuid().is_root() {
            chown(&path, Some(54_321), Some(54_322)).expect("an owner");
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("a mode");
        let (given, content) = (access(), crate::files::read(&path).expect("a kubeconfig"));

        pki.renew(&["admin".to_owned()], None).expect("renewed");
        let running = Running { api: api.clone(), members: Some(member.members()) };
        assert!(certificates.refresh(None, &running).expect("good files"));
        assert!(content != crate::files::read(&path).expect("a kubeconfig"));
        assert_eq!(access(), given);
        stages.shut_down(&api, &member).await.expect("a clean stop");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_server_starts_with_expired_authorities_and_replaces_them() -> Result<()> {
        use crate::pki::AUTHORITY_LIFETIME;
        let folder = tempfile::tempdir()?;
        let config = config(&folder.path().join("data"));
        crate::files::claim_data_dir(&config.data_dir)?;
        Pki::create(&config.data_dir.join("pki"))?.expire_authorities();
        let stages = Stages::default();
        let ControlPlane { pki, mut certificates, authorities, member, api, .. } =
            start_control_plane(&config, &stages).await?;
        let running = Running { api: api.clone(), members: Some(member.members()) };
        let accepted = || [pki.accepts("store-ca", "default.store"), pki.accepts("ca", "admin")];
        assert_eq!(accepted(), [false, false]);
        let error = authorities.begin(AUTHORITY_LIFETIME).await.expect_err("expired").to_string();
        assert!(error.contains("renew store-ca"), "{error}");

        // The certificate of the member is unchanged, as are those of other servers.
        assert_eq!(pki.renew(&["store-ca".to_owned()], None)?, ["store-ca"]);
        assert_eq!(accepted(), [true, false]);
        authorities.begin(AUTHORITY_LIFETIME).await?;
        for has_admin in [false, true] {
            let state = authorities.read(false).await?.expect("an exchange");
            certificates.refresh(Some(&state.exchange), &running)?;
            authorities.confirm(state).await?;
            assert_eq!(accepted(), [true, has_admin]);
        }
        authorities.finish().await?;
        let error = authorities.begin(AUTHORITY_LIFETIME).await.expect_err("unfinished").to_string();
        assert!(error.contains("still removing"), "{error}");
        stages.shut_down(&api, &member).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_ca_is_replaced_although_another_certificate_is_broken() -> Result<()> {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir()?;
        let config = config(&folder.path().join("data"));
        let stages = Stages::default();
        let ControlPlane { pki, mut certificates, member, api, .. } = start_control_plane(&config, &stages).await?;
        let running = Running { api: api.clone(), members: Some(member.members()) };
        let admin = crate::kubeconfig::read(&crate::kubeconfig::path(&config.data_dir)).await?;
        let (own, other) = (pki.ca_certificate()?, Pki::create(&folder.path().join("other"))?.ca_certificate()?);

        std::fs::write(pki.certificate_file("default.apiserver"), "no certificate")?;
        for (ca, want) in [(other, 401), (own, 200)] {
            std::fs::write(pki.certificate_file("ca"), &ca)?;
            certificates.refresh(None, &running).expect_err("a broken certificate");
            let code = match crate::https::client(admin.clone())?.list_core_api_versions().await {
                Err(kube::Error::Api(status)) => status.code,
                outcome => outcome.map(|_| 200)?,
            };
            assert_eq!(code, want);
            assert_eq!(*certificates.root_ca().borrow(), ca);
        }
        stages.shut_down(&api, &member).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_front_proxy_ca_is_replaced_although_another_certificate_is_broken() -> Result<()> {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir()?;
        let config = config(&folder.path().join("data"));
        let stages = Stages::default();
        let ControlPlane { pki, mut certificates, member, api, .. } = start_control_plane(&config, &stages).await?;
        let running = Running { api: api.clone(), members: Some(member.members()) };
        for broken in ["default.apiserver", "ca"] {
            std::fs::write(pki.certificate_file(broken), "no certificate")?;
            std::fs::remove_file(pki.certificate_file("front-proxy-ca"))?;
            certificates.refresh(None, &running).expect_err("a broken certificate");
            assert!(pki.certificate_file("front-proxy-ca").is_file(), "{broken}");
            assert!(certificates.used.front_proxy == pki.front_proxy()?, "{broken}");
        }
        stages.shut_down(&api, &member).await
    }

    #[test]
    fn the_certificate_of_a_member_has_the_hosts_of_its_peer_urls() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let (mut config, pki) = (config(folder.path()), Pki::create(&folder.path().join("pki"))?);
        let has = |host: &str| {
            let names = crate::pki::Facts::of(&pki.pair("default.store").unwrap().certificate).unwrap().names;
            names.contains(&host.to_owned())
        };
        config.listen_peer_urls = vec!["https://[2001:db8::1]:2380".to_owned()];
        Certificates::open(&config, &pki)?;
        assert!(has("2001:db8::1") && has("localhost"));
        config.initial_cluster =
            crate::config::parse_cluster("default=https://a.example:2380,b=https://b.example:2380")?;
        Certificates::open(&config, &pki)?;
        assert!(has("a.example") && !has("b.example"));
        // After a reset, a joined server publishes the URL on which it now listens.
        (config.has_joined, config.listen_peer_urls) = (true, vec!["https://192.0.2.9:2380".to_owned()]);
        Certificates::open(&config, &pki)?;
        assert!(has("192.0.2.9"));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn certificates_are_renewed_while_a_server_waits_for_a_quorum() {
        let folder = tempfile::tempdir().expect("a folder");
        let pki = Pki::create(folder.path()).expect("keys");
        pki.renew(&["admin".to_owned()], Some(Duration::ZERO)).expect("renewed");
        let expired = pki.pair("admin").expect("a pair").certificate;
        let _ = tokio::time::timeout(REFRESH_INTERVAL * 3 / 2, renew_during_start(&pki)).await;
        assert_ne!(pki.pair("admin").expect("a pair").certificate, expired);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_certificate_can_be_rolled_back_after_an_incomplete_replacement() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let config = config(&folder.path().join("data"));
        let stages = Stages::default();
        let ControlPlane { pki, mut certificates, member, api, .. } = start_control_plane(&config, &stages).await?;
        let running = Running { api: api.clone(), members: Some(member.members()) };
        let (old, before) = (pki.pair("default.apiserver")?, shown_certificate(&api, &pki).await);

        // A folder in its place makes the last step fail.
        let kubeconfig = crate::kubeconfig::path(&config.data_dir);
        std::fs::remove_file(&kubeconfig)?;
        std::fs::create_dir(&kubeconfig)?;
        pki.renew(&["default.apiserver".to_owned()], None)?;
        certificates.refresh(None, &running).expect_err("no kubeconfig");
        assert_ne!(shown_certificate(&api, &pki).await, before);

        std::fs::remove_dir(&kubeconfig)?;
        std::fs::write(pki.certificate_file("default.apiserver"), old.certificate)?;
        std::fs::write(pki.key_file("default.apiserver"), old.key)?;
        certificates.refresh(None, &running)?;
        assert!(shown_certificate(&api, &pki).await == before, "the new certificate is still in use");
        stages.shut_down(&api, &member).await
    }
}
