//! Metrics of the admission plugin PodSecurity.

use super::counters;
use crate::version::MINOR;
use api_machinery::pod_security::{Level, Standard, Version};
use prometheus::IntCounterVec;
use std::borrow::Cow;
use std::sync::LazyLock;

static EVALUATIONS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Checks against a Pod Security Standard. In the modes audit and warn, only violations count.";
    family("pod_security_evaluations_total", help, &["decision", "policy_level", "policy_version", "mode"])
});

static EXEMPTIONS: LazyLock<IntCounterVec> =
    LazyLock::new(|| family("pod_security_exemptions_total", "Writes that were exempt from Pod Security.", &[]));

static ERRORS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Writes whose namespace could not be read (fatal) or had invalid Pod Security labels.";
    family("pod_security_errors_total", help, &["fatal"])
});

/// The labels of a checked write.
pub(crate) struct WriteMetrics<'a> {
    operation: &'static str,
    resource: &'static str,
    subresource: &'a str,
}

impl<'a> WriteMetrics<'a> {
    pub(crate) fn new(is_update: bool, is_pod: bool, subresource: Option<&'a str>) -> Self {
        Self {
            operation: if is_update { "update" } else { "create" },
            resource: if is_pod { "pod" } else { "controller" },
            subresource: subresource.unwrap_or_default(),
        }
    }

    pub(crate) fn evaluation(&self, mode: &str, standard: Standard, is_allowed: bool) {
        let (decision, version) = (if is_allowed { "allow" } else { "deny" }, version(standard));
        let labels = [decision, standard.level.text(), &version, mode, self.operation, self.resource, self.subresource];
        EVALUATIONS.with_label_values(&labels).inc();
    }

    pub(crate) fn exemption(&self) {
        EXEMPTIONS.with_label_values(&[self.operation, self.resource, self.subresource]).inc();
    }

    pub(crate) fn error(&self, is_fatal: bool) {
        let fatal = if is_fatal { "true" } else { "false" };
        ERRORS.with_label_values(&[fatal, self.operation, self.resource, self.subresource]).inc();
    }
}

fn family(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    let labels = [labels, &["request_operation", "resource", "subresource"]].concat();
    counters(daemon::metrics::registry(), name, help, &labels)
}

/// The label of a version. Those after the server's own share one label, because a namespace can name any number.
fn version(standard: Standard) -> Cow<'static, str> {
    match (standard.level, standard.version) {
        (Level::Privileged, _) | (_, Version::Latest) => "latest".into(),
        (_, Version::Minor(minor)) if minor <= MINOR => format!("v1.{minor}").into(),
        _ => "future".into(),
    }
}
