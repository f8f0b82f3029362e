//! Keeps allocations from the decision until the informer shows them, and writes them into the claims.

use crate::bind::{is_outcome_unknown, retry_while_unknown};
use crate::framework::{Failure, Step};
use crate::listers::Listers;
use crate::pod_info::PodInfo;
use api_client::Key;
use api_client::cached::unpack_claim;
use api_client::devices::{FINALIZER, allocation, consumer, consumers, is_reserved_for};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceAllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Writes of one claim for one pod, if they conflict with those of other clients.
const ATTEMPTS_MAX: usize = 8;
/// Claims that are written at a time. Pods take turns after each claim, so one with many claims does not keep a slot.
const WRITES_IN_FLIGHT_MAX: usize = 16;
/// Limit of the API for `status.reservedFor`.
pub(super) const CONSUMERS_MAX: usize = 256;
/// Time for which the devices of a write with an unknown outcome stay in use. Twice the request timeout of the API server.
const LATE_WRITE_MAX: Duration = Duration::from_secs(120);

type Error = Box<dyn std::error::Error + Send + Sync>;
/// A claim as the decision saw it, and the allocation that it gets. Allocations can be large, so they are not copied for each pod.
pub(super) type Chosen = (Arc<ResourceClaim>, Arc<AllocationResult>);

/// A pending write of one claim for one pod. Kept small, because any number of pods can wait.
#[derive(Clone)]
struct Planned {
    claim: Key,
    uid: Option<String>,
    /// The [`fingerprint`] of the allocation that the decision saw.
    seen: Option<u64>,
    /// `None` for a claim that is already allocated.
    new: Option<Arc<AllocationResult>>,
}

/// The pods with a pending write of one claim.
#[derive(Default)]
struct Sharers {
    uids: HashSet<Arc<str>>,
    /// Held during a write. Concurrent ones would conflict.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Written {
    claim: Key,
    uid: Option<String>,
    version: Option<u64>,
    allocation: Arc<AllocationResult>,
}

/// An allocation whose write can still take effect, as long as the claim has this version.
#[derive(PartialEq)]
struct Unconfirmed {
    claim: Key,
    version: Option<u64>,
    allocation: Arc<AllocationResult>,
}

/// State that all profiles share.
pub struct Reservations {
    client: Client,
    pub(super) listers: Arc<Listers>,
    /// Claims that are not written yet, by uid of the pod.
    planned: Mutex<HashMap<String, Vec<Planned>>>,
    /// The same writes by claim.
    sharers: Mutex<HashMap<Key, Sharers>>,
    /// New allocations, until the informer shows them.
    written: Mutex<Vec<Written>>,
    /// Allocations whose write has an unknown outcome, each with the time of its last failed request. The oldest one first.
    unconfirmed: Mutex<Vec<(Unconfirmed, Instant)>>,
    writes: Semaphore,
}

impl Reservations {
    pub fn new(client: Client, listers: Arc<Listers>) -> Self {
        Self {
            client,
            listers,
            planned: Mutex::default(),
            sharers: Mutex::default(),
            written: Mutex::default(),
            unconfirmed: Mutex::default(),
            writes: Semaphore::new(WRITES_IN_FLIGHT_MAX),
        }
    }

    /// The allocations that the informer may not show yet, by key and uid of their claim. The uid distinguishes a recreated claim.
    pub(super) fn assumed(&self) -> HashMap<(Key, Option<String>), Arc<AllocationResult>> {
        let (planned, mut written) = (self.planned.lock(), self.written.lock());
        let claims = self.listers.resource_claims.index();
        written.retain(|one| claims.get(&one.claim).is_some_and(|shown| version(&shown) < one.version));
        let planned = planned.values().flatten();
        let planned = planned.filter_map(|one| one.new.clone().map(|new| ((one.claim.clone(), one.uid.clone()), new)));
        planned
            .chain(written.iter().map(|one| ((one.claim.clone(), one.uid.clone()), Arc::clone(&one.allocation))))
            .collect()
    }

