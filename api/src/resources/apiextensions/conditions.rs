//! Conditions of a definition, and the approval that definitions in the groups of Kubernetes need.

use crate::resources::value::{list, set};
use api_machinery::gotext::quote;
use api_machinery::time::format_seconds;
use jiff::Timestamp;
use serde_json::{Value, json};

pub(crate) const APPROVAL: &str = "api-approved.kubernetes.io";
const APPROVAL_POLICY: &str = "https://github.com/kubernetes/enhancements/pull/1111";

/// A condition without its time.
pub(crate) struct Condition(Value);

impl Condition {
    pub(crate) fn new(kind: &str, is_true: bool, reason: &str, message: impl Into<String>) -> Self {
        let status = if is_true { "True" } else { "False" };
        Self(json!({"type": kind, "status": status, "reason": reason, "message": message.into()}))
    }

    /// Adds the condition to a status, or replaces that of its type.
    pub(crate) fn set(self, status: &mut Value, now: Timestamp) {
        let (Self(mut new), mut all) = (self, list(status, "conditions").to_vec());
        let old = all.iter_mut().find(|old| old["type"] == new["type"]);
        let since =
            old.as_ref().filter(|old| old["status"] == new["status"]).and_then(|old| old.get("lastTransitionTime"));
        new["lastTransitionTime"] = since.cloned().unwrap_or_else(|| format_seconds(now).into());
        match old {
            Some(old) => *old = new,
            None => all.push(new),
        }
        set(status, "conditions", all);
    }
}

pub(crate) fn is_true(status: &Value, kind: &str) -> bool {
    let found = list(status, "conditions").iter().find(|condition| condition["type"] == kind);
    found.is_some_and(|condition| condition["status"] == "True")
}

/// The meaning of the annotation [`APPROVAL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Approval {
    Missing,
    Invalid,
    Unapproved,
    Approved,
}

impl Approval {
    /// `None` for groups that need no approval.
    pub(crate) fn of(group: &str, annotation: &str) -> Option<Self> {
        let is_within = |domain| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        ["k8s.io", "kubernetes.io"].into_iter().any(is_within).then(|| match annotation.split_once("://") {
            _ if annotation.is_empty() => Self::Missing,
            _ if annotation.starts_with("unapproved") => Self::Unapproved,
            Some((scheme, rest)) if !scheme.is_empty() && !rest.is_empty() => Self::Approved,
            _ => Self::Invalid,
        })
    }

    pub(super) fn message(self, annotation: &str) -> String {
        let form = match self {
            Self::Approved => return format!("approved in {annotation}"),
            Self::Unapproved => return format!("not approved: {}", quote(annotation)),
            Self::Missing => "",
            Self::Invalid => " with either a URL or a reason starting with \"unapproved\"",
        };
        format!("protected groups must have approval annotation \"{APPROVAL}\"{form}, see {APPROVAL_POLICY}")
    }

    pub(crate) fn condition(self, annotation: &str) -> Condition {
        Condition::new(
            "KubernetesAPIApprovalPolicyConformant",
            self == Self::Approved,
            &format!("{self:?}Annotation"),
            self.message(annotation),
        )
    }
}
