//! Reads kube-scheduler's configuration file (`KubeSchedulerConfiguration`), and creates the profiles.

mod args;
mod registry;
mod selection;

pub(crate) use registry::Shared;

use crate::extender::{self, Binder, Extender};
use crate::framework::profile::Weighted;
use crate::framework::{DEFAULT_PROFILE, ExtensionPoint, Profile};
use crate::queue::Backoff;
use api_client::leader::Fence;
use api_machinery::codec::{self, Format};
use args::{Args, PluginConfig};
use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use selection::Selection;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// Settings of kube-scheduler's own process. They are accepted, so that existing files can be used.
const IGNORED: [&str; 6] = [
    "clientConnection",
    "delayCacheUntilActive",
    "enableContentionProfiling",
    "enableProfiling",
    "leaderElection",
    "parallelism",
];

/// Validated settings of the scheduler: profiles, retry delays and extenders.
#[derive(Clone)]
pub struct Config {
    profiles: Vec<ProfileConfig>,
    pub(crate) backoff: Backoff,
    pub(crate) extenders: Vec<Arc<Extender>>,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid {KIND}: {0}")]
pub struct ConfigError(String);

#[derive(Clone)]
struct ProfileConfig {
    name: &'static str,
    nodes_to_score_percent: usize,
    plugins: selection::Enabled,
    args: Args,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    percentage_of_nodes_to_score: u32,
    pod_initial_backoff_seconds: Option<u32>,
    pod_max_backoff_seconds: Option<u32>,
    profiles: Vec<FileProfile>,
    extenders: Vec<extender::Settings>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct FileProfile {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<u32>,
    plugins: Selection,
    plugin_config: Vec<PluginConfig>,
}

/// Creates the HTTP client of an extender. The program provides it, with its limits for the certificates of servers.
pub type Connect = fn(kube::Config) -> kube::Result<Client>;

impl Default for Config {
    fn default() -> Self {
        let profile = FileProfile::default().check(&File::default()).expect("the default profile is valid");
        Self { profiles: vec![profile], backoff: Backoff::default(), extenders: Vec::new() }
    }
}

impl Config {
    /// Reads YAML or JSON, and the certificates that it names. Call it once per process: the names of profiles are never freed.
    ///
    /// # Errors
    /// The text has an unknown field or an invalid value.
    pub fn parse(text: &str, connect: Connect) -> BoxFuture<'_, Result<Self, ConfigError>> {
        Self::read(text, connect).map(|config| config.map_err(ConfigError)).boxed()
    }

    pub(crate) fn profiles(&self, shared: &Shared, fence: &Fence) -> Vec<Profile> {
        let profile = |config: &ProfileConfig| {
            let plugins = registry::PLUGINS.iter().map(|entry| (entry.name, (entry.create)(&config.args, shared)));
            let plugins: BTreeMap<_, _> = plugins.collect();
            let mut profile = Profile::new(config.name, |point| {
                let binders = self.extenders.iter().filter(|_| point == ExtensionPoint::Bind);
                let binders = binders.map(|extender| Binder { extender: Arc::clone(extender), fence: fence.clone() });
                let binders = binders.map(|binder| Weighted { plugin: Arc::new(binder), weight: 0 });
                let enabled = config.plugins[&point].iter();
                binders
                    .chain(enabled.map(|&(name, weight)| Weighted { plugin: Arc::clone(&plugins[name]), weight }))
                    .collect()
            });
            profile.nodes_to_score_percent = config.nodes_to_score_percent;
            profile
        };
        self.profiles.iter().map(profile).collect()
    }

    async fn read(text: &str, connect: Connect) -> Result<Self, String> {
        let document = codec::decode(Format::Yaml, text.as_bytes()).map_err(|error| error.to_string())?;
        let mut file: File =
            decode(serde_json::to_value(document.value).map_err(|error| error.to_string())?, &IGNORED)?;
        require(
            file.api_version == API_VERSION && file.kind == KIND,
            &format!("expected kind {KIND} of {API_VERSION}"),
        )?;
        let seconds = |given: Option<u32>, default| given.map_or(default, |given| Duration::from_secs(given.into()));
        let backoff = Backoff {
            initial: seconds(file.pod_initial_backoff_seconds, Backoff::default().initial),
            max: seconds(file.pod_max_backoff_seconds, Backoff::default().max),
        };
        require(!backoff.initial.is_zero(), "podInitialBackoffSeconds: must be greater than 0")?;
        require(
            backoff.max >= backoff.initial,
            "podMaxBackoffSeconds: must not be less than podInitialBackoffSeconds",
        )?;
        require(
            file.extenders.iter().filter(|one| one.binds()).count() <= 1,
            "extenders: only one can have a bindVerb",
        )?;
        if file.profiles.is_empty() {
            file.profiles.push(FileProfile::default());
        }
        let mut config = Self { profiles: Vec::new(), backoff, extenders: Vec::new() };
        for (index, profile) in file.profiles.iter().enumerate() {
            let profile = profile.check(&file).map_err(|error| format!("profiles[{index}].{error}"))?;
            let is_unique = config.profiles.iter().all(|other| other.name != profile.name);
            require(is_unique, &format!("profiles[{index}].schedulerName: Duplicate value: {:?}", profile.name))?;
            config.profiles.push(profile);
        }
        for (index, settings) in file.extenders.into_iter().enumerate() {
            let extender =
                Extender::new(settings, connect).await.map_err(|error| format!("extenders[{index}]: {error}"))?;
            config.extenders.push(Arc::new(extender));
        }
        Ok(config)
    }
}

impl FileProfile {
    fn check(&self, file: &File) -> Result<ProfileConfig, String> {
        let name = self.scheduler_name.as_deref().or((file.profiles.len() <= 1).then_some(DEFAULT_PROFILE));
        let name = name.filter(|name| !name.is_empty()).ok_or("schedulerName: Required value")?;
        let percent = self.percentage_of_nodes_to_score.unwrap_or(file.percentage_of_nodes_to_score);
        require(percent <= 100, "percentageOfNodesToScore: must be from 0 to 100")?;
        let plugins = self.plugins.resolve().map_err(|error| format!("plugins: {error}"))?;
        let mut args = Args::read(&self.plugin_config)?;
        args.fit.ignored_resources.extend(file.extenders.iter().flat_map(extender::Settings::ignored_resources));
        Ok(ProfileConfig { name: name.to_owned().leak(), nodes_to_score_percent: percent as usize, plugins, args })
    }
}

fn decode<T: serde::de::DeserializeOwned>(mut value: Value, ignored: &[&str]) -> Result<T, String> {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, value| !value.is_null() && !ignored.contains(&name.as_str()));
    }
    serde_json::from_value(value).map_err(|error| error.to_string())
}

fn require(holds: bool, message: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message.to_owned()) }
}