    /// True if one of the claims has no capacity for the pod. Other pods count as soon as they are placed, because the members of a
    /// gang write their reservations only after all of them are.
    pub(super) fn is_any_full(&self, claims: &BTreeMap<Key, Arc<ResourceClaim>>, pod: &PodInfo) -> bool {
        let sharers = self.sharers.lock();
        claims.iter().filter(|(_, claim)| !is_reserved_for(claim, &pod.pod)).any(|(key, claim)| {
            let written = consumers(claim);
            let Some(Sharers { uids, .. }) = sharers.get(key) else { return written.len() >= CONSUMERS_MAX };
            let only_written = written.iter().filter(|one| !uids.contains(one.uid.as_str())).count();
            only_written + uids.len() - usize::from(uids.contains(pod.uid())) >= CONSUMERS_MAX
        })
    }

    /// The allocations that other claims can still get through a late write. Call this before the informer is read.
    pub(super) fn unconfirmed_except(&self, claim: &Key) -> Vec<Arc<AllocationResult>> {
        let (mut all, claims) = (self.unconfirmed.lock(), self.listers.resource_claims.index());
        all.retain(|(one, _)| claims.get(&one.claim).is_some_and(|shown| version(&shown) <= one.version));
        let others = all.iter().filter(|(one, failed)| one.claim != *claim && failed.elapsed() < LATE_WRITE_MAX);
        others.map(|(one, _)| Arc::clone(&one.allocation)).collect()
    }

    /// Waits until an unconfirmed allocation has expired, and removes it. No informer reports that its devices are free.
    pub(crate) async fn next_expiry(&self) {
        loop {
            let oldest = self.unconfirmed.lock().first().map_or_else(Instant::now, |(_, failed)| *failed);
            tokio::time::sleep_until(oldest + LATE_WRITE_MAX).await;
            if self.unconfirmed.lock().extract_if(.., |(_, failed)| failed.elapsed() >= LATE_WRITE_MAX).count() > 0 {
                return;
            }
        }
    }

    pub(super) fn reserve(&self, pod: &PodInfo, allocated: &[Arc<ResourceClaim>], new: impl Iterator<Item = Chosen>) {
        let allocated = allocated.iter().map(|claim| Planned::new(claim, None));
        let new = new.map(|(claim, allocation)| Planned::new(&claim, Some(allocation)));
        let (planned, uid): (Vec<_>, Arc<str>) = (allocated.chain(new).collect(), pod.uid().into());
        self.unreserve(pod);
        for one in &planned {
            self.sharers.lock().entry(one.claim.clone()).or_default().uids.insert(Arc::clone(&uid));
        }
        self.planned.lock().insert(pod.uid().to_owned(), planned);
    }

    /// Claims that were written stay reserved for the next attempt. Their controller releases them after the end of the pod.
    pub(super) fn unreserve(&self, pod: &PodInfo) {
        let planned = self.planned.lock().remove(pod.uid());
        for one in planned.into_iter().flatten() {
            if let Entry::Occupied(mut sharers) = self.sharers.lock().entry(one.claim) {
                sharers.get_mut().uids.remove(pod.uid());
                if sharers.get().uids.is_empty() {
                    sharers.remove();
                }
            }
        }
    }

    pub(super) async fn write(&self, pod: &PodInfo) -> Result<(), Error> {
        let Some(planned) = self.planned.lock().get(pod.uid()).cloned() else { return Ok(()) };
        for planned in planned {
            let turn = self.sharers.lock().get(&planned.claim).map(|sharers| Arc::clone(&sharers.turn));
            let _turn = turn.unwrap_or_default().lock_owned().await;
            let _slot = self.writes.acquire().await?;
            // No quota or node limits the number of deleted pods.
            if self.listers.is_deleted(&pod.pod) {
                return Err("pod does not exist any more".into());
            }
            // Boxed, because this future is part of the binding of every pod.
            let written = Box::pin(self.write_claim(pod, &planned)).await?;
            if let Some(allocation) = planned.new {
                self.written.lock().push(Written {
                    claim: planned.claim,
                    uid: planned.uid,
                    version: version(&written),
                    allocation,
                });
            }
        }
        self.unreserve(pod);
        Ok(())
    }

