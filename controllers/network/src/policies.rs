//! Keeps a ConfigMap with the resolved addresses of each NetworkPolicy, for the nodes. See [`api_client::isolation`].

mod backlog;
mod named;
mod overflow;
mod plan;
#[cfg(test)]
mod tests;

use crate::{Context, NAME};
use api_client::events::Level;
use api_client::isolation::{DATA_KEY, LABEL, NAME_PREFIX, NAMESPACE, Policy};
use api_client::selector::selector_size;
use api_client::worker::{self, Next};
use api_client::{Budget, Informer, Key, Queue, Recorder};
use backlog::Backlog;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{DeleteParams, Patch, PatchParams, WatchParams};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use plan::Cluster;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const WORKERS: usize = 2;
/// Time in which changes of pods are collected for one write.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Limit for the resolved policies of one namespace. Every node keeps them in memory, and `--max-stored-bytes` does not stop this
/// controller. A policy that does not fit isolates its pods and allows no connections.
const NAMESPACE_BYTES_MAX: usize = 32_000_000;
/// Maximum size of the pod selector of a policy that does not fit into [`NAMESPACE_BYTES_MAX`]. A larger one becomes the empty selector.
/// Nodes then start only the new pods that the policy lists, because they cannot know which of the others it will select.
const EXCESS_SELECTOR_BYTES_MAX: usize = 1000;
/// Added to these sizes for each label, expression and value of a pod selector, because every node keeps it in decoded form.
const SELECTOR_PART_BYTES: usize = 100;
/// Time after which a reconciliation posts an unchanged warning again. Events expire after an hour, and the recorder can drop them.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * 60);

// The messages of the event `PolicyTooLarge`.
const TOO_MANY_RULES: &str = "The policy has too many rules, peers or named ports; the last ones allow no connections";
const LONG_SELECTOR: &str = "The pod selector is too long; new pods can start before they are isolated";
const NAMESPACE_FULL: &str =
    "The policies of the namespace have too many rules and peers; this one allows no connections";
const NAMESPACE_BLOCKED: &str = "The policies of the namespace have too many rules and peers; this one allows no connections. \
    Its pod selector does not fit either, so new pods that it does not select cannot start";
const TOO_MANY_PODS: &str =
    "The policy selects too many pods; it allows no connections, and further new pods cannot start";

struct Controller {
    api: Api<ConfigMap>,
    recorder: Recorder,
    policies: Arc<Informer<NetworkPolicy>>,
    pods: Arc<Informer<Pod>>,
    namespaces: Arc<Informer<Namespace>>,
    resolved: Arc<Informer<ConfigMap>>,
    queue: Queue<Key>,
    /// Namespaces with changed pods, as keys without a name. The empty key stands for a changed Namespace object.
    changed: Queue<Key>,
    backlog: Mutex<Backlog>,
    bytes: Mutex<Budget<NAMESPACE_BYTES_MAX>>,
    /// The last posted warning of each policy that exceeds a limit.
    warnings: Mutex<HashMap<Key, Warning>>,
}

struct Warning {
    policy_uid: Option<String>,
    message: &'static str,
    posted: Instant,
}

pub fn start(Context { client, informers, recorder, term }: &Context) {
    let api = Api::namespaced(client.clone(), NAMESPACE);
    let controller = Arc::new(Controller {
        recorder: recorder.clone(),
        policies: informers.informer(term),
        pods: informers.informer(term),
        namespaces: informers.informer(term),
        resolved: Informer::start(api.clone(), WatchParams::default().labels(LABEL), term),
        api,
        queue: Queue::fair("network-policy"),
        changed: Queue::new("network-policy-search"),
        backlog: Mutex::default(),
        bytes: Mutex::default(),
        warnings: Mutex::default(),
    });
    controller.follow();
    let searcher = Arc::clone(&controller);
    worker::start(&controller.changed, 1, term, move |key| Arc::clone(&searcher).queue_dependents(key));
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, term, move |key| Arc::clone(&controller).reconcile(key));
}

