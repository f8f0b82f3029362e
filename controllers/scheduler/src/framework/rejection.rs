//! Rejections of nodes and pods, and the message that results from them.

use super::Step;
use crate::plugins::default_preemption::Candidate;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// Rejection of a pod for one node or for all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rejection {
    /// Messages for events, which contain the number of nodes per message. A cycle can reject most nodes, so a single message
    /// needs no allocation.
    pub reasons: SmallVec<Cow<'static, str>, 1>,
    /// True if removing pods from the node cannot help (kube-scheduler: `UnschedulableAndUnresolvable`).
    pub is_final: bool,
    /// True if this result of `Filter` ends the attempt, even if other nodes fit (kube-scheduler: `Error`).
    pub is_error: bool,
}

impl Rejection {
    /// A rejection that the removal of other pods could resolve.
    pub fn resolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reasons: SmallVec::from([reason.into()]), is_final: false, is_error: false }
    }

    /// A rejection that the removal of other pods cannot resolve.
    pub fn unresolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reasons: SmallVec::from([reason.into()]), is_final: true, is_error: false }
    }

    pub fn error(message: String) -> Self {
        Self { is_error: true, ..Self::unresolvable(message) }
    }
}

/// Name of the plugin that rejected, and the rejection.
pub type PluginRejection = (&'static str, Rejection);

/// Result of a cycle that found no node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unschedulable {
    /// Number of nodes in the snapshot.
    pub nodes: usize,
    /// Positions of the nodes on which the removal of other pods could help.
    pub resolvable: Vec<usize>,
    /// Reason for which `PreFilter` rejected the pod; empty if nodes were filtered one by one.
    pub pod_rejection: String,
    /// Number of rejected nodes by reason.
    pub reasons: BTreeMap<String, usize>,
    /// Message of `PostFilter`.
    pub post_filter_message: String,
    /// Names of the plugins that rejected.
    pub plugins: BTreeSet<&'static str>,
}

/// Action of `PostFilter` for a pod that fits on no node.
pub enum Remedy {
    None,
    /// Preemption cannot help, so the pod's nominated node is released.
    ClearNomination,
    /// Preempt on the best of these nodes.
    Preempt(Vec<Candidate>),
    /// Change objects that block the pod.
    Repair(Step<'static>),
}

impl Unschedulable {
    /// Counts the rejection of a number of nodes.
    pub fn count(&mut self, (plugin, rejection): &PluginRejection, nodes: usize) {
        self.plugins.insert(plugin);
        rejection.reasons.iter().for_each(|reason| self.count_reason(reason, nodes));
    }

    pub fn count_reason(&mut self, reason: &str, nodes: usize) {
        if let Some(count) = self.reasons.get_mut(reason) {
            *count += nodes;
        } else if nodes > 0 {
            self.reasons.insert(reason.to_owned(), nodes);
        }
    }

    /// Message of the event and of the condition (kube-scheduler: `FitError`).
    pub fn message(&self) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        let mut message = format!("0/{} nodes are available:", self.nodes);
        if self.pod_rejection.is_empty() {
            let mut parts: Vec<String> =
                self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
            parts.sort();
            message += &format!(" {}.", parts.join(", "));
        } else {
            message += &format!(" {}.", self.pod_rejection);
        }
        if !self.post_filter_message.is_empty() {
            message += &format!(" {}", self.post_filter_message);
        }
        message
    }
}