    pub(super) fn deallocate(&self, claim: &ResourceClaim) -> Step<'static> {
        self.repair("deallocate", ResourceClaim { status: Some(Default::default()), ..claim.clone() })
    }

    /// Removes the reservation that a failed binding of the pod has left.
    pub(super) fn release(&self, claim: &ResourceClaim, pod: &PodInfo) -> Step<'static> {
        let mut claim = claim.clone();
        claim.status.get_or_insert_default().reserved_for.get_or_insert_default().retain(|one| one.uid != pod.uid());
        self.repair("release", claim)
    }

    /// Writes the status of a claim from the informer. Fails if the claim has changed.
    fn repair(&self, action: &'static str, mut claim: ResourceClaim) -> Step<'static> {
        let api = self.api(&Key::of(&claim));
        Box::pin(async move {
            unpack_claim(&mut claim);
            let written = api.replace_status(&claim.name_any(), &PostParams::default(), &claim).await;
            written.map(drop).map_err(|error| Failure::new(format!("failed to {action} a resourceclaim: {error}")))
        })
    }

    async fn write_claim(&self, pod: &PodInfo, planned: &Planned) -> Result<ResourceClaim, Error> {
        let (api, name, parameters) = (self.api(&planned.claim), &planned.claim.name, PostParams::default());
        for _ in 0..ATTEMPTS_MAX {
            let mut claim = retry_while_unknown(|| api.get(name)).await?;
            if claim.uid() != planned.uid
                || claim.metadata.deletion_timestamp.is_some()
                || !planned.expects(allocation(&claim))
            {
                return Err(format!("{name} was deleted, allocated or released in the meantime").into());
            }
            if allocation(&claim).is_none() && !claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
                claim.finalizers_mut().push(FINALIZER.to_owned());
                claim = match api.replace(name, &parameters, &claim).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => continue,
                    outcome => outcome?,
                };
            }
            if is_reserved_for(&claim, &pod.pod) {
                return Ok(claim);
            }
            let status = claim.status.get_or_insert_default();
            if let (None, Some(new)) = (&status.allocation, planned.new.as_deref()) {
                let allocation_timestamp = Some(Time(Timestamp::now()));
                status.allocation = Some(AllocationResult { allocation_timestamp, ..new.clone() });
            }
            status.reserved_for.get_or_insert_default().push(consumer(&pod.pod));
            // The new allocation has parameters from the informer.
            unpack_claim(&mut claim);
            // A repeated write conflicts if the first one has taken effect. The next read then shows the reservation.
            match retry_while_unknown(|| self.write_allocation(&claim)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                // Any other error can be the response to a retry, too.
                Err(error) => {
                    let stored = retry_while_unknown(|| api.get(name)).await.ok();
                    let is_written = |stored: &ResourceClaim| {
                        is_reserved_for(stored, &pod.pod) && planned.expects(allocation(stored))
                    };
                    return stored.filter(is_written).ok_or_else(|| error.into());
                }
                Ok(written) => return Ok(written),
            }
        }
        Err(format!("other clients keep changing {name}").into())
    }

    /// Writes the status of a claim, and remembers its allocation if the outcome is unknown.
    async fn write_allocation(&self, claim: &ResourceClaim) -> Result<ResourceClaim, kube::Error> {
        let outcome = self.api(&Key::of(claim)).replace_status(&claim.name_any(), &PostParams::default(), claim).await;
        if outcome.as_ref().is_err_and(is_outcome_unknown) {
            // The parameters can be large, and are not needed.
            let results = allocation(claim).and_then(|one| one.devices.as_ref()?.results.clone());
            let devices = Some(DeviceAllocationResult { results, config: None });
            let allocation = Arc::new(AllocationResult { devices, ..AllocationResult::default() });
            let new = Unconfirmed { claim: Key::of(claim), version: version(claim), allocation };
            let mut all = self.unconfirmed.lock();
            all.retain(|(one, _)| *one != new);
            all.push((new, Instant::now()));
        }
        outcome
    }

    fn api(&self, claim: &Key) -> Api<ResourceClaim> {
        Api::namespaced(self.client.clone(), &claim.namespace)
    }
}

