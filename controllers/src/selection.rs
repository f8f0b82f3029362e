//! Selects the controllers that run, by the names and rules of kube-controller-manager's flag `--controllers`.

use crate::informers::FullList;
use crate::{Context, Informers};
use daemon::{OnError, TaskKind};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;

const START: TaskKind = TaskKind { name: "start of a controller", on_error: OnError::ShutDown };

/// Controllers that start together, under their names in kube-controller-manager, and the informers that they wait for.
///
/// List every informer that they read, except those of Secrets. The workers that need all Secrets check `is_synced` themselves.
struct Entry(&'static [&'static str], fn(&Context), &'static [ListOf]);

/// Selects one of the informers.
type ListOf = fn(&Informers) -> &dyn FullList;

/// A [`ListOf`] for each named field of [`Informers`].
macro_rules! lists {
    ($($informer:ident),* $(,)?) => {
        &[$(|all| &*all.$informer),*]
    };
}

const ENTRIES: &[Entry] = &[
    Entry(
        &["bootstrap-signer-controller", "token-cleaner-controller"],
        crate::bootstrap_tokens::start,
        lists![cluster_info],
    ),
    Entry(
        &[
            "certificatesigningrequest-approving-controller",
            "certificatesigningrequest-cleaner-controller",
            "certificatesigningrequest-signing-controller",
            "podcertificaterequest-cleaner-controller",
        ],
        crate::certificates::start,
        lists![pod_certificate_requests, signing_requests],
    ),
    Entry(&["clusterrole-aggregation-controller"], crate::clusterrole_aggregation::start, lists![cluster_roles]),
    Entry(&["cronjob-controller"], crate::cronjob::start, lists![cron_jobs, jobs]),
    Entry(&["daemonset-controller"], crate::daemonset::start, lists![daemon_sets, nodes, pods, revisions]),
    Entry(&["deployment-controller"], crate::deployment::start, lists![deployments, pods, replica_sets]),
    Entry(
        &["device-taint-eviction-controller"],
        crate::device_taints::start,
        lists![pods, resource_claims, resource_slices, taint_rules],
    ),
    Entry(
        &["disruption-controller"],
        crate::disruption::start,
        lists![budgets, deployments, pods, replica_sets, replication_controllers, stateful_sets],
    ),
    Entry(&["endpoints-controller"], crate::endpoints::start, lists![endpoints, pods, services]),
    Entry(&["endpointslice-controller"], crate::endpointslice::start, lists![endpoint_slices, nodes, pods, services]),
    Entry(
        &["endpointslice-mirroring-controller"],
        crate::endpointslice_mirroring::start,
        lists![endpoint_slices, endpoints, services],
    ),
    Entry(&["ephemeral-volume-controller"], crate::ephemeral_volumes::start, lists![claims, pods]),
    // It waits for the lists of all kinds itself, with a time limit.
    Entry(&["garbage-collector-controller"], crate::garbage_collector::start, lists![]),
    Entry(&["horizontal-pod-autoscaler-controller"], crate::autoscaler::start, lists![autoscalers, pods]),
    Entry(&["job-controller"], crate::job::start, lists![jobs, pods]),
    Entry(
        &["kube-apiserver-serving-clustertrustbundle-publisher-controller"],
        crate::trust_bundle::start,
        lists![trust_bundles],
    ),
    Entry(
        &["legacy-serviceaccount-token-cleaner-controller", "serviceaccount-token-controller"],
        crate::tokens::start,
        lists![service_accounts],
    ),
    Entry(&["machine-approver-controller"], crate::machine_approver::start, lists![signing_requests]),
    Entry(&["namespace-controller"], crate::namespace::start, lists![namespaces]),
    Entry(&[crate::node_ipam::NAME], crate::node_ipam::start, lists![nodes]),
    Entry(
        &["node-lifecycle-controller", "taint-eviction-controller"],
        crate::node_lifecycle::start,
        lists![node_leases, nodes, pods],
    ),
    Entry(
        &["persistentvolume-attach-detach-controller"],
        crate::attach_detach::start,
        lists![attachments, claims, csi_drivers, nodes, pods, volumes],
    ),
    Entry(
        &["persistentvolume-binder-controller"],
        crate::persistent_volumes::start,
        lists![claims, nodes, pods, storage_classes, volumes],
    ),
    Entry(&["persistentvolume-protection-controller"], crate::storage_protection::start_volumes, lists![volumes]),
    Entry(
        &["persistentvolumeclaim-protection-controller"],
        crate::storage_protection::start_claims,
        lists![claims, pods],
    ),
    Entry(&["persistentvolume-expander-controller"], crate::volume_expansion::start, lists![claims]),
    Entry(&["pod-garbage-collector-controller"], crate::pod_gc::start, lists![nodes, pods]),
    Entry(
        &["replicaset-controller", "replicationcontroller-controller"],
        crate::replicaset::start,
        lists![pods, replica_sets, replication_controllers],
    ),
    Entry(&["resourceclaim-controller"], crate::resource_claims::start, lists![claim_templates, pods, resource_claims]),
    Entry(&["resourcequota-controller"], crate::resource_quota::start, lists![pods, quotas]),
    Entry(
        &["root-ca-certificate-publisher-controller"],
        crate::root_ca::start,
        lists![namespaces, root_ca_config_maps],
    ),
    Entry(&["service-cidr-controller"], crate::service_cidr::start, lists![ip_addresses, service_cidrs]),
    Entry(&["serviceaccount-controller"], crate::serviceaccount::start, lists![namespaces, service_accounts]),
    Entry(&["statefulset-controller"], crate::statefulset::start, lists![claims, pods, revisions, stateful_sets]),
    Entry(&["storage-version-migrator-controller"], crate::storage_migration::start, lists![migrations]),
    Entry(&["ttl-after-finished-controller"], crate::ttl_after_finished::start, lists![jobs]),
    Entry(&["ttl-controller"], crate::ttl::start, lists![nodes]),
    // The API server writes this status when it loads a policy, also if the name is left out.
    Entry(&["validatingadmissionpolicy-status-controller"], |_| (), &[]),
    Entry(
        &["volumeattributesclass-protection-controller"],
        crate::storage_protection::start_classes,
        lists![claims, volume_classes, volumes],
    ),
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
        for entry in ENTRIES.iter().filter(|entry| self.0.contains(entry.0[0])) {
            let own = context.clone();
            context.supervisor.spawn(START, async move {
                own.supervisor.token().run_until_cancelled(entry.start(&own)).await;
                Ok::<(), Infallible>(())
            });
        }
    }
}