impl Controller {
    fn follow(self: &Arc<Self>) {
        let (own, for_resolved) = (Arc::clone(self), self.queue.clone());
        let (for_pods, for_namespaces) = (self.changed.clone(), self.changed.clone());
        self.policies.on_change(move |delta| {
            let key = Key::of(&**delta.object());
            match delta.states() {
                [_, None] => own.backlog.lock().delete(&key),
                [Some(old), Some(new)] if old.metadata.generation == new.metadata.generation => {}
                _ => own.backlog.lock().change(&key),
            }
            own.queue.add(key);
        });
        self.resolved.on_change(move |delta| {
            if let Some((namespace, name)) = delta.object().annotations().get(LABEL).and_then(|key| key.split_once('/'))
            {
                for_resolved.add(Key::new(namespace, name));
            }
        });
        self.resolved.queue_on_list(&self.policies, &self.queue);
        self.pods.on_change(move |delta| {
            let [old, new] = delta.states().map(|pod| pod.filter(|pod| plan::addresses(pod).next().is_some()));
            let is_same = |(old, new): (&Pod, &Pod)| {
                old.metadata.uid == new.metadata.uid
                    && old.labels() == new.labels()
                    && plan::addresses(old).eq(plan::addresses(new))
            };
            if let Some(pod) = new.or(old)
                && !old.zip(new).is_some_and(is_same)
            {
                for_pods.add(Key::new(pod.namespace().unwrap_or_default(), ""));
            }
        });
        self.namespaces.on_change(move |_| for_namespaces.add(Key::new("", "")));
    }

