//! Levels, versions, and the labels of namespaces that select them.

use crate::field::{Error, ErrorList, Path};
use std::fmt;

/// Prefix of all labels of this module.
pub const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// Strictness, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No restrictions.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Best practices for hardened pods.
    Restricted,
}

impl Level {
    fn parse(text: &str) -> Option<Self> {
        [Self::Privileged, Self::Baseline, Self::Restricted].into_iter().find(|level| level.text() == text)
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// The release of Kubernetes whose checks apply: a minor version of 1.x, or the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Minor(u32),
    Latest,
}

impl Version {
    fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }
        let minor = text.strip_prefix("v1.")?;
        let is_canonical = minor == "0" || !minor.starts_with(['0', '+']);
        minor.parse().ok().filter(|_| is_canonical).map(Self::Minor)
    }

    /// The minor version; for the latest one a number above all others.
    pub(super) fn minor(self) -> u32 {
        match self {
            Self::Minor(minor) => minor,
            Self::Latest => u32::MAX,
        }
    }
}

/// A level in one of its versions. Displays as `restricted:v1.30`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standard {
    pub level: Level,
    pub version: Version,
}

impl Standard {
    /// The standard of a mode that has neither labels nor defaults.
    pub const PRIVILEGED: Self = Self { level: Level::Privileged, version: Version::Latest };
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Version::Latest => write!(f, "{}:latest", self.level.text()),
            Version::Minor(minor) => write!(f, "{}:v1.{minor}", self.level.text()),
        }
    }
}

/// The standards of a namespace for its three modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Pods that violate this one are rejected.
    pub enforce: Standard,
    /// Violations of this one are recorded in the audit log.
    pub audit: Standard,
    /// Violations of this one cause a warning.
    pub warn: Standard,
}

impl Policy {
    /// Reads the policy from the labels of a namespace; `label` returns the value of one, and `default` the configured value for a
    /// missing one. Modes with neither are privileged.
    /// An invalid level to enforce counts as restricted; invalid levels of the other modes count as privileged. The errors are
    /// those of kube-apiserver.
    pub fn of<'a>(
        label: impl Fn(&str) -> Option<&'a str>,
        default: impl Fn(&str) -> Option<&'a str>,
    ) -> (Self, ErrorList) {
        let mut errors = ErrorList::new();
        let mut read = |mode: &str, invalid: Level| {
            let mut standard = Standard::PRIVILEGED;
            let (level_label, version_label) =
                (format!("{LABEL_PREFIX}{mode}"), format!("{LABEL_PREFIX}{mode}-version"));
            let mut reject = |label: &str, value: &str, text: &'static str| {
                errors.push(Error::invalid(&Path::of(&["metadata", "labels"]).key(label), value, text));
            };
            let level = label(&level_label);
            if let Some(text) = level.or_else(|| default(&level_label)) {
                standard.level = Level::parse(text).unwrap_or_else(|| {
                    reject(&level_label, text, "must be one of privileged, baseline, restricted");
                    invalid
                });
            }
            let version = label(&version_label);
            if let Some(text) = version.or_else(|| default(&version_label)) {
                standard.version = Version::parse(text).unwrap_or_else(|| {
                    reject(&version_label, text, "must be \"latest\" or \"v1.x\"");
                    Version::Latest
                });
            }
            (standard, level, version.is_some())
        };
        let (enforce, enforced, _) = read("enforce", Level::Restricted);
        let (audit, ..) = read("audit", Level::Privileged);
        let (mut warn, warned, has_version) = read("warn", Level::Privileged);
        // Without a label for warnings, clients are warned of what a label enforces, for example when they create a Deployment.
        if warned.is_none() && enforced.and_then(Level::parse).is_some_and(|level| level > warn.level) {
            warn.level = enforce.level;
            if !has_version {
                warn.version = enforce.version;
            }
        }
        (Self { enforce, audit, warn }, errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The three standards and the errors for labels such as `enforce=baseline warn-version=v1.2`.
    fn policy(labels: &str) -> String {
        let labels: Vec<(&str, &str)> = labels.split_whitespace().filter_map(|label| label.split_once('=')).collect();
        let label = |name: &str| {
            labels.iter().find(|(label, _)| name == format!("{LABEL_PREFIX}{label}")).map(|(_, value)| *value)
        };
        let (policy, errors) = Policy::of(label, |_| None);
        let errors = errors.aggregate().map(|errors| format!(" {errors}")).unwrap_or_default();
        format!("{} {} {}{errors}", policy.enforce, policy.audit, policy.warn)
    }

    // proves: EX-20
    #[test]
    fn labels_select_a_level_and_a_version_for_each_mode() {
        let (level, version) = ("must be one of privileged, baseline, restricted", "must be \"latest\" or \"v1.x\"");
        let error = |label: &str, value: &str, text: &str| {
            format!("metadata.labels[{LABEL_PREFIX}{label}]: Invalid value: \"{value}\": {text}")
        };
        for (labels, want) in [
            ("", "privileged:latest privileged:latest privileged:latest".to_owned()),
            ("enforce=baseline enforce-version=v1.20", "baseline:v1.20 privileged:latest baseline:v1.20".to_owned()),
            (
                "enforce=restricted warn=baseline audit=restricted audit-version=v1.0",
                "restricted:latest restricted:v1.0 baseline:latest".to_owned(),
            ),
            ("enforce=baseline warn-version=v1.5", "baseline:latest privileged:latest baseline:v1.5".to_owned()),
            (
                "enforce=strict",
                format!("restricted:latest privileged:latest privileged:latest {}", error("enforce", "strict", level)),
            ),
            (
                "warn=x audit-version=v1.01",
                format!(
                    "privileged:latest privileged:latest privileged:latest [{}, {}]",
                    error("audit-version", "v1.01", version),
                    error("warn", "x", level)
                ),
            ),
        ] {
            assert_eq!(policy(labels), want);
        }
    }
}
