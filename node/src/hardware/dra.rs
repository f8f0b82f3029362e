//! Prepares the ResourceClaims of pods: the node's side of Dynamic Resource Allocation.
//!
//! ```text
//! prepare:    check all claims; for each: record it, NodePrepareResources, record its CDI devices
//! unprepare:  for each claim: NodeUnprepareResources unless another pod has a record of it, remove it from the record
//! ```
//!
//! A claim is recorded before the first call and until after the last, and both calls are idempotent, so the agent may crash at
//! any step.

use super::dra_api::PreparedDevice;
use super::dra_claims::{self, Claim, Claims};
use super::dra_drivers::Drivers;
use crate::api_request::request;
use crate::locks::Locks;
use crate::pods::observed::uid;
use crate::pods::roster::Roster;
use crate::records::Records;
use api_client::devices::CLAIMS_MAX;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(crate) struct Dra {
    client: Client,
    pub(super) drivers: Drivers,
    records: Records<Claims>,
    /// The claims that this run of the agent has prepared, by UID. The records cannot replace it: a reboot undoes a preparation.
    prepared: Mutex<BTreeMap<String, Vec<PreparedDevice>>>,
    /// By the UID of the claim, which pods can share.
    locks: Locks,
    /// Held from the check that the devices of a claim are free until they are recorded.
    reserving: tokio::sync::Mutex<()>,
}

impl Dra {
    pub(super) fn new(client: Client, root: &Path, node_name: &str) -> Self {
        Self {
            drivers: Drivers::new(client.clone(), root, node_name),
            client,
            records: Records::load(root, "claims.json"),
            prepared: Mutex::default(),
            locks: Locks::default(),
            reserving: Default::default(),
        }
    }

    /// Prepares all claims of a pod that is about to get a sandbox.
    pub(crate) async fn prepare(&self, pod: &Pod, roster: &Roster) -> Result<(), String> {
        let api: Api<ResourceClaim> =
            Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
        let references = dra_claims::distinct(dra_claims::references(pod)?);
        // A pod with a `nodeName` bypasses this check in the scheduler.
        if references.len() > CLAIMS_MAX {
            return Err(format!("the pod has more than {CLAIMS_MAX} ResourceClaims"));
        }
        let (recorded, mut claims) = (self.claims_of(uid(pod)), Vec::new());
        for reference in references {
            let action = format!("fetch ResourceClaim {}", reference.name);
            let claim = Claim::new(pod, &reference, &request(&action, api.get(reference.name)).await?)?;
            // Containers find their devices by the name of the claim.
            if recorded.values().any(|old| old.id.name == claim.id.name && old.id.uid != claim.id.uid) {
                return Err(format!("ResourceClaim {} was replaced after it was prepared for the pod", claim.id.name));
            }
            // Before the claim is recorded, since the pod could not be deleted then without the driver.
            claim.drivers().iter().try_for_each(|name| self.drivers.get(name).map(drop))?;
            self.check_previous_users(&claim, roster)?;
            claims.push(claim);
        }
        for claim in claims {
            self.prepare_claim(uid(pod), claim, roster).await?;
            // Each claim rewrites the whole record, and one without devices waits for no driver.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Unprepares the claims of a pod whose containers have stopped. A failure does not stop the claims of other drivers, because new
    /// pods may be waiting for their devices. The failed driver gets no further call, since each could last until its timeout.
    pub(crate) async fn unprepare(&self, pod_uid: &str) -> Result<(), String> {
        let mut result: Result<(), String> = Ok(());
        let mut failed_drivers: BTreeSet<String> = BTreeSet::new();
        for claim in self.claims_of(pod_uid).into_values() {
            tokio::task::yield_now().await;
            if claim.drivers().is_disjoint(&failed_drivers) {
                let unprepared = self.unprepare_claim(pod_uid, &claim, &mut failed_drivers).await;
                result = result.and(unprepared);
            }
        }
        result
    }

    pub(super) fn cdi_devices(&self, pod: &Pod, container: &Container) -> Result<BTreeSet<String>, String> {
        dra_claims::cdi_devices(pod, container, &self.claims_of(uid(pod)))
    }

    async fn prepare_claim(&self, pod_uid: &str, mut claim: Claim, roster: &Roster) -> Result<(), String> {
        let _lock = self.locks.lock(claim.id.uid.clone()).await;
        let known = self.prepared.lock().get(&claim.id.uid).cloned();
        let devices = match known {
            Some(devices) => devices,
            None => {
                self.reserve(pod_uid, &claim, roster).await?;
                let mut devices = Vec::new();
                for name in claim.drivers() {
                    devices.extend(self.drivers.get(&name)?.prepare(&claim.id).await?);
                }
                self.prepared.lock().insert(claim.id.uid.clone(), devices.clone());
                devices
            }
        };
        claim.prepared = Some(devices);
        self.record(pod_uid, claim)
    }

    /// Records a claim, unless another pod has taken one of its devices since the first check.
    async fn reserve(&self, pod_uid: &str, claim: &Claim, roster: &Roster) -> Result<(), String> {
        let _reserving = self.reserving.lock().await;
        self.check_previous_users(claim, roster)?;
        self.record(pod_uid, claim.clone())
    }

    async fn unprepare_claim(
        &self,
        pod_uid: &str,
        claim: &Claim,
        failed_drivers: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        let key = &claim.id.uid;
        let _lock = self.locks.lock(key.clone()).await;
        let is_shared = self.records.all().iter().any(|(other, all)| other != pod_uid && all.contains_key(key));
        if !is_shared {
            self.prepared.lock().remove(key);
            for name in claim.drivers() {
                let driver = self.drivers.get(&name)?;
                if let Err(error) = driver.unprepare(&claim.id).await {
                    failed_drivers.insert(name);
                    return Err(error);
                }
            }
        }
        let mut rest = self.claims_of(pod_uid);
        rest.remove(key);
        // A removal also works on a full disk.
        match rest.is_empty() {
            true => self.records.remove(pod_uid).map_err(|error| error.to_string()),
            false => self.records.set(pod_uid, rest),
        }
    }

    /// A claim is deallocated when its pod has ended, which can be before the driver has unprepared it.
    /// After the restore of a backup, the API server can also lack the allocation of a running pod.
    fn check_previous_users(&self, claim: &Claim, roster: &Roster) -> Result<(), String> {
        let (active, name) = (roster.active(), &claim.id.name);
        for (holder, claims) in self.records.all() {
            let is_active = active.iter().any(|pod| uid(pod) == holder);
            if is_active && claims.values().any(|old| claim.conflicts_with(old)) {
                return Err(format!(
                    "ResourceClaim {name}: its allocation conflicts with an earlier one of the pod with UID {holder}"
                ));
            }
            if !is_active && claims.values().any(|old| claim.must_wait_for(old)) {
                return Err(format!("ResourceClaim {name}: its previous user is not unprepared yet"));
            }
        }
        Ok(())
    }

    fn claims_of(&self, pod_uid: &str) -> Claims {
        self.records.get(pod_uid).as_deref().cloned().unwrap_or_default()
    }

    fn record(&self, pod_uid: &str, claim: Claim) -> Result<(), String> {
        let mut claims = self.claims_of(pod_uid);
        // Each attempt to create a sandbox prepares all claims again.
        if claims.get(&claim.id.uid) == Some(&claim) {
            return Ok(());
        }
        claims.insert(claim.id.uid.clone(), claim);
        self.records.set(pod_uid, claims)
    }
}