    /// Queues the policies for a key of [`Self::changed`]. This takes too long for the thread that all informers share, because a
    /// tenant can have tens of thousands of policies.
    async fn queue_dependents(self: Arc<Self>, changed: Key) -> Result<Next, Infallible> {
        for policy in self.policies.index().list() {
            tokio::task::coop::consume_budget().await;
            if changed.namespace.is_empty() || plan::may_depend_on(&policy, &changed.namespace) {
                self.queue.add_after(Key::of(&*policy), BATCH_DELAY);
            }
        }
        Ok(Next::Wait)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, kube::Error> {
        if !(self.policies.is_synced()
            && self.pods.is_synced()
            && self.namespaces.is_synced()
            && self.resolved.is_synced())
        {
            return Ok(Next::After(BATCH_DELAY));
        }
        let names = part_names(&key);
        // Read before the policy, which then has all changes before this position.
        let position = self.backlog.lock().position();
        let is_served = self.policies.is_kind_served();
        let Some(policy) = self.policies.index().get(&key) else {
            if !is_served {
                tracing::warn!(%key, "NetworkPolicies are switched off; the last resolved form of this one stays in force");
                return Ok(Next::Wait);
            }
            // While the handlers get the changes of a list, the backlog does not have all of them yet.
            if self.policies.is_listing() || !self.backlog.lock().may_delete(&key) {
                return Ok(Next::After(BATCH_DELAY));
            }
            self.delete(&names).await?;
            self.reserve(&key, 0);
            self.warnings.lock().remove(&key);
            return Ok(Next::Wait);
        };
        // A policy at the limit can take seconds. Each worker occupies at most one thread.
        let (own, object) = (Arc::clone(&self), Arc::clone(&policy));
        let resolve = move || Cluster { pods: own.pods.index(), namespaces: own.namespaces.index() }.resolve(&object);
        let resolved = tokio::task::spawn_blocking(resolve).await;
        let (mut wanted, is_cut) = resolved.map_err(|error| kube::Error::Service(error.into()))?;
        let text_bytes = serde_json::to_vec(&wanted).map_err(kube::Error::SerdeError)?.len();
        let has_too_many_pods = text_bytes > overflow::TEXT_BYTES_MAX;
        let is_split = has_too_many_pods || names[1..].iter().any(|name| self.stored(name).is_some());
        let names = if is_split { &names[..] } else { &names[..1] };
        let mut old = Vec::new();
        for name in names {
            // With outdated parts from the informer, a write could remove an address that no other part has.
            let part = if is_split { self.api.get_opt(name).await?.map(Arc::new) } else { self.stored(name) };
            old.push(part.and_then(|part| Policy::read(&part).ok()));
        }
        let mut further = Vec::new();
        if has_too_many_pods {
            further = overflow::split(&mut wanted, &old).map_err(kube::Error::SerdeError)?;
        }
        let mut warning = is_cut.then_some(TOO_MANY_RULES);
        if wanted.selector.is_none() {
            warning = warning.or(Some(LONG_SELECTOR));
        }
        let decoded_bytes = selector_size(wanted.selector.as_ref()) * SELECTOR_PART_BYTES;
        if !self.reserve(&key, text_bytes + decoded_bytes) {
            wanted.ingress.iter_mut().chain(&mut wanted.egress).for_each(Vec::clear);
            warning = Some(NAMESPACE_FULL);
            let selector = serde_json::to_vec(&wanted.selector).map_err(kube::Error::SerdeError)?;
            if wanted.selector.is_none() || selector.len() + decoded_bytes > EXCESS_SELECTOR_BYTES_MAX {
                wanted.selector = Some(LabelSelector::default());
                warning = Some(NAMESPACE_BLOCKED);
            }
        }
        // Also without a write, because a pod or rule that is left out does not change the ConfigMap.
        self.set_warning(&policy, has_too_many_pods.then_some(TOO_MANY_PODS).or(warning));
        let mut parts: Vec<_> = std::iter::once(&wanted).chain(&further).zip(&old).zip(names).collect();
        // If possible, the first part does not wait for writes that can fail: it has the selector that stops new pods.
        if is_split && old[0].as_ref().is_some_and(|old| overflow::moves_addresses(old, &wanted, &further)) {
            parts.rotate_left(1);
        }
        for ((part, old), name) in parts {
            if old.as_ref() != Some(part) {
                self.write(&key, name, part).await?;
            }
        }
        self.backlog.lock().finish(&key, position);
        self.delete(&names[1 + further.len()..]).await?;
        Ok(Next::Wait)
    }

    fn stored(&self, name: &str) -> Option<Arc<ConfigMap>> {
        self.resolved.index().get(&Key::new(NAMESPACE, name))
    }

    async fn write(&self, key: &Key, name: &str, part: &Policy) -> Result<(), kube::Error> {
        let text = serde_json::to_string(part).map_err(kube::Error::SerdeError)?;
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "labels": {LABEL: ""}, "annotations": {LABEL: key.to_string()}},
            "data": {DATA_KEY: text}});
        self.api.patch(name, &PatchParams::apply(NAME).force(), &Patch::Apply(object)).await.map(drop)
    }

    async fn delete(&self, names: &[String]) -> Result<(), kube::Error> {
        for name in names {
            if self.stored(name).is_some() {
                self.api.delete(name, &DeleteParams::default()).await?;
            }
        }
        Ok(())
    }

    /// Posts the warning of a policy, unless it is unchanged and was posted within [`WARNING_PERIOD`].
    fn set_warning(&self, policy: &NetworkPolicy, warning: Option<&'static str>) {
        let (key, policy_uid) = (Key::of(policy), policy.uid());
        let mut warnings = self.warnings.lock();
        let Some(message) = warning else {
            warnings.remove(&key);
            return;
        };
        let is_posted = warnings.get(&key).is_some_and(|last| {
            last.policy_uid == policy_uid && last.message == message && last.posted.elapsed() < WARNING_PERIOD
        });
        if !is_posted {
            warnings.insert(key, Warning { policy_uid, message, posted: Instant::now() });
            self.recorder.event(policy, Level::Warning, "PolicyTooLarge", message);
        }
    }

    /// Sets the size of a policy, and returns true if it fits into its namespace. Queues the waiting policies that now fit.
    fn reserve(&self, policy: &Key, bytes: usize) -> bool {
        let (is_granted, admitted) = self.bytes.lock().request(policy, bytes);
        admitted.into_iter().for_each(|other| self.queue.add(other));
        is_granted
    }
}

/// The names of all ConfigMaps that a policy can have. Most policies need only the first.
fn part_names(policy: &Key) -> Vec<String> {
    let first = config_map_name(policy);
    let further = (1..overflow::PARTS_MAX).map(|number| format!("{first}-{number}"));
    std::iter::once(first.clone()).chain(further).collect()
}

/// A hash, because namespace and name together can be too long for a name.
fn config_map_name(policy: &Key) -> String {
    format!("{NAME_PREFIX}{}", hex::encode(&Sha256::digest(policy.to_string())[..16]))
}
