//! Selects the controllers that run, by the names and rules of kube-controller-manager's flag `--controllers`.

use crate::Context;
use std::collections::BTreeSet;
use std::fmt;

/// Controllers that start together, under their names in kube-controller-manager.
struct Entry(&'static [&'static str], fn(&Context));

const ENTRIES: &[Entry] = &[
    Entry(&["bootstrap-signer-controller", "token-cleaner-controller"], crate::bootstrap_tokens::start),
    Entry(
        &[
            "certificatesigningrequest-approving-controller",
            "certificatesigningrequest-cleaner-controller",
            "certificatesigningrequest-signing-controller",
            "podcertificaterequest-cleaner-controller",
        ],
        crate::certificates::start,
    ),
    Entry(&["clusterrole-aggregation-controller"], crate::clusterrole_aggregation::start),
    Entry(&["cronjob-controller"], crate::cronjob::start),
    Entry(&["daemonset-controller"], crate::daemonset::start),
    Entry(&["deployment-controller"], crate::deployment::start),
    Entry(&["device-taint-eviction-controller"], crate::device_taints::start),
    Entry(&["disruption-controller"], crate::disruption::start),
    Entry(&["endpoints-controller"], crate::endpoints::start),
    Entry(&["endpointslice-controller"], crate::endpointslice::start),
    Entry(&["endpointslice-mirroring-controller"], crate::endpointslice_mirroring::start),
    Entry(&["ephemeral-volume-controller"], crate::ephemeral_volumes::start),
    Entry(&["garbage-collector-controller"], crate::garbage_collector::start),
    Entry(&["horizontal-pod-autoscaler-controller"], crate::autoscaler::start),
    Entry(&["job-controller"], crate::job::start),
    Entry(&["kube-apiserver-serving-clustertrustbundle-publisher-controller"], crate::trust_bundle::start),
    Entry(&["legacy-serviceaccount-token-cleaner-controller", "serviceaccount-token-controller"], crate::tokens::start),
    Entry(&["machine-approver-controller"], crate::machine_approver::start),
    Entry(&["namespace-controller"], crate::namespace::start),
    Entry(&[crate::node_ipam::NAME], crate::node_ipam::start),
    Entry(&["node-lifecycle-controller", "taint-eviction-controller"], crate::node_lifecycle::start),
    Entry(&["persistentvolume-attach-detach-controller"], crate::attach_detach::start),
    Entry(&["persistentvolume-binder-controller"], crate::persistent_volumes::start),
    Entry(&["persistentvolume-protection-controller"], crate::storage_protection::start_volumes),
    Entry(&["persistentvolumeclaim-protection-controller"], crate::storage_protection::start_claims),
    Entry(&["persistentvolume-expander-controller"], crate::volume_expansion::start),
    Entry(&["pod-garbage-collector-controller"], crate::pod_gc::start),
    Entry(&["replicaset-controller", "replicationcontroller-controller"], crate::replicaset::start),
    Entry(&["resourceclaim-controller"], crate::resource_claims::start),
    Entry(&["resourcequota-controller"], crate::resource_quota::start),
    Entry(&["root-ca-certificate-publisher-controller"], crate::root_ca::start),
    Entry(&["service-cidr-controller"], crate::service_cidr::start),
    Entry(&["serviceaccount-controller"], crate::serviceaccount::start),
    Entry(&["statefulset-controller"], crate::statefulset::start),
    Entry(&["storage-version-migrator-controller"], crate::storage_migration::start),
    Entry(&["ttl-after-finished-controller"], crate::ttl_after_finished::start),
    Entry(&["ttl-controller"], crate::ttl::start),
    // The API server writes this status when it loads a policy, also if the name is left out.
    Entry(&["validatingadmissionpolicy-status-controller"], |_| ()),
    Entry(&["volumeattributesclass-protection-controller"], crate::storage_protection::start_classes),
];

/// Stands for all controllers.
const ALL: &str = "*";

/// The controllers that run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection(BTreeSet<&'static str>);

