//! The keys that encrypt objects in the store: created on request, and read again when their file changes.

use crate::backup::SETTINGS_FILE;
use crate::config::Config;
use crate::files;
use crate::pki::Pki;
use anyhow::{Context, Result, anyhow, ensure};
use api_storage::{Encryption, EncryptionConfig};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::{OnError, Supervisor, TaskKind};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb::RangeRequest;
use store_types::{KeyRange, KeyValue};

/// Beginning of a comment in `settings.toml` with the key file of the last start. The setting itself is no reliable record, because an
/// operator who uses that file with `--config` can delete it.
pub(super) const NAMED_FILE_NOTE: &str = "# The last start had --encryption-provider-config ";
const RELOADER: TaskKind = TaskKind { name: "encryption keys", on_error: OnError::Log };
/// Interval at which the file is read, as in kube-apiserver.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Keys of all Secrets in the store.
const SECRETS: &[u8] = b"/registry/secrets/";
/// Beginning of all encrypted values, as in kube-apiserver.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Secrets that are read at once. Each can have more than 1 MiB.
const PAGE_SECRETS: i64 = 32;
const STORE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The file with the keys, and the keys in use.
pub(crate) struct Keys {
    encryption: Arc<Encryption>,
    /// `None` if nothing is encrypted.
    file: Option<PathBuf>,
    /// The file that the next start uses without a flag, if it exists then.
    own_file: PathBuf,
    is_reloaded: bool,
    /// Content of the file when it was read last.
    content: Mutex<Option<String>>,
}

impl Keys {
    /// Reads the keys. Creates a key for Secrets if the configuration asks for that and there is none. Waits for the store.
    /// `members` counts the servers of the cluster.
    ///
    /// # Errors
    /// The file cannot be read, or there is none although the store has encrypted Secrets: new ones would not be encrypted.
    pub(super) async fn open(
        config: &Config,
        pki: &Pki,
        members: impl FnOnce() -> usize,
        store: &dyn Store,
    ) -> Result<Self> {
        let settings = &config.encryption;
        let file = match &settings.file {
            Some(file) => Some(file.clone()),
            None => own_file(settings.is_wanted, pki, members, store).await?,
        };
        let keys = Self {
            encryption: Arc::default(),
            // Administrators change the server's own file only to replace keys.
            is_reloaded: settings.is_reloaded || settings.file.is_none(),
            file,
            own_file: pki.encryption_file(),
            content: Mutex::default(),
        };
        keys.read()?;
        if settings.file.is_none() && keys.has_file() {
            check_dropped_flag(&config.data_dir, &keys.own_file, store).await?;
        }
        Ok(keys)
    }

    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// The content of the file at the start. `None` if the server reloads it, or has none.
    pub(super) fn fixed_content(&self) -> Option<String> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner).clone().filter(|_| !self.is_reloaded)
    }

    pub(super) fn encryption(&self) -> Arc<Encryption> {
        Arc::clone(&self.encryption)
    }

    /// Uses the content of the file if it has changed. Returns true in that case.
    ///
    /// # Errors
    /// The file is invalid; the old keys stay in use.
    fn refresh(&self) -> Result<bool> {
        if self.is_reloaded { self.read() } else { Ok(false) }
    }

    /// As [`Self::refresh`], but also fails if the file has a change that only a restart would load.
    pub(crate) fn require_current(&self) -> Result<()> {
        let is_new = self.file.is_none() && self.own_file.exists();
        ensure!(!is_new, "{} is new, and is not in use yet: restart all servers first", self.own_file.display());
        let Some(file) = self.file.as_ref().filter(|_| !self.is_reloaded) else { return self.refresh().map(drop) };
        let found = files::read_private(file)?;
        let is_loaded = self.content.lock().unwrap_or_else(PoisonError::into_inner).as_ref() == Some(&found);
        ensure!(is_loaded, "{} has changed, but the old keys are in use: restart all servers first", file.display());
        Ok(())
    }

    fn read(&self) -> Result<bool> {
        let Some(file) = &self.file else { return Ok(false) };
        let found = files::read_private(file)?;
        let mut content = self.content.lock().unwrap_or_else(PoisonError::into_inner);
        if content.as_ref() == Some(&found) {
            return Ok(false);
        }
        let config = EncryptionConfig::parse(found.as_bytes()).with_context(|| file.display().to_string())?;
        // An operator may have just written the file. The store must not have objects whose key a power loss can remove.
        files::sync(file)?;
        self.encryption.replace(config);
        *content = Some(found);
        Ok(true)
    }

    /// Refreshes until the shutdown.
    pub(super) fn keep(self: &Arc<Self>, supervisor: &Supervisor) {
        if self.file.is_none() || !self.is_reloaded {
            return;
        }
        let (keys, token) = (Arc::clone(self), supervisor.token().clone());
        supervisor.spawn(RELOADER, async move {
            while token.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
                match keys.refresh() {
                    Ok(false) => {}
                    Ok(true) => tracing::info!("replaced the keys that encrypt objects in the store"),
                    Err(error) => {
                        tracing::warn!("failed to read the keys that encrypt objects in the store: {error:#}")
                    }
                }
            }
            Ok::<(), Infallible>(())
        });
    }
}

