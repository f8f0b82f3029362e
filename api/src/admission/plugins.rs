//! The selection of admission plugins, and their settings from an AdmissionConfiguration.

use super::webhook_users::Users;
use super::{event_rate_limit, node_selector, pod_security_config, quota};
use crate::config::{strict_yaml, typed};
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

macro_rules! plugins {
    (on: $($on:ident),*; off: $($off:ident),*) => {
        /// A plugin that can be switched on or off.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Plugin { $($on,)* $($off,)* }

        const ON_BY_DEFAULT: u32 = $(Plugin::$on.bit())|*;
        const NAMES: &[(&str, Plugin)] = &[$((stringify!($on), Plugin::$on),)* $((stringify!($off), Plugin::$off),)*];
    };
}

plugins! {
    on: LimitRanger, ServiceAccount, TaintNodesByCondition, PodSecurity, Priority, DefaultTolerationSeconds,
        DefaultStorageClass, StorageObjectInUseProtection, PersistentVolumeClaimResize, RuntimeClass, DefaultIngressClass,
        PodTopologyLabels, NodeDeclaredFeatureValidator, PodResizeValidator, MutatingAdmissionPolicy,
        MutatingAdmissionWebhook, ValidatingAdmissionPolicy, ValidatingAdmissionWebhook;
    off: LimitPodHardAntiAffinityTopology, AlwaysPullImages, PodNodeSelector, EventRateLimit, ExtendedResourceToleration,
        OwnerReferencesPermissionEnforcement, DenyServiceExternalIPs
}

/// Plugins that invariants of the server depend on. NamespaceLifecycle includes NamespaceExists.
const ALWAYS_ON: [&str; 8] = [
    "NamespaceLifecycle",
    "NamespaceExists",
    "NodeRestriction",
    "CertificateApproval",
    "CertificateSigning",
    "ClusterTrustBundleAttest",
    "CertificateSubjectRestriction",
    "ResourceQuota",
];

impl Plugin {
    const fn bit(self) -> u32 {
        1 << self as u32
    }
}

#[derive(Debug, Default)]
pub struct Plugins {
    enabled: u32,
    disabled: u32,
    pub(super) pod_security: pod_security_config::Config,
    pub(super) node_selectors: node_selector::Config,
    pub(super) event_limits: Vec<event_rate_limit::Limit>,
    pub(super) quota: quota::Config,
    pub(super) mutating_users: Users,
    pub(super) validating_users: Users,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    plugins: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

impl Plugins {
    /// The default plugins with these changes, and the settings in an AdmissionConfiguration.
    ///
    /// # Errors
    /// A message about a name or a setting that is invalid or not supported.
    pub fn new(enable: &[String], disable: &[String], file: Option<&Path>) -> Result<Self, String> {
        if let Some(name) = disable.iter().find(|name| enable.contains(name) || ALWAYS_ON.contains(&name.as_str())) {
            return Err(format!("admission plugin {name:?} cannot be disabled, or is also enabled"));
        }
        let mut plugins = Self { enabled: bits(enable)?, disabled: bits(disable)?, ..Self::default() };
        if let Some(file) = file {
            plugins.configure(file).map_err(|error| format!("{}: {error}", file.display()))?;
        }
        if plugins.has(Plugin::EventRateLimit) && plugins.event_limits.is_empty() {
            return Err("EventRateLimit needs limits in the admission configuration".to_owned());
        }
        Ok(plugins)
    }

    /// True if the plugin needs no flag to be enabled.
    pub fn is_on_by_default(name: &str) -> bool {
        bits(&[name.to_owned()]).is_ok_and(|bits| bits & !ON_BY_DEFAULT == 0)
    }

    pub(crate) fn has(&self, plugin: Plugin) -> bool {
        (ON_BY_DEFAULT | self.enabled) & !self.disabled & plugin.bit() != 0
    }

    fn configure(&mut self, file: &Path) -> Result<(), String> {
        let document = read(file)?;
        let has_former_group = document["apiVersion"] == "apiserver.k8s.io/v1alpha1";
        let group = if has_former_group { "apiserver.k8s.io" } else { "apiserver.config.k8s.io" };
        let config: Config = typed(document, group, "AdmissionConfiguration")?;
        let mut names = HashSet::new();
        for Entry { name, path, configuration } in config.plugins {
            // kube-apiserver silently ignores all but the first.
            if !names.insert(name.clone()) {
                return Err(format!("{name} has more than one entry"));
            }
            let settings = configuration.map_or_else(|| read(&file.with_file_name(path.unwrap_or_default())), Ok);
            settings.and_then(|settings| self.set(&name, settings)).map_err(|error| format!("{name}: {error}"))?;
        }
        Ok(())
    }

    fn set(&mut self, plugin: &str, settings: Value) -> Result<(), String> {
        match plugin {
            "PodSecurity" => self.pod_security = pod_security_config::Config::read(settings)?,
            "PodNodeSelector" => {
                self.node_selectors = serde_json::from_value(settings).map_err(|error| error.to_string())?
            }
            "EventRateLimit" => self.event_limits = event_rate_limit::read(settings)?,
            "ResourceQuota" if settings["kind"] == "Configuration" => {
                self.quota = typed(settings, "resourcequota.admission.k8s.io", "Configuration")?;
            }
            "ResourceQuota" => self.quota = typed(settings, "apiserver.config.k8s.io", "ResourceQuotaConfiguration")?,
            "MutatingAdmissionWebhook" => self.mutating_users = Users::read(settings)?,
            "ValidatingAdmissionWebhook" => self.validating_users = Users::read(settings)?,
            _ => return Err("settings of this plugin are not supported".to_owned()),
        }
        Ok(())
    }
}

fn bits(names: &[String]) -> Result<u32, String> {
    names.iter().filter(|name| !ALWAYS_ON.contains(&name.as_str())).try_fold(0, |bits, name| {
        let found = NAMES.iter().find(|(known, _)| known == name);
        found
            .map(|(_, plugin)| bits | plugin.bit())
            .ok_or_else(|| format!("admission plugin {name:?} is not supported"))
    })
}

pub(super) fn read(file: &Path) -> Result<Value, String> {
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    strict_yaml(&bytes)
}
