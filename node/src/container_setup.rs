//! Prepares real containers: volumes, environment, DNS settings, hosts file and privileges.
//!
//! Simulated containers need none of it. Pure functions in the submodules make the decisions; [`ContainerSetup`] fetches
//! their inputs and writes the files.

pub mod env_files;
pub mod environment;
pub mod fields;
pub mod network;
mod pulled;
pub mod registry;
mod request_rates;
pub mod security;
pub mod services;
pub mod sources;
pub mod storage;
pub mod usage;

use crate::api_request::API_MAX;
use crate::csi::Csi;
use crate::files::{self, tree};
use crate::hardware::Hardware;
use crate::logs::{LogFile, folders};
use crate::options::{Options, Real};
use crate::pods::admission::sysctls::with_dots;
use crate::pods::observed::{has_host_network, uid};
use crate::pods::{config, ephemeral};
use crate::slots::Slots;
use crate::static_pods::is_static;
use crate::tasks::blocking;
use crate::{cgroups, memory, volumes};
use environment::Environment;
use fields::Addresses;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::Client;
use node_cri::{ContainerConfig, Image, Mount, Profile, SandboxConfig, SandboxStatus};
use pulled::PulledImages;
use request_rates::RequestRates;
use sources::{FetchError, Fetcher};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::error::Elapsed;

/// Default of `terminationMessagePath`.
const TERMINATION_PATH: &str = "/dev/termination-log";
/// Longest termination message; the beginning of a longer one is dropped (kubelet:
/// `MaxContainerTerminationMessageLength`).
const TERMINATION_BYTES_MAX: u64 = 4096;
const HOSTS_PATH: &str = "/etc/hosts";
/// The pod's hosts file and the folder of its termination messages, both in the pod's folder. Containers can write to
/// both.
const HOSTS_FILE: &str = "etc-hosts";
const TERMINATION_FOLDER: &str = "containers";

/// Prepares the containers of one agent.
pub struct ContainerSetup {
    client: Client,
    /// Fetches ConfigMaps and secrets.
    fetcher: Fetcher,
    options: Arc<Options>,
    settings: Real,
    pub(crate) hardware: Hardware,
    pub(crate) csi: Csi,
    pub(crate) pulled: PulledImages,
    /// Limits concurrent measurements of pods' storage.
    measuring: Arc<Semaphore>,
    /// Limits the threads that parse image pull secrets.
    parsing_secrets: Slots,
    rates: RequestRates,
}

