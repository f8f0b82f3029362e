//! Settings of PodSecurity: the standards of namespaces without labels, and exemptions.

use crate::registry::Cx;
use api_machinery::pod_security::{LABEL_PREFIX, Policy};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    /// By the name of the label without its prefix.
    defaults: BTreeMap<String, String>,
    exemptions: Exemptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Exemptions {
    usernames: Vec<String>,
    runtime_classes: Vec<String>,
    namespaces: Vec<String>,
}

impl Config {
    pub(super) fn read(settings: Value) -> Result<Self, String> {
        let config: Self =
            crate::config::typed(settings, "pod-security.admission.config.k8s.io", "PodSecurityConfiguration")?;
        let is_known = |key: &str| matches!(key.strip_suffix("-version").unwrap_or(key), "enforce" | "audit" | "warn");
        if let Some(key) = config.defaults.keys().find(|key| !is_known(key)) {
            return Err(format!("unknown field `defaults.{key}`"));
        }
        let errors = Policy::of(|_| None, |label| config.default_of(label)).1.aggregate();
        errors.map_or(Ok(config), Err)
    }

    pub(super) fn has_defaults(&self) -> bool {
        !self.defaults.is_empty()
    }

    /// The value for namespaces without this label.
    pub(super) fn default_of(&self, label: &str) -> Option<&str> {
        self.defaults.get(label.strip_prefix(LABEL_PREFIX)?).map(String::as_str)
    }

    /// The reason why a pod is exempt, as the audit log shows it.
    pub(super) fn exemption(&self, cx: &Cx<'_>, pod: &Value) -> Option<&'static str> {
        if self.exempts_namespace(cx.namespace) {
            Some("namespace")
        } else if self.exemptions.usernames.contains(&cx.user.name) {
            Some("user")
        } else {
            self.exempts_runtime(pod).then_some("runtimeClass")
        }
    }

    pub(super) fn exempts_namespace(&self, namespace: &str) -> bool {
        self.exemptions.namespaces.iter().any(|name| name == namespace)
    }

    pub(super) fn exempts_runtime(&self, pod: &Value) -> bool {
        self.exemptions.runtime_classes.iter().any(|name| pod["spec"]["runtimeClassName"] == *name)
    }
}
