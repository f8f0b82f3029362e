//! Registers and calls DRA drivers, and deletes the ResourceSlices of a driver that is gone.
//!
//! The names of the drivers are stored, so that this also happens to one that does not come back after a restart of the agent.
//! A node that never had a driver makes no request.

use super::dra_api::{ClaimId, ClaimsRequest, PrepareResponse, PreparedDevice, UnprepareResponse};
use crate::api_request::request;
use crate::records;
use crate::rpc;
use api_machinery::names::is_dns1123_subdomain;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The services that the agent can call, the best one first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
/// File in the agent's folder with the names of the drivers that may have ResourceSlices.
const NAMES_FILE: &str = "dra-drivers.json";
/// Time limit of a call, as in the kubelet.
const CALL_MAX: Duration = Duration::from_secs(45);
/// A driver keeps its ResourceSlices for this time, so that it can be restarted (kubelet: `defaultWipingDelay`).
pub(super) const ABSENCE_MAX: Duration = Duration::from_secs(30);
/// Time between two checks of the drivers.
const PERIOD: Duration = Duration::from_secs(5);

pub(super) struct Driver {
    name: String,
    socket: PathBuf,
    service: &'static str,
    /// False if it has not accepted a connection at the last check.
    is_listening: AtomicBool,
}

pub(super) struct Drivers {
    slices: Api<ResourceSlice>,
    node_name: String,
    names_file: PathBuf,
    /// The newest one last. The plugin registry holds each driver as long as its socket exists.
    registered: Mutex<Vec<Weak<Driver>>>,
    /// By name.
    seen_at: Mutex<BTreeMap<String, Instant>>,
}

impl Driver {
    pub(super) async fn prepare(&self, claim: &ClaimId) -> Result<Vec<PreparedDevice>, String> {
        let method = "NodePrepareResources";
        let mut response: PrepareResponse = self.call(method, claim).await?;
        let result = response.claims.remove(&claim.uid);
        check(method, claim, result.as_ref().map(|result| result.error.as_str()))?;
        Ok(result.unwrap_or_default().devices)
    }

    pub(super) async fn unprepare(&self, claim: &ClaimId) -> Result<(), String> {
        let method = "NodeUnprepareResources";
        let response: UnprepareResponse = self.call(method, claim).await?;
        check(method, claim, response.claims.get(&claim.uid).map(|result| result.error.as_str()))
    }

    async fn call<R: Message + Default + 'static>(&self, method: &str, claim: &ClaimId) -> Result<R, String> {
        let path = format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service);
        let response =
            rpc::call_within(CALL_MAX, &self.socket, &path, ClaimsRequest { claims: vec![claim.clone()] }).await;
        response.map_err(|error| format!("{method}: {error}"))
    }
}

impl Drivers {
    pub(super) fn new(client: Client, root: &Path, node_name: &str) -> Self {
        let names_file = root.join(NAMES_FILE);
        let names: Vec<String> = records::read(&names_file).unwrap_or_default();
        Self {
            slices: Api::all(client),
            node_name: node_name.to_owned(),
            names_file,
            registered: Mutex::default(),
            seen_at: Mutex::new(names.into_iter().map(|name| (name, Instant::now())).collect()),
        }
    }

    /// The driver is registered until the result is dropped.
    pub(super) fn register(&self, name: &str, services: &[String], socket: PathBuf) -> Result<Arc<Driver>, String> {
        if !is_dns1123_subdomain(&name.to_ascii_lowercase()).is_empty() {
            return Err(format!("{name:?} is not a valid name of a driver"));
        }
        let service = SERVICES.into_iter().find(|known| services.iter().any(|service| service == known));
        let service =
            service.ok_or_else(|| format!("none of the services {services:?} is supported, only {SERVICES:?}"))?;
        let driver = Arc::new(Driver { name: name.to_owned(), socket, service, is_listening: AtomicBool::new(true) });
        self.mark_seen(name, Instant::now());
        let mut registered = self.registered.lock();
        registered.retain(|one| one.strong_count() > 0);
        registered.push(Arc::downgrade(&driver));
        Ok(driver)
    }

    /// Of two drivers with one name, as during an upgrade, the newer one counts, unless only the older one is listening.
    pub(super) fn get(&self, name: &str) -> Result<Arc<Driver>, String> {
        let instances = self.all().into_iter().filter(|driver| driver.name == name);
        // Of equal elements, `max_by_key` returns the last one.
        let driver = instances.max_by_key(|driver| driver.is_listening.load(Ordering::Relaxed));
        driver.ok_or_else(|| format!("DRA driver {name} is not registered"))
    }

    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(PERIOD).await;
            self.delete_abandoned_slices(Instant::now()).await;
        }
    }

    /// A driver that has crashed leaves its socket behind, so it counts as present only if it accepts a connection.
    pub(super) async fn delete_abandoned_slices(&self, now: Instant) {
        for driver in self.all() {
            let is_listening = rpc::is_listening(&driver.socket).await;
            driver.is_listening.store(is_listening, Ordering::Relaxed);
            if is_listening {
                self.mark_seen(&driver.name, now);
            }
        }
        let names: Vec<String> = self.seen_at.lock().keys().cloned().collect();
        for name in names {
            if !self.is_gone(&name, now) {
                continue;
            }
            let selector =
                ListParams::default().fields(&format!("spec.nodeName={},spec.driver={name}", self.node_name));
            let parameters = DeleteParams::default();
            match request("delete ResourceSlices", self.slices.delete_collection(&parameters, &selector)).await {
                Err(error) => tracing::warn!(driver = name, "{error}; retrying"),
                // It may have registered again meanwhile.
                Ok(_) if self.is_gone(&name, now) => {
                    let mut seen_at = self.seen_at.lock();
                    seen_at.remove(&name);
                    self.store(&seen_at);
                }
                Ok(_) => {}
            }
        }
    }

    fn all(&self) -> Vec<Arc<Driver>> {
        self.registered.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn is_gone(&self, name: &str, now: Instant) -> bool {
        self.seen_at.lock().get(name).is_some_and(|at| now.duration_since(*at) >= ABSENCE_MAX)
    }

    fn mark_seen(&self, name: &str, now: Instant) {
        let mut seen_at = self.seen_at.lock();
        if seen_at.insert(name.to_owned(), now).is_none() {
            self.store(&seen_at);
        }
    }

    fn store(&self, seen_at: &BTreeMap<String, Instant>) {
        if let Err(error) = records::write(&self.names_file, &Vec::from_iter(seen_at.keys())) {
            tracing::warn!("{error}");
        }
    }
}

/// `error` is from the driver's result for the claim, if it has returned one.
fn check(method: &str, claim: &ClaimId, error: Option<&str>) -> Result<(), String> {
    match error {
        Some("") => Ok(()),
        Some(error) => Err(format!("{method} failed for ResourceClaim {}: {error}", claim.name)),
        None => Err(format!("{method} skipped 1 ResourceClaims")),
    }
}