/// Rejects `--secrets-encryption` without keys before a new cluster of several servers forms. [`Keys::open`] needs a quorum for
/// this error, which the last server does not get after the others have exited.
pub(super) fn check_new_cluster(config: &Config, pki: &Pki) -> Result<()> {
    // Later, `--initial-cluster` can name servers that were removed.
    let is_new = !config.has_joined && !config.data_dir.join("store/identity.json").exists();
    let has_others = config.initial_cluster.iter().any(|(name, _)| *name != config.name);
    if config.encryption.is_wanted && is_new && has_others {
        let own = pki.encryption_file();
        ensure!(own.exists(), needs_shared_file(&own));
    }
    Ok(())
}

fn needs_shared_file(own: &Path) -> anyhow::Error {
    anyhow!(
        "--secrets-encryption: the other servers could not read Secrets that this one encrypts. Write the same {} for all \
         servers first, as deploy/ENCRYPTION.md shows",
        own.display()
    )
}

/// The server's own file with keys. `None` if there is none and `is_wanted` is false.
async fn own_file(
    is_wanted: bool,
    pki: &Pki,
    members: impl FnOnce() -> usize,
    store: &dyn Store,
) -> Result<Option<PathBuf>> {
    let own = pki.encryption_file();
    if own.try_exists().with_context(|| format!("cannot read {}", own.display()))? {
        return Ok(Some(own));
    }
    ensure!(
        !has_secret(store, is_encrypted).await?,
        "the store has encrypted Secrets, but there is no file with their keys: copy {} from another server or a backup, or name \
         the file with --encryption-provider-config",
        own.display()
    );
    if !is_wanted {
        return Ok(None);
    }
    // Counted after the store has responded: at its first start, a member knows no others until it has their log.
    ensure!(members() <= 1, needs_shared_file(&own));
    files::write_private(&own, generate().as_bytes())?;
    tracing::info!("new Secrets are encrypted from now on; `raftsman reencrypt` encrypts the existing ones");
    Ok(Some(own))
}

/// Fails if the last start had `--encryption-provider-config`, and the server's own file cannot decrypt all Secrets. That file can be
/// left from a restore. The server would encrypt with a retired key, and its backups would lack the current one.
async fn check_dropped_flag(data_dir: &Path, own: &Path, store: &dyn Store) -> Result<()> {
    let last = files::read(&data_dir.join(SETTINGS_FILE)).unwrap_or_default();
    let Some(named) = last.lines().find_map(|line| line.strip_prefix(NAMED_FILE_NOTE)) else { return Ok(()) };
    let keys = EncryptionConfig::parse(files::read_private(own)?.as_bytes())?;
    ensure!(
        !has_secret(store, |kv| is_unreadable_secret(&keys, kv)).await?,
        "{} lacks the keys of some Secrets: start with --encryption-provider-config {named} again, or copy that file there",
        own.display()
    );
    Ok(())
}