impl Default for Selection {
    fn default() -> Self {
        Self(ENTRIES.iter().flat_map(|entry| entry.0).copied().collect())
    }
}

/// A selection that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SelectionError {
    Unknown(String),
    /// Controllers of which only some were selected.
    OnlyTogether(&'static [&'static str]),
}

impl fmt::Display for SelectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown(name) => {
                let known: Vec<_> = ENTRIES.iter().flat_map(|entry| entry.0).copied().collect();
                write!(f, "{name:?} is not in the list of known controllers: {}", known.join(", "))
            }
            Self::OnlyTogether(names) => write!(f, "select all of these controllers or none: {}", names.join(", ")),
        }
    }
}

impl std::error::Error for SelectionError {}

impl Selection {
    /// Reads names of controllers: `*` for all, `NAME` to run one, `-NAME` to leave one out. A name wins over `*`, and the first
    /// mention of a name over later ones. An empty list selects all.
    ///
    /// # Errors
    /// A name is unknown, or only some of the controllers that start together are selected.
    pub fn parse<'a>(items: impl IntoIterator<Item = &'a str>) -> Result<Self, SelectionError> {
        let items: Vec<&str> = items.into_iter().collect();
        if items.is_empty() {
            return Ok(Self::default());
        }
        let known = Self::default().0;
        let name = |item: &'a str| item.strip_prefix('-').unwrap_or(item);
        if let Some(unknown) = items.iter().find(|item| **item != ALL && !known.contains(name(item))) {
            return Err(SelectionError::Unknown(name(unknown).to_owned()));
        }
        let runs = |controller: &str| match items.iter().find(|item| name(item) == controller) {
            Some(item) => !item.starts_with('-'),
            None => items.contains(&ALL),
        };
        let selected = Self(known.into_iter().filter(|controller| runs(controller)).collect());
        let is_split =
            |entry: &&Entry| entry.0.iter().any(|name| selected.0.contains(name) != selected.0.contains(entry.0[0]));
        match ENTRIES.iter().find(is_split) {
            Some(entry) => Err(SelectionError::OnlyTogether(entry.0)),
            None => Ok(selected),
        }
    }

    pub fn contains(&self, controller: &str) -> bool {
        self.0.contains(controller)
    }

    pub(crate) fn start(&self, context: &Context) {
        for Entry(names, start) in ENTRIES {
            if self.0.contains(names[0]) {
                start(context);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(items: &[&str]) -> Vec<&'static str> {
        Selection::parse(items.iter().copied()).unwrap().0.into_iter().collect()
    }

    // proves: CT-39
    #[test]
    fn names_select_and_leave_out_controllers() {
        let all = selected(&[]);
        assert_eq!(selected(&["*"]), all);
        assert_eq!(selected(&["ttl-controller", "deployment-controller"]), ["deployment-controller", "ttl-controller"]);
        let without = selected(&["*", "-ttl-controller"]);
        assert_eq!(without.len(), all.len() - 1);
        assert!(!without.contains(&"ttl-controller"));
        assert_eq!(selected(&["-ttl-controller"]), Vec::<&str>::new());
        assert_eq!(selected(&["-ttl-controller", "ttl-controller"]), Vec::<&str>::new());
    }

    #[test]
    fn the_controllers_of_policies_and_volume_classes_have_names() {
        let names = ["validatingadmissionpolicy-status-controller", "volumeattributesclass-protection-controller"];
        assert_eq!(selected(&names), names);
    }

    #[test]
    fn unknown_names_and_parts_of_a_group_are_errors() {
        let error = |items: &[&str]| Selection::parse(items.iter().copied()).unwrap_err().to_string();
        assert!(error(&["*", "-tls"]).starts_with("\"tls\" is not in the list of known controllers: bootstrap"));
        assert_eq!(
            error(&["*", "-taint-eviction-controller"]),
            "select all of these controllers or none: node-lifecycle-controller, taint-eviction-controller"
        );
    }
}