/// Errors that prevent the creation of a container.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The pod refers to something that does not exist. This is the message of `CreateContainerConfigError`.
    #[error("{0}")]
    Config(String),
    #[error("API server: {0}")]
    Api(#[from] kube::Error),
    #[error("the API server does not respond")]
    Timeout(#[from] Elapsed),
    /// The agent's folder cannot be written.
    #[error("{0}")]
    Files(#[from] io::Error),
}

impl From<FetchError> for ConfigError {
    fn from(error: FetchError) -> Self {
        match error {
            FetchError::Api(error) => Self::Api(error),
            error => Self::Config(error.to_string()),
        }
    }
}

impl ContainerSetup {
    pub fn new(client: Client, options: Arc<Options>, settings: Real) -> Self {
        let fetcher = Fetcher::new(client.clone());
        let csi = Csi::new(client.clone(), settings.root.clone(), options.node_name.clone());
        let pulled = PulledImages::new(&settings.root);
        Self {
            hardware: Hardware::new(&client, &settings, &options.node_name),
            client,
            fetcher,
            csi,
            pulled,
            options,
            settings,
            measuring: Arc::new(Semaphore::new(usage::MEASURED_PODS_MAX)),
            parsing_secrets: Slots::new(registry::CONCURRENT_PARSES_MAX),
            rates: RequestRates::default(),
        }
    }

    /// Adds the host name, DNS settings, SELinux label, sysctls and privileges to the configuration of a sandbox.
    ///
    /// # Errors
    /// The host name is too long for the kernel, or the DNS settings of the host cannot be read.
    pub async fn sandbox(&self, pod: &Pod, mut sandbox: SandboxConfig) -> Result<SandboxConfig, String> {
        sandbox.hostname = network::hostname(pod, sandbox.hostname, &self.settings.cluster_domain)?;
        let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let sysctls = context.into_iter().flat_map(|context| context.sysctls.iter().flatten());
        sandbox.run_as_user = context.and_then(|context| context.run_as_user);
        sandbox.run_as_group = context.and_then(|context| context.run_as_group);
        sandbox.selinux = context.and_then(|context| context.se_linux_options.clone()).map(security::selinux);
        sandbox.sysctls = sysctls.map(|one| (with_dots(&one.name), one.value.clone())).collect();
        let host = network::with_reachable_server(network::RESOLVER_FILES, read_resolver_file)?;
        sandbox.dns = network::dns(pod, &self.settings, &host);
        // The runtime allows a privileged container, also an init container, only in a privileged sandbox.
        let spec = pod.spec.iter();
        let mut containers = spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        sandbox.privileged = containers.any(|one| security::is_privileged(one.security_context.as_ref()))
            || ephemeral::all(pod).any(|one| security::is_privileged(one.security_context.as_ref()));
        Ok(sandbox)
    }

    /// Computes the environment variables of a container from the objects and files that it refers to.
    ///
    /// # Errors
    /// A referenced object or file is missing, or the API server does not respond.
    pub async fn environment(
        &self,
        pod: &Pod,
        container: &Container,
        sandbox: &SandboxStatus,
    ) -> Result<Environment, ConfigError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
        let from_files = env_files::read(&self.settings.root, pod, container).await.map_err(ConfigError::Config)?;
        let wanted = environment::references(container);
        self.rates.wait(namespace, sources::requests_for(&wanted)).await;
        let fetched = async {
            let sources = self.fetcher.fetch_for_variables(namespace, &wanted).await?;
            Ok::<_, ConfigError>((sources, self.fetcher.services(namespace, links).await?))
        };
        let (sources, services) = match tokio::time::timeout(API_MAX, fetched).await {
            // A static pod also starts without the API server; it then lacks only the variables of Services.
            Ok(Err(_)) | Err(_) if is_static(pod) => Default::default(),
            fetched => fetched??,
        };
        let inputs = environment::Inputs {
            pod,
            container,
            sources: &sources,
            files: &from_files,
            services: &services,
            addresses: &self.addresses(pod, &sandbox.ips),
            capacity: &self.options.allocatable(),
        };
        environment::environment(&inputs).map_err(ConfigError::Config)
    }

    /// Builds the complete configuration of a container.
    ///
    /// # Errors
    /// The container would run as root although the pod forbids it, or its volumes cannot be mounted.
    pub async fn container(
        &self,
        pod: &Pod,
        container: &Container,
        sandbox: &SandboxStatus,
        image: &Image,
        attempt: u32,
        mut envs: Environment,
    ) -> Result<ContainerConfig, ConfigError> {
        self.hardware.add_variables(pod, container, &mut envs);
        security::verify_non_root(pod, container, image).map_err(ConfigError::Config)?;
        let by_name: HashMap<&str, &str> = envs.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let lookup = |name: &str| by_name.get(name).map(|value| (*value).to_owned());
        let mut config = config::container(pod, container, attempt);
        // The name could lead to another image by now, whose user has not been verified.
        config.image.clone_from(&image.id);
        let words = config.command.iter_mut().chain(&mut config.args);
        environment::expand_command(words, environment::ENVIRONMENT_BYTES_MAX, lookup).map_err(ConfigError::Config)?;
        config.security = security::security(pod, container, &self.settings.root);
        if self.settings.kubelet.seccomp_default && !security::has_seccomp_profile(pod, container) {
            config.security.seccomp = Profile::RuntimeDefault;
        }
        if config.security.run_as_user.is_none() {
            // As the kubelet. Without a user, runtimes reject a group, and containerd up to 1.6.20 adds the groups of root.
            config.security.run_as_user = image.uid.or(image.username.is_empty().then_some(0));
            config.security.run_as_username.clone_from(&image.username);
        }
        config.resources = security::resources(pod, container, self.options.capacity.memory_bytes);
        config.resources.oom_kills_all = self.settings.kubelet.oom_kills_all(cgroups::is_v2());
        memory::limit(&self.options, pod, container, &mut config.resources);
        let mut mounts =
            storage::mounts(&self.settings.root, pod, container, lookup).await.map_err(ConfigError::Config)?;
        self.add_files(pod, container, &self.addresses(pod, &sandbox.ips), attempt, &mut mounts).await?;
        // containerd creates the folder of a container's logs itself, but CRI-O does not.
        let logs = self.settings.logs().path(&folders::name(pod)).join(&container.name);
        blocking(move || fs::create_dir_all(logs)).await?;
        config.mounts = mounts;
        config.devices = storage::devices(&self.settings.root, pod, container).await.map_err(ConfigError::Config)?;
        config.envs = envs;
        self.hardware.configure(pod, container, &mut config).await.map_err(ConfigError::Config)?;
        if self.settings.may_mount {
            let enforced = storage::read_only::enforce(&self.settings.root, pod, &container.name, config.mounts).await;
            config.mounts = enforced.map_err(|error| ConfigError::Config(error.to_string()))?;
        }
        Ok(config)
    }

    /// Creates the folder of a pod's logs, and returns its path.
    pub(crate) async fn create_log_folder(&self, pod: &Pod) -> io::Result<String> {
        let (logs, name) = (self.settings.logs(), folders::name(pod));
        Ok(blocking(move || logs.create(&name)).await?.display().to_string())
    }

    /// Creates the link by which log collectors find the log of a container.
    pub(crate) async fn link_log(&self, pod: &Pod, container: &ContainerConfig, id: &str) -> io::Result<()> {
        let (logs, name, log) = (self.settings.logs(), folders::name(pod), container.log_path.clone());
        let link_name = folders::link_name(pod, &container.name, id);
        blocking(move || logs.link(&name, &log, &link_name)).await
    }

    /// Reads the termination message of a container that has ended.
    pub async fn termination_message(&self, pod_uid: &str, container: &str, attempt: u32) -> Option<String> {
        let folder = volumes::pod_folder(&self.settings.root, pod_uid);
        let file = termination_file(container, attempt);
        let read = tokio::task::spawn_blocking(move || files::read_end(&folder, &file, TERMINATION_BYTES_MAX));
        let bytes = read.await.ok()?.ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned()).filter(|text| !text.is_empty())
    }

    /// Removes the log of a container, its link and rotated files, and its termination message.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub async fn remove_container(&self, pod: &Pod, container: &str, attempt: u32) -> io::Result<()> {
        let (logs, name, log) = (self.settings.logs(), folders::name(pod), config::log_path(container, attempt));
        let message = volumes::pod_folder(&self.settings.root, uid(pod)).join(termination_file(container, attempt));
        let removed = tokio::task::spawn_blocking(move || {
            logs.remove_log(&name, &log)?;
            tree::remove(&message)
        });
        removed.await.map_err(io::Error::other)?
    }

    /// Reads the end of a container's log, which can serve as its termination message.
    pub async fn termination_message_from_log(&self, log_path: &str) -> io::Result<String> {
        LogFile::new(&self.settings.logs(), log_path).termination_message().await
    }

    pub(crate) fn fetcher(&self) -> &Fetcher {
        &self.fetcher
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn settings(&self) -> &Real {
        &self.settings
    }

    /// The addresses for fields such as `status.podIP`.
    pub(crate) fn addresses(&self, pod: &Pod, pod_ips: &[String]) -> Addresses {
        let host = self.options.node_ips();
        Addresses { pod_ips: if has_host_network(pod) { host.clone() } else { pod_ips.to_vec() }, host_ips: host }
    }

    /// Creates the hosts file and an empty termination message, and adds their mounts.
    async fn add_files(
        &self,
        pod: &Pod,
        container: &Container,
        addresses: &Addresses,
        attempt: u32,
        mounts: &mut Vec<Mount>,
    ) -> Result<(), io::Error> {
        let folder = volumes::pod_folder(&self.settings.root, uid(pod));
        let mut wanted = Vec::new();
        if !mounts.iter().any(|mount| mount.container_path == HOSTS_PATH) {
            // Only pods in the host's network use this text, so an error must not keep the others from starting.
            let host = read_resolver_file(HOSTS_PATH).unwrap_or_default();
            let hostname = config::sandbox(pod, 0, String::new()).hostname;
            let hosts = network::hosts(pod, &hostname, &addresses.pod_ips, &self.settings, &host);
            wanted.push((HOSTS_PATH.to_owned(), folder.join(HOSTS_FILE), hosts, 0o644));
        }
        let path = storage::absolute(container.termination_message_path.as_deref().unwrap_or(TERMINATION_PATH));
        // The container must be able to write this file, whatever user it runs as.
        wanted.push((path, folder.join(termination_file(&container.name, attempt)), String::new(), 0o666));
        for (path, file, text, mode) in wanted {
            mounts.push(file_mount(&path, &file));
            let write = move || {
                file.parent().map_or(Ok(()), fs::create_dir_all)?;
                files::overwrite(&file, text.as_bytes(), mode)
            };
            blocking(write).await?;
        }
        Ok(())
    }
}

