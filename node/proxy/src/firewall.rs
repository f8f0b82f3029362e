//! Enforces NetworkPolicies for the pods of this node, with nftables in every mode of the proxy.

mod allowing;
mod flows;
mod held;
mod rules;
mod selection;

pub(crate) use flows::forget_flows;
pub use held::PodRead;

use crate::command::{Error, run};
use crate::conntrack;
use crate::nftables::{execute, has_chain, removal, version_chain};
use crate::sync::{CHECK_INTERVAL, PAUSE, RETRY_DELAY};
use api_client::events::Level;
use api_client::isolation::{Enforcement, Policy, SandboxAddresses};
use api_client::{Informer, Key, Recorder};
use daemon::Supervisor;
use held::Held;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use rules::Isolated;
use selection::Selection;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const TABLE: &str = "inet raftsman-policy";
/// See [`rules::bridge_table`].
const BRIDGE_TABLE: &str = "bridge raftsman-policy";
/// Duration of an update after which the rules count as out of date.
const SLOW_UPDATE_THRESHOLD: Duration = Duration::from_secs(10);

/// By [`Policy::key`].
type Policies = BTreeMap<Key, Arc<Policy>>;

/// Starts the firewall. `resolved` has the ConfigMaps of [`api_client::isolation`]. The rules of an earlier run stay until it
/// is synced. Returns when that is slow, or when the first update has succeeded, has failed or is slow.
///
/// The returned channel holds false from a failed or slow update until the next successful one. New pods would not be isolated then.
/// `enforcement` gets the selectors of all policies, and the policies of each successful update.
/// `read_pod` reads at least the metadata of a pod from the API server, without a cache.
pub async fn start<F: Future<Output = PodRead> + Send + 'static>(
    resolved: &Arc<Informer<ConfigMap>>,
    node: String,
    mut sandboxes: watch::Receiver<SandboxAddresses>,
    enforcement: watch::Sender<Enforcement>,
    read_pod: impl Fn(Key) -> F + Send + Sync + 'static,
    recorder: Recorder,
    supervisor: &Supervisor,
) -> watch::Receiver<bool> {
    let resolved = Arc::clone(resolved);
    let (is_current, mut receiver) = watch::channel(false);
    node_sockets::spawn(supervisor, "flows of ended pods", forget_flows(sandboxes.clone()));
    let held = Held::default();
    let releasing = held.clone().keep_releasing(sandboxes.clone(), enforcement.subscribe(), read_pod);
    node_sockets::spawn(supervisor, "held addresses", releasing);
    node_sockets::spawn(supervisor, "firewall", async move {
        if timeout(SLOW_UPDATE_THRESHOLD, resolved.synced()).await.is_err() {
            tracing::warn!("the ConfigMaps of NetworkPolicies are not listed yet: new pods wait");
            is_current.send_replace(false);
            resolved.synced().await;
        }
        let mut policies = follow(&resolved, node.clone(), enforcement.clone());
        loop {
            let selecting = policies.borrow_and_update().clone();
            let has_policies = !selecting.is_empty();
            // Also without policies, to detect a machine that could not enforce later ones.
            let updating = update(selecting, &held, &mut sandboxes, &enforcement);
            let (selection, applied) = match track(updating, &is_current).await {
                Ok(updated) => updated,
                Err(error) => {
                    tracing::error!(%error, "failed to enforce NetworkPolicies: new pods wait; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            applied.cut.iter().for_each(|namespace| report_limit(&recorder, &node, namespace));
            let is_unused = !has_policies && applied.held.is_empty();
            if is_unused {
                remove().await;
            }
            sleep(PAUSE).await;
            // Waits for a change, or until the table and the need for it differ because of another program or an error.
            loop {
                tokio::select! {
                    _ = policies.changed() => break,
                    () = reassigned(&mut sandboxes, &selection) => break,
                    () = held.until_released(&applied.held) => break,
                    () = sleep(CHECK_INTERVAL) => {}
                }
                let is_outdated =
                    if is_unused { has_chain(&format!("{TABLE} forward")).await } else { !applied.is_intact().await };
                if is_outdated {
                    break;
                }
            }
        }
    });
    // If the task has ended, the value stays false.
    let _ = receiver.changed().await;
    receiver
}

/// Checks the rules that every node needs, in a dry run.
///
/// # Errors
/// `nft` is missing, or the kernel rejects the rules.
pub async fn check() -> Result<(), Error> {
    run("nft --check -f -", &(removal(TABLE) + &rules::table(&[], &Isolated::new()).0)).await.map(drop)
}

/// Removes the rules, so that no pod is isolated.
pub async fn remove() {
    for table in [BRIDGE_TABLE, TABLE] {
        // Expected on a machine without nftables.
        if let Err(error) = execute(&removal(table)).await {
            tracing::debug!(%error, table, "failed to remove the rules of NetworkPolicies");
        }
    }
}

/// True if the kernel has the family `bridge`. Only a success is cached, because a failure can be temporary.
async fn has_bridge_family() -> bool {
    static SUCCESS: OnceCell<()> = OnceCell::const_new();
    static WARNING: Once = Once::new();
    let check = || async { run("nft --check -f -", &rules::bridge_table(&Isolated::new())).await.map(drop) };
    let Err(error) = SUCCESS.get_or_try_init(check).await else { return true };
    WARNING.call_once(
        || tracing::warn!(%error, "failed to filter the bridge: pods with NET_RAW can bypass NetworkPolicies"),
    );
    false
}

/// The result of an update.
pub(crate) struct Applied {
    /// The namespaces that exceed their limit.
    pub(crate) cut: Vec<String>,
    /// The [`version_chain`] of this update.
    version: String,
    /// The same in [`BRIDGE_TABLE`], if this update has written that table.
    bridge_version: Option<String>,
    held: Isolated,
}

impl Applied {
    /// False if a table has been removed or replaced, or if [`BRIDGE_TABLE`] was left out and can now be written.
    pub(crate) async fn is_intact(&self) -> bool {
        has_chain(&self.version).await
            && match &self.bridge_version {
                Some(version) => has_chain(version).await,
                None => !has_bridge_family().await,
            }
    }
}

/// Replaces all rules in one transaction. `held` is isolated in addition to the pods of the policies.
pub(crate) async fn apply(policies: &[Arc<Policy>], held: Isolated) -> Result<Applied, Error> {
    let (policies, has_bridge_family) = (policies.to_vec(), has_bridge_family().await);
    let translate = move || {
        let isolated = &rules::isolated(&policies) | &held;
        let (mut table, cut) = rules::table(&policies, &isolated);
        if has_bridge_family {
            table += &removal(BRIDGE_TABLE);
            table += &rules::bridge_table(&isolated);
        }
        let cut: Vec<String> = cut.into_iter().map(str::to_owned).collect();
        (removal(TABLE) + &table, cut, held)
    };
    let (mut script, cut, held) = spawn_blocking(translate).await?;
    let (version, bridge_version) = (version_chain(TABLE), has_bridge_family.then(|| version_chain(BRIDGE_TABLE)));
    script.extend(bridge_version.iter().chain([&version]).map(|chain| format!("add chain {chain}\n")));
    execute(&script).await?;
    Ok(Applied { cut, version, bridge_version, held })
}

/// As [`apply`], but no policy applies to the sandbox of another namespace, and held addresses stay isolated.
async fn update(
    policies: Policies,
    held: &Held,
    sandboxes: &mut watch::Receiver<SandboxAddresses>,
    enforcement: &watch::Sender<Enforcement>,
) -> Result<(Selection, Applied), Error> {
    let (keys, policies): (Vec<Key>, Vec<Arc<Policy>>) = policies.into_iter().unzip();
    held.inherit(|chain| async move { run(&format!("nft list chain {TABLE} {chain}"), "").await }).await?;
    // A copy, because the workers of pods wait for the lock of the channel.
    let addresses = sandboxes.borrow_and_update().clone();
    let is_complete = addresses.is_complete();
    let confine = move || {
        let selection = Selection::new(&policies, &addresses);
        let confined = addresses.without_foreign_addresses(policies);
        (selection, held::listed(&confined), confined)
    };
    let (selection, listed, confined) = spawn_blocking(confine).await?;
    let planned = held.plan(&listed, sandboxes);
    let applied = apply(&confined, planned).await?;
    // Before `enforcement` lets the containers of new pods start.
    if let Err(error) = conntrack::forget_attempts(held.newly_listed(&listed)).await {
        tracing::warn!(%error, "failed to delete the flows from before the isolation of pods");
    }
    let confined = keys.into_iter().zip(confined).collect();
    enforcement.send_modify(|state| state.set_applied(confined));
    // Afterwards, because held addresses must not be checked against the policies that still listed them.
    held.commit(listed, &applied.held, is_complete);
    Ok((selection, applied))
}

/// Waits for an update, and sets `is_current`.
async fn track<T>(
    applying: impl Future<Output = Result<T, Error>>,
    is_current: &watch::Sender<bool>,
) -> Result<T, Error> {
    let mut applying = pin!(applying);
    let outcome = match timeout(SLOW_UPDATE_THRESHOLD, &mut applying).await {
        Ok(outcome) => outcome,
        Err(_) => {
            tracing::warn!("the update of NetworkPolicies is slow: new pods wait");
            is_current.send_replace(false);
            applying.await
        }
    };
    is_current.send_replace(outcome.is_ok());
    outcome
}

/// Waits until the selection is outdated. Most new sandboxes need no update of the rules.
async fn reassigned(sandboxes: &mut watch::Receiver<SandboxAddresses>, selection: &Selection) {
    while sandboxes.changed().await.is_ok() {
        if selection.is_outdated(&sandboxes.borrow_and_update()) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// The event is in the namespace itself, where its users can read it. The recorder limits the rate of repetitions.
fn report_limit(recorder: &Recorder, node: &str, namespace: &str) {
    tracing::warn!(namespace, "NetworkPolicies exceed the limit of a namespace; leaving out their last rules");
    let object = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Namespace".to_owned()),
        namespace: Some(namespace.to_owned()),
        name: Some(namespace.to_owned()),
        ..ObjectReference::default()
    };
    let message =
        format!("The NetworkPolicies have too many rules for node {node}; the last ones allow no connections");
    recorder.event_about(object, Level::Warning, "PoliciesTooLarge", message);
}

/// The policies that select pods of this node, with only these pods. Selectors go to `enforcement` at once, so that new pods also
/// wait for a policy that arrives during an update.
fn follow(
    resolved: &Informer<ConfigMap>,
    node: String,
    enforcement: watch::Sender<Enforcement>,
) -> watch::Receiver<Policies> {
    let (sender, receiver) = watch::channel(BTreeMap::new());
    resolved.on_change(move |delta| {
        let key = Policy::key(delta.object());
        let mut policy = match delta.states()[1].map(Policy::read).transpose() {
            Ok(policy) => policy.unwrap_or_default(),
            Err(error) => return tracing::error!(%key, %error, "failed to read a NetworkPolicy; keeping its old rules"),
        };
        enforcement.send_if_modified(|state| state.set_selector(key.clone(), policy.selector.take()));
        policy.pods.retain(|other, _| *other == node);
        policy.pod_ids.retain(|other, _| *other == node);
        let policy = Arc::new(policy);
        sender.send_if_modified(|policies| {
            if policy.pods.is_empty() {
                return policies.remove(&key).is_some();
            }
            policies.insert(key, Arc::clone(&policy)) != Some(policy)
        });
    });
    receiver
}