/// True for a Secret that is encrypted, and that these keys cannot decrypt.
pub(crate) fn is_unreadable_secret(keys: &EncryptionConfig, kv: &KeyValue) -> bool {
    kv.key.starts_with(SECRETS) && is_encrypted(kv) && keys.open("", "secrets", &kv.key, &kv.value).is_err()
}

fn is_encrypted(kv: &KeyValue) -> bool {
    kv.value.starts_with(ENCRYPTED)
}

/// Reads Secrets until one matches. Waits until the store responds, as the API server does.
async fn has_secret(store: &dyn Store, matches: impl Fn(&KeyValue) -> bool) -> Result<bool> {
    let (mut key, range_end) = KeyRange::prefix(SECRETS.into()).into_pair();
    loop {
        let request =
            RangeRequest { key: key.clone(), range_end: range_end.clone(), limit: PAGE_SECRETS, ..Default::default() };
        let page = match store.range(request).await {
            Ok(page) => page,
            Err(error) if error.retryable() => {
                tracing::info!(reason = %error, "waiting for the store");
                tokio::time::sleep(STORE_RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error).context("cannot read the Secrets in the store"),
        };
        if page.kvs.iter().any(&matches) {
            return Ok(true);
        }
        match page.kvs.last() {
            // The next key is the smallest one after the last.
            Some(last) if page.more => key = [&last.key[..], &[0]].concat().into(),
            _ => return Ok(false),
        }
    }
}

/// A configuration that encrypts Secrets with a new key. Unencrypted ones stay readable.
fn generate() -> String {
    let secret = STANDARD.encode(rand::random::<[u8; 32]>());
    format!(
        "kind: EncryptionConfiguration\napiVersion: apiserver.config.k8s.io/v1\nresources:\n- resources: [secrets]\n  \
         providers:\n  - secretbox:\n      keys:\n      - name: key1\n        secret: {secret}\n  - identity: {{}}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::attached;
    use crate::config::Settings;
    use crate::server::tests::config;
    use crate::server::{ControlPlane, Stages, clients, start_control_plane};
    use api::auth::UserInfo;
    use k8s_openapi::api::core::v1::{Secret, Service};
    use kube::Api;
    use kube::api::{ObjectMeta, PostParams};
    use store_client::MemoryStore;
    use store_types::etcdserverpb::PutRequest;

    async fn open(data_dir: &Path, settings: &str, members: usize) -> Result<Keys> {
        open_with(&MemoryStore::new(), data_dir, settings, members).await
    }

    async fn open_with(store: &MemoryStore, data_dir: &Path, settings: &str, members: usize) -> Result<Keys> {
        let settings = format!("data-dir = {data_dir:?}\n{settings}");
        let config = toml::from_str::<Settings>(&settings).unwrap().resolve().unwrap();
        Keys::open(&config, &Pki::create(&data_dir.join("pki")).unwrap(), || members, store).await
    }

    // proves: SE-16
    #[tokio::test]
    async fn a_server_without_the_keys_of_encrypted_secrets_does_not_start() {
        let (folder, store) = (tempfile::tempdir().unwrap(), MemoryStore::new());
        let put = async |name: &str, value: &'static str| {
            let key = format!("/registry/secrets/default/{name}").into();
            store.put(PutRequest { key, value: value.into(), ..Default::default() }).await.unwrap();
        };
        for number in 0..PAGE_SECRETS {
            put(&format!("a{number}"), "not encrypted").await;
        }
        assert!(open_with(&store, folder.path(), "", 1).await.unwrap().file.is_none());
        put("b", "k8s:enc:secretbox:v1:key1:x").await;
        let own = folder.path().join("pki/encryption.yaml");
        for settings in ["", "secrets-encryption = true"] {
            let error = open_with(&store, folder.path(), settings, 1).await.err().unwrap().to_string();
            assert!(error.starts_with("the store has encrypted Secrets") && !own.exists(), "{error}");
        }
        let other = folder.path().join("keys.yaml");
        files::write_private(&other, generate().as_bytes()).unwrap();
        let settings = format!("encryption-provider-config = {other:?}");
        assert_eq!(open_with(&store, folder.path(), &settings, 1).await.unwrap().file, Some(other));
        // A link to itself cannot be followed. That does not mean that there is no file.
        std::os::unix::fs::symlink(&own, &own).unwrap();
        let error = open(folder.path(), "secrets-encryption = true", 1).await.err().unwrap().to_string();
        assert!(error.starts_with("cannot read"), "{error}");
    }

    #[tokio::test]
    async fn a_start_without_the_flag_does_not_fall_back_to_outdated_keys() {
        let (folder, store, current) = (tempfile::tempdir().unwrap(), MemoryStore::new(), generate());
        let own = Pki::create(&folder.path().join("pki")).unwrap().encryption_file();
        let key = "/registry/secrets/default/a";
        let value =
            EncryptionConfig::parse(current.as_bytes()).unwrap().seal("", "secrets", key.as_bytes(), &"x".into());
        store.put(PutRequest { key: key.into(), value, ..Default::default() }).await.unwrap();
        let mut last = config(folder.path());
        last.encryption.file = Some("/keys.yaml".into());
        crate::server::save_settings(&last, true).unwrap();
        files::write_private(&own, generate().as_bytes()).unwrap();
        let error = open_with(&store, folder.path(), "", 1).await.err().unwrap().to_string();
        assert!(error.contains("start with --encryption-provider-config \"/keys.yaml\" again"), "{error}");
        files::write_private(&own, current.as_bytes()).unwrap();
        open_with(&store, folder.path(), "", 1).await.unwrap();
    }

    #[tokio::test]
    async fn a_file_that_was_created_after_the_start_is_not_current() {
        let folder = tempfile::tempdir().unwrap();
        let keys = open(folder.path(), "", 1).await.unwrap();
        keys.require_current().unwrap();
        files::write_private(&keys.own_file, generate().as_bytes()).unwrap();
        assert!(keys.require_current().unwrap_err().to_string().contains("restart all servers"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn objects_whose_rule_was_removed_are_reported_as_unreadable() {
        let folder = tempfile::tempdir().unwrap();
        let (mut config, stages) = (config(folder.path()), Stages::default());
        config.encryption.is_wanted = true;
        let ControlPlane { pki, member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        let admin = UserInfo::new("admin", [api::auth::user::MASTERS]);
        let secrets: Api<Secret> = Api::namespaced(clients::client(&api, admin, "test"), "default");
        let secret = serde_json::from_str(r#"{"metadata": {"name": "a"}}"#).unwrap();
        secrets.create(&PostParams::default(), &secret).await.unwrap();
        let misspelled = files::read(&pki.encryption_file()).unwrap().replace("[secrets]", "[secret]");
        files::write_private(&pki.encryption_file(), misspelled.as_bytes()).unwrap();
        let data_dir = config.data_dir.clone();
        let done = tokio::task::spawn_blocking(move || crate::reencrypt::request(&data_dir)).await.unwrap().unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        let lines: Vec<String> = done.iter().map(ToString::to_string).collect();
        assert_eq!(lines, ["secrets: 0 encrypted again, 0 unchanged, 1 unreadable"]);
    }

    #[tokio::test]
    async fn keys_that_are_in_use_survive_a_power_loss() {
        if std::env::var_os("RAFTSMAN_E2E_NO_DISKS").is_some() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            std::process::Command::new("sh")
                .args(["-ec", script])
                .current_dir(folder.path())
                .status()
                .unwrap()
                .success()
        };
        let is_mounted =
            shell("truncate -s 4M image; mkfs.ext4 -q -b 1024 image; mkdir disk; mount -o loop image disk");
        assert!(is_mounted, "needs root, mkfs.ext4 and a loop device");
        let (file, written) = (folder.path().join("disk/keys.yaml"), generate());
        std::fs::write(&file, &written).unwrap();
        assert!(shell("chmod 600 disk/keys.yaml"));
        let opened = open(folder.path(), &format!("encryption-provider-config = {file:?}"), 1).await;
        // The copy has only the data that has reached the disk.
        assert!(shell("cp image copy; umount --lazy disk; mount -o loop copy disk"));
        let kept = files::read(&file).ok();
        assert!(shell("umount --lazy disk"));
        assert!(opened.unwrap().has_file());
        assert_eq!(kept, Some(written));
    }

    // proves: SE-16
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn secrets_get_a_new_key_while_the_server_runs() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = config(&folder.path().join("data"));
        config.encryption.is_wanted = true;
        let stages = Stages::default();
        let ControlPlane { pki, member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        let admin = UserInfo::new("admin", [api::auth::user::MASTERS]);
        let secrets: Api<Secret> = Api::namespaced(clients::client(&api, admin, "test"), "default");
        let secret =
            Secret { metadata: ObjectMeta { name: Some("a".into()), ..Default::default() }, ..Default::default() };
        secrets.create(&PostParams::default(), &secret).await.unwrap();
        let counts = || {
            let data_dir = config.data_dir.clone();
            let request = tokio::task::spawn_blocking(move || crate::reencrypt::request(&data_dir).unwrap());
            async { request.await.unwrap().iter().map(ToString::to_string).collect::<Vec<_>>() }
        };
        assert_eq!(counts().await, ["secrets: 0 encrypted again, 1 unchanged, 0 unreadable"]);
        let (old, key) = (files::read(&pki.encryption_file()).unwrap(), "      keys:\n");
        let secret = STANDARD.encode([1; 32]);
        let new = old.replace(key, &format!("{key}      - name: key2\n        secret: {secret}\n"));
        files::write_private(&pki.encryption_file(), new.as_bytes()).unwrap();
        assert_eq!(counts().await, ["secrets: 1 encrypted again, 0 unchanged, 0 unreadable"]);
        let new = new.replace("name: key1", "name: other");
        files::write_private(&pki.encryption_file(), new.as_bytes()).unwrap();
        assert_eq!(counts().await, ["secrets: 0 encrypted again, 1 unchanged, 0 unreadable"]);
        assert!(secrets.get("a").await.is_ok());
        assert!(has_secret(&*member.client(), is_encrypted).await.unwrap());
        stages.shut_down(&api, &member).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn node_ports_get_the_new_key_if_all_resources_are_encrypted() {
        let folder = tempfile::tempdir().unwrap();
        let (config, stages) = (config(folder.path()), Stages::default());
        let file = Pki::create(&folder.path().join("pki")).unwrap().encryption_file();
        let old = generate().replace("[secrets]", "['*.*']");
        files::write_private(&file, old.as_bytes()).unwrap();
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        let admin = UserInfo::new("admin", [api::auth::user::MASTERS]);
        let services: Api<Service> = Api::namespaced(clients::client(&api, admin, "test"), "default");
        let service = serde_json::json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"},
            "spec": {"type": "NodePort", "ports": [{"port": 80}]},
        });
        let service: Service = serde_json::from_value(service).unwrap();
        services.create(&PostParams::default(), &service).await.unwrap();
        let (key, secret) = ("      keys:\n", STANDARD.encode([1; 32]));
        let new = old.replace(key, &format!("{key}      - name: key2\n        secret: {secret}\n"));
        files::write_private(&file, new.as_bytes()).unwrap();
        let data_dir = config.data_dir.clone();
        let done = tokio::task::spawn_blocking(move || crate::reencrypt::request(&data_dir)).await.unwrap().unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        let lines: Vec<String> = done.iter().map(ToString::to_string).collect();
        assert!(lines.iter().any(|line| line.starts_with("nodeports.alloc.raftsman: 1 encrypted again")), "{lines:?}");
    }

    /// Servers that have joined or were restored use the file without `--secrets-encryption`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn backups_need_the_keys_that_a_server_uses_without_the_flag() {
        let folder = tempfile::tempdir().unwrap();
        let (config, stages) = (config(folder.path()), Stages::default());
        let file = Pki::create(&folder.path().join("pki")).unwrap().encryption_file();
        files::write_private(&file, generate().as_bytes()).unwrap();
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        let checked = || attached::check(&attached::collect(folder.path()).unwrap());
        checked().unwrap();
        std::fs::remove_file(&file).unwrap();
        let error = checked().unwrap_err().to_string();
        assert!(error.contains("pki/encryption.yaml"), "{error}");
    }

    #[tokio::test]
    async fn a_key_for_secrets_is_created_once_and_then_used_without_the_flag() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pki/encryption.yaml");
        assert!(open(folder.path(), "", 1).await.unwrap().file.is_none());
        let error = open(folder.path(), "secrets-encryption = true", 2).await.err().unwrap().to_string();
        assert!(error.contains("the other servers") && !file.exists(), "{error}");
        open(folder.path(), "secrets-encryption = true", 1).await.unwrap();
        let created = std::fs::read(&file).unwrap();
        let again = open(folder.path(), "secrets-encryption = true", 2).await.unwrap();
        assert_eq!((again.refresh().unwrap(), std::fs::read(&file).unwrap()), (false, created));
        assert_eq!(open(folder.path(), "", 1).await.unwrap().file, Some(file));
    }

    #[tokio::test]
    async fn the_servers_of_a_new_cluster_do_not_generate_different_keys() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        // No other test takes ports of this address.
        let listeners = ["a", "b"].map(|name| (name, std::net::TcpListener::bind("127.0.0.79:0").unwrap()));
        let peers = listeners.map(|(name, free)| (name.to_owned(), format!("http://{}", free.local_addr().unwrap())));
        let [first, second] = peers.clone().map(|(name, url)| store::Config {
            name: name.clone(),
            listen_peer_urls: vec![url],
            initial_cluster: peers.to_vec(),
            segment_bytes: 1 << 20,
            ..store::Config::single(folder.path().join(name))
        });
        let mut config = config(folder.path());
        config.encryption.is_wanted = true;
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        let first = store::start(first, &supervisor).await.unwrap();
        let client = first.client();
        let opening = Keys::open(&config, &pki, || first.members().peer_urls().len(), &*client);
        // The keys are opened before the cluster has formed.
        let (opened, second) = futures::future::join(opening, store::start(second, &supervisor)).await;
        second.unwrap().shut_down().await;
        first.shut_down().await;
        let error = opened.err().unwrap().to_string();
        assert!(error.contains("the other servers") && !pki.encryption_file().exists(), "{error}");
    }

    #[tokio::test]
    async fn a_server_of_a_new_cluster_reports_missing_keys_without_a_quorum() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = config(folder.path());
        config.encryption.is_wanted = true;
        // Without --listen-peer-urls, the store would fail instead of waiting for the peers.
        config.initial_cluster = ["default", "b"].map(|name| (name.to_owned(), format!("https://{name}:1"))).into();
        let error = start_control_plane(&config, &Stages::default()).await.err().unwrap().to_string();
        assert!(error.starts_with("--secrets-encryption"), "{error}");

        let pki = Pki::of_server(folder.path()).unwrap();
        std::fs::create_dir_all(folder.path().join("store")).unwrap();
        for file in [pki.encryption_file(), folder.path().join("store/identity.json")] {
            std::fs::write(&file, "").unwrap();
            check_new_cluster(&config, &pki).unwrap();
            std::fs::remove_file(file).unwrap();
        }
    }

    // proves: SE-15
    #[tokio::test]
    async fn a_changed_file_is_used_only_on_request_and_if_it_is_valid() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys.yaml");
        files::write_private(&file, generate().as_bytes()).unwrap();
        let settings = format!("encryption-provider-config = {file:?}");
        let fixed = open(folder.path(), &settings, 3).await.unwrap();
        let reloaded = format!("{settings}\nencryption-provider-config-automatic-reload = true");
        let reloaded = open(folder.path(), &reloaded, 3).await.unwrap();
        files::write_private(&file, b"kind: Other").unwrap();
        assert!(reloaded.refresh().is_err());
        files::write_private(&file, generate().as_bytes()).unwrap();
        assert_eq!(
            (fixed.refresh().unwrap(), reloaded.refresh().unwrap(), reloaded.refresh().unwrap()),
            (false, true, false)
        );
    }

    #[tokio::test]
    async fn an_empty_file_does_not_switch_encryption_off() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys.yaml");
        files::write_private(&file, b"").unwrap();
        assert!(open(folder.path(), &format!("encryption-provider-config = {file:?}"), 1).await.is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reencrypt_fails_if_the_server_has_not_loaded_the_changed_keys() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys.yaml");
        files::write_private(&file, generate().as_bytes()).unwrap();
        let mut config = config(&folder.path().join("data"));
        config.encryption.file = Some(file.clone());
        let stages = Stages::default();
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        let reencrypt = || {
            let data_dir = config.data_dir.clone();
            tokio::task::spawn_blocking(move || crate::reencrypt::request(&data_dir))
        };
        reencrypt().await.unwrap().unwrap();
        files::write_private(&file, generate().as_bytes()).unwrap();
        let outcome = reencrypt().await.unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        assert!(outcome.unwrap_err().to_string().contains("restart"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_has_the_keys_in_use_after_their_file_has_changed() {
        let (folder, stages, used) = (tempfile::tempdir().unwrap(), Stages::default(), generate());
        let [file, backup] = ["keys.yaml", "backup"].map(|name| folder.path().join(name));
        files::write_private(&file, used.as_bytes()).unwrap();
        let mut config = config(&folder.path().join("data"));
        config.encryption.file = Some(file.clone());
        config.settings_toml = format!("encryption-provider-config = {file:?}");
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        files::write_private(&file, generate().as_bytes()).unwrap();
        let saved = tokio::task::spawn_blocking(move || crate::backup::save(&config.data_dir, &backup)).await.unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        let keys = saved.unwrap().files().unwrap().into_iter().find(|file| file.name == "pki/encryption.yaml");
        assert_eq!(String::from_utf8(keys.unwrap().content).unwrap(), used);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_has_the_reloaded_keys_after_the_settings_were_lost() {
        let (folder, stages, used) = (tempfile::tempdir().unwrap(), Stages::default(), generate());
        let [file, backup] = ["keys.yaml", "backup"].map(|name| folder.path().join(name));
        files::write_private(&file, used.as_bytes()).unwrap();
        let mut config = config(&folder.path().join("data"));
        (config.encryption.file, config.encryption.is_reloaded) = (Some(file), true);
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.unwrap();
        std::fs::remove_file(config.data_dir.join(crate::backup::SETTINGS_FILE)).unwrap();
        let saved = tokio::task::spawn_blocking(move || crate::backup::save(&config.data_dir, &backup)).await.unwrap();
        stages.shut_down(&api, &member).await.unwrap();
        let keys = saved.unwrap().files().unwrap().into_iter().find(|file| file.name == "pki/encryption.yaml");
        assert_eq!(keys.map(|keys| keys.content), Some(used.into_bytes()));
    }
}