impl Entry {
    async fn start(&self, context: &Context) {
        let Self(_, start, lists) = self;
        for list_of in *lists {
            list_of(&context.informers).arrival().await;
        }
        start(context);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use api_client::testing::Server;
    use serde_json::json;
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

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

    #[tokio::test(start_paused = true)]
    async fn controllers_start_although_secrets_cannot_be_listed() {
        let (mut informers, term) = (Informers::detached(), daemon::Supervisor::new());
        informers.token_secrets = testing::unlisted(&term);
        informers.bootstrap_secrets = testing::unlisted(&term);
        for Entry(names, _, lists) in ENTRIES {
            assert!(lists.iter().all(|list_of| list_of(&informers).is_current()), "{names:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_that_cannot_be_listed_delays_only_the_controllers_that_read_it() {
        let server = Server::default();
        let mut context = testing::context(&server.client());
        let names = ["root-ca-certificate-publisher-controller", "serviceaccount-controller"];
        Arc::make_mut(&mut context.options).selection = Selection::parse(names).unwrap();
        let config_maps = testing::unlisted(&context.supervisor);
        Arc::get_mut(&mut context.informers).unwrap().root_ca_config_maps = config_maps;
        let namespace = json!({"metadata": {"name": "a"}, "status": {"phase": "Active"}});
        context.informers.namespaces.apply(testing::typed(namespace));
        crate::start(&context);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(server.writes(), ["POST /api/v1/namespaces/a/serviceaccounts"]);

        // An object with a resourceVersion marks the informer as synced.
        let other = json!({"metadata": {"name": "kube-root-ca.crt", "namespace": "b", "resourceVersion": "1"}});
        context.informers.root_ca_config_maps.apply(testing::typed(other));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(server.writes(), ["POST /api/v1/namespaces/a/configmaps"]);
        context.supervisor.shut_down();
    }

    /// The source of a file without its tests, comments and white space.
    fn code(file: &Path) -> String {
        let text = std::fs::read_to_string(file).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {").map(str::trim);
        lines.filter(|line| !line.starts_with("//")).flat_map(str::split_whitespace).collect()
    }

    /// A controller that reads an informer too early would treat existing objects as deleted.
    #[test]
    fn each_controller_waits_for_the_informers_that_its_source_names() {
        let exempt = ["clone", "metadata", "on_metadata", "stop_metadata", "bootstrap_secrets", "token_secrets"];
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let table = code(&root.join("selection.rs"));
        let mut modules: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for entry in table.split("crate::") {
            let Some((module, rest)) = entry.split_once("::start") else { continue };
            let (lists, _) = rest.split_once("lists![").unwrap().1.split_once(']').unwrap();
            modules.entry(module).or_default().extend(lists.split(','));
        }
        assert!(modules.len() > 30);
        for (module, awaited) in modules {
            let folder = std::fs::read_dir(root.join(module)).into_iter().flatten().map(|file| file.unwrap().path());
            let files = folder.chain([root.join(format!("{module}.rs"))]);
            for file in
                files.filter(|file| file.extension().is_some_and(|end| end == "rs") && !file.ends_with("tests.rs"))
            {
                for rest in code(&file).split("informers.").skip(1) {
                    let name: String = rest.chars().take_while(|one| matches!(one, 'a'..='z' | '_')).collect();
                    let name = name.as_str();
                    assert!(awaited.contains(&name) || exempt.contains(&name), "{module} does not wait for {name}");
                }
            }
        }
    }
}