impl Planned {
    fn new(claim: &ResourceClaim, new: Option<Arc<AllocationResult>>) -> Self {
        Self { claim: Key::of(claim), uid: claim.uid(), seen: allocation(claim).map(fingerprint), new }
    }

    /// True if the stored allocation is the one that the decision saw, or the new one, which another member of a gang may have written.
    fn expects(&self, stored: Option<&AllocationResult>) -> bool {
        let stored = stored.map(fingerprint);
        stored == self.seen || self.new.as_deref().is_some_and(|new| stored == Some(fingerprint(new)))
    }
}

/// A hash of the devices and nodes of an allocation. The API server can add or drop other fields, and informers pack the parameters.
fn fingerprint(allocation: &AllocationResult) -> u64 {
    let mut hasher = DefaultHasher::new();
    for result in allocation.devices.iter().flat_map(|devices| &devices.results).flatten() {
        (&result.request, &result.driver, &result.pool, &result.device).hash(&mut hasher);
    }
    serde_json::to_vec(&allocation.node_selector).expect("a selector has string keys only").hash(&mut hasher);
    hasher.finish()
}

fn version(claim: &ResourceClaim) -> Option<u64> {
    claim.metadata.resource_version.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{failure, object, pod};
    use kube::client::Body;
    use serde_json::json;

    const CLAIM_PATH: &str = "/apis/resource.k8s.io/v1/namespaces/a/resourceclaims/c";

    #[tokio::test]
    async fn allocations_are_not_copied_for_each_pod_or_cycle() {
        let no_server = tower::service_fn(|_: http::Request<Body>| async { Err::<http::Response<Body>, _>("offline") });
        let reservations = Reservations::new(Client::new(no_server, "a"), Arc::new(Listers::detached()));
        let claim = |name: &str, status: serde_json::Value| -> Arc<ResourceClaim> {
            Arc::new(object(json!({"metadata": {"namespace": "a", "name": name}, "spec": {}, "status": status})))
        };
        let chosen = Arc::new(AllocationResult::default());
        let new = std::iter::once((claim("new", json!({})), Arc::clone(&chosen)));
        reservations.reserve(&pod("p"), &[claim("old", json!({"allocation": {}}))], new);
        let assumed = reservations.assumed();
        assert_eq!(assumed.len(), 1);
        assert!(Arc::ptr_eq(&assumed[&(Key::new("a", "new"), None)], &chosen));
    }

    /// Returns a claim that is allocated with parameters, as the informer shows it, and a server that has it.
    fn allocated_claim() -> (Arc<ResourceClaim>, api_client::testing::Server) {
        let config = json!([{"source": "FromClaim", "opaque": {"driver": "d", "parameters": {"a": 0}}}]);
        let results = json!([{"request": "r", "driver": "d", "pool": "p", "device": "d"}]);
        let claim = json!({"metadata": {"namespace": "a", "name": "c"}, "spec": {},
            "status": {"allocation": {"devices": {"results": results, "config": config}}}});
        let server = api_client::testing::Server::with([(CLAIM_PATH, claim)]);
        (Arc::new(object(server.get(CLAIM_PATH).unwrap())), server)
    }

    #[tokio::test]
    async fn a_waiting_pod_does_not_keep_its_resource_claims_in_memory() {
        let ((claim, server), pod) = (allocated_claim(), pod("p"));
        let reservations = Reservations::new(server.client(), Arc::new(Listers::detached()));
        reservations.listers.pods.apply((*pod.pod).clone());
        reservations.reserve(&pod, std::slice::from_ref(&claim), std::iter::empty());
        assert_eq!(Arc::strong_count(&claim), 1);
        reservations.write(&pod).await.unwrap();
        assert!(reservations.sharers.lock().is_empty());
        let written: ResourceClaim = object(server.get(CLAIM_PATH).unwrap());
        assert!(is_reserved_for(&written, &pod.pod));
        assert_eq!(allocation(&written), allocation(&claim));
    }

    #[tokio::test]
    async fn no_claim_is_written_for_a_deleted_pod() {
        let ((claim, server), pod) = (allocated_claim(), pod("p"));
        let reservations = Reservations::new(server.client(), Arc::new(Listers::detached()));
        reservations.reserve(&pod, std::slice::from_ref(&claim), std::iter::empty());
        assert_eq!(reservations.write(&pod).await.unwrap_err().to_string(), "pod does not exist any more");
        assert_eq!(object::<ResourceClaim>(server.get(CLAIM_PATH).unwrap()), *claim);
    }

    #[test]
    fn a_claim_may_have_received_the_wanted_allocation_but_no_other() {
        let [wanted, other] = ["wanted", "other"].map(|device| -> AllocationResult {
            object(json!({"devices": {"results": [{"request": "r", "driver": "d", "pool": "p", "device": device}]}}))
        });
        let pending = Planned::new(&ResourceClaim::default(), Some(Arc::new(wanted.clone())));
        let allocated = Planned::new(&object(json!({"status": {"allocation": wanted}})), None);
        let stored = [None, Some(&wanted), Some(&other)];
        assert_eq!(stored.map(|one| pending.expects(one)), [true, true, false]);
        assert_eq!(stored.map(|one| allocated.expects(one)), [false, true, false]);
    }

    #[tokio::test]
    async fn claims_are_allocated_and_deallocated_with_unpacked_parameters() {
        let opaque = json!({"driver": "d", "parameters": {"a": 0}});
        let spec = json!({"devices": {"config": [{"opaque": opaque}]}});
        let claim = json!({"metadata": {"namespace": "a", "name": "c"}, "spec": spec});
        let server = api_client::testing::Server::with([(CLAIM_PATH, claim)]);
        let cached = || {
            let mut claim: ResourceClaim = object(server.get(CLAIM_PATH).unwrap());
            api_client::Cached::trim(&mut claim);
            claim
        };
        let reservations = Reservations::new(server.client(), Arc::new(Listers::detached()));
        let wanted: Arc<AllocationResult> = Arc::new(object(json!(cached().spec)));
        for name in ["first", "second"] {
            reservations.write_claim(&pod(name), &Planned::new(&cached(), Some(Arc::clone(&wanted)))).await.unwrap();
            assert_eq!(
                server.get(CLAIM_PATH).unwrap()["status"]["allocation"]["devices"]["config"][0]["opaque"],
                opaque
            );
        }
        assert!(reservations.deallocate(&cached()).await.is_ok());
        assert_eq!(server.get(CLAIM_PATH).unwrap()["spec"], spec);
    }

    #[tokio::test(start_paused = true)]
    async fn an_allocation_that_is_stored_despite_an_error_counts_as_written() {
        assert_written_despite(500, "etcdserver: leader changed").await;
        assert_written_despite(504, "timeout").await;
        assert_written_despite(429, "the response to a retry by the client").await;
    }

    async fn assert_written_despite(code: u16, message: &'static str) {
        let claim = json!({"metadata": {"namespace": "a", "name": "c"}, "spec": {}});
        let server = api_client::testing::Server::with([(CLAIM_PATH, claim)]);
        let (client, mut is_first) = (server.client(), true);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let is_lost = request.uri().path().ends_with("/status") && std::mem::take(&mut is_first);
            let client = client.clone();
            async move {
                let response = client.send(request).await?;
                Ok::<_, kube::Error>(if is_lost { failure(code, message) } else { response })
            }
        });
        let reservations = Reservations::new(Client::new(service, "a"), Arc::new(Listers::detached()));
        let seen: ResourceClaim = object(server.get(CLAIM_PATH).unwrap());
        let written = reservations.write_claim(&pod("p"), &Planned::new(&seen, Some(Arc::default()))).await.unwrap();
        assert!(is_reserved_for(&written, &pod("p").pod));
    }
}