/// The file of a container's termination message, in the pod's folder.
fn termination_file(container: &str, attempt: u32) -> PathBuf {
    Path::new(TERMINATION_FOLDER).join(container).join(attempt.to_string())
}

fn file_mount(path: &str, file: &Path) -> Mount {
    Mount { container_path: path.to_owned(), host_path: file.to_string_lossy().into_owned(), ..Mount::default() }
}

/// Reads `/etc/hosts` or one of [`network::RESOLVER_FILES`]. A missing file counts as empty. Other errors are returned, because a pod
/// would keep incomplete DNS settings until it ends.
fn read_resolver_file(path: &str) -> Result<String, String> {
    match fs::read(path) {
        // Comments can have another encoding.
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(format!("failed to read {path}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, api::FakeApi};
    use node_cri::Runtime;
    use node_cri::fake::FakeRuntime;
    use serde_json::{Value, json};

    fn setup(root: &Path) -> ContainerSetup {
        let (options, real) = testing::options(root);
        ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real)
    }

    #[tokio::test]
    async fn a_privileged_container_of_any_kind_makes_the_sandbox_privileged() {
        let privileged = json!([{"name": "p", "securityContext": {"privileged": true}}]);
        let plain = json!([{"name": "c"}]);
        for (init, main, wanted) in [(&privileged, &plain, true), (&plain, &privileged, true), (&plain, &plain, false)]
        {
            let pod = json!({"spec": {"initContainers": init, "containers": main}});
            let pod = serde_json::from_value(pod).unwrap();
            let sandbox = setup(Path::new("/r")).sandbox(&pod, SandboxConfig::default()).await.unwrap();
            assert_eq!(sandbox.privileged, wanted, "{init} {main}");
        }
    }

    #[tokio::test]
    async fn a_termination_message_of_any_length_is_cut_to_its_end() {
        let root = tempfile::tempdir().unwrap();
        let setup = setup(root.path());
        let folder = volumes::pod_folder(root.path(), "u").join(TERMINATION_FOLDER).join("c");
        fs::create_dir_all(&folder).unwrap();
        fs::File::create(folder.join("0")).unwrap().set_len(1 << 40).unwrap();
        let message = setup.termination_message("u", "c", 0).await.unwrap();
        assert_eq!(message, "\0".repeat(4096));
        fs::write(folder.join("1"), format!("first{}last", "x".repeat(5000))).unwrap();
        let message = setup.termination_message("u", "c", 1).await.unwrap();
        assert!(message.len() == 4096 && message.starts_with('x') && message.ends_with("last"), "{message}");
        assert_eq!(setup.termination_message("u", "c", 2).await, None);
    }

    /// The configuration of a container in a pod with the UID `u`.
    async fn configure(
        root: &Path,
        container: Value,
        image: &Image,
        envs: Environment,
    ) -> Result<ContainerConfig, String> {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": {"containers": [container]}})).unwrap();
        let runtime = FakeRuntime::new(Default::default());
        let id = runtime.run_pod_sandbox(&SandboxConfig::default()).await.unwrap();
        let sandbox = runtime.pod_sandbox_status(&id).await.unwrap();
        let container = &pod.spec.as_ref().unwrap().containers[0];
        setup(root).container(&pod, container, &sandbox, image, 0, envs).await.map_err(|error| error.to_string())
    }

    // proves: KL-08
    #[tokio::test]
    async fn variables_are_read_from_a_file_in_an_empty_dir() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new(Default::default()));
        let volume = storage::empty_dir_folder(root.path(), "u", "v");
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("env"), "KEY='1'\n").unwrap();
        let id = runtime.run_pod_sandbox(&SandboxConfig::default()).await.unwrap();
        let sandbox = runtime.pod_sandbox_status(&id).await.unwrap();
        let missing = format!("environment variable key \"NO\" not found in file {:?}", volume.join("env"));
        for (optional, expected) in [(true, "A=1 C=1$(B)"), (false, missing.as_str())] {
            let from =
                |key: &str| json!({"fileKeyRef": {"volumeName": "v", "path": "env", "key": key, "optional": optional}});
            let env = json!([{"name": "A", "valueFrom": from("KEY")}, {"name": "B", "valueFrom": from("NO")},
                {"name": "C", "value": "$(A)$(B)"}]);
            let pod = json!({"metadata": {"uid": "u", "namespace": "a"}, "spec": {"enableServiceLinks": false,
                "containers": [{"name": "c", "env": env}], "volumes": [{"name": "v", "emptyDir": {}}]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let container = &pod.spec.as_ref().unwrap().containers[0];
            let found = match setup(root.path()).environment(&pod, container, &sandbox).await {
                Ok(envs) => Vec::from_iter(envs.iter().map(|(name, value)| format!("{name}={value}"))).join(" "),
                Err(error) => error.to_string(),
            };
            assert_eq!(found, expected);
        }
    }

    #[tokio::test]
    async fn arguments_that_repeat_a_long_variable_are_rejected() {
        let root = tempfile::tempdir().unwrap();
        let container = json!({"name": "c", "args": vec!["$(A)"; 100]});
        let envs = vec![("A".to_owned(), "x".repeat(100_000))];
        let error = configure(root.path(), container, &Image::default(), envs).await.err();
        assert_eq!(error.unwrap(), "the command is longer than 6291456 bytes after its references were replaced");
    }

    #[tokio::test]
    async fn a_lease_on_the_hosts_file_does_not_block_the_agent() {
        let (root, image) = (tempfile::tempdir().unwrap(), Image::default());
        let configure = || configure(root.path(), json!({"name": "c"}), &image, Vec::new());
        let hosts = volumes::pod_folder(root.path(), "u").join(HOSTS_FILE);
        configure().await.unwrap();
        let original = fs::read(&hosts).unwrap();
        fs::write(&hosts, "x".repeat(5000)).unwrap();
        configure().await.unwrap();
        assert_eq!(fs::read(&hosts).unwrap(), original);
        let _lease = testing::Lease::take(&hosts);
        assert!(configure().await.is_err());
    }

    #[tokio::test]
    async fn the_user_of_the_image_is_sent_to_the_runtime() {
        let root = tempfile::tempdir().unwrap();
        for (uid, username, wanted) in [(Some(1000), "", Some(1000)), (None, "app", None), (None, "", Some(0))] {
            let image = Image { uid, username: username.to_owned(), ..Image::default() };
            let sent = configure(root.path(), json!({"name": "c"}), &image, Vec::new()).await.unwrap().security;
            assert_eq!((sent.run_as_user, sent.run_as_username.as_str()), (wanted, username));
        }
    }

    #[tokio::test]
    async fn a_container_is_created_from_the_image_whose_user_was_verified() {
        let root = tempfile::tempdir().unwrap();
        let container = json!({"name": "c", "image": "web", "securityContext": {"runAsNonRoot": true}});
        let image = Image { id: "sha256:1".to_owned(), uid: Some(1000), ..Image::default() };
        assert_eq!(configure(root.path(), container, &image, Vec::new()).await.unwrap().image, "sha256:1");
    }

    #[test]
    fn only_a_missing_resolver_file_counts_as_empty() {
        let folder = tempfile::tempdir().unwrap();
        let read = |name: &str| read_resolver_file(folder.path().join(name).to_str().unwrap());
        fs::write(folder.path().join("latin"), b"# B\xfcro\nnameserver 192.0.2.1\n").unwrap();
        assert!(read("latin").unwrap().ends_with("nameserver 192.0.2.1\n"));
        assert_eq!(read("missing").unwrap(), "");
        assert!(read(".").unwrap_err().starts_with("failed to read "));
    }
}
