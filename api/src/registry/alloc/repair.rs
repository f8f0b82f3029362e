//! Compares claims with services and corrects the claims.
//!
//! A crash or a write with an unknown outcome can leave a claim without a service. It is dropped once no write can
//! still need it. A service without a claim gets one, because another service could otherwise take its address. A claim
//! for the wrong service or in the format of earlier versions is rewritten. An IPAddress that a client has created for
//! another purpose is kept.

use super::claims::{Claims, StoredClaim};
use crate::registry::Registry;
use crate::resources::core::service::{addresses_of, node_ports_of};
use api_machinery::meta;
use api_machinery::status::Status;
use api_storage::{ListOptions, StorageError};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a claim without a service is dropped. Longer than the deadline of a write plus its last call of the store,
/// including one that timed out at a member without a quorum.
const UNOWNED_MAX: Duration = Duration::from_secs(180);
/// Length of the services that are decoded before the task yields.
const TURN_BYTES: usize = 128 * 1024;

/// State of the repair loop; call [`Self::run`] every few minutes.
#[derive(Debug, Default)]
pub struct Repair {
    addresses: Unowned,
    ports: Unowned,
}

/// Claims without a service: their revision, and when they were first seen. If a name is released and claimed again,
/// the new revision restarts the time.
type Unowned = HashMap<String, (i64, Instant)>;
/// The service (`namespace/name`) that has each name.
type Owners = HashMap<String, String>;

impl Repair {
    /// Compares claims and services once. Returns the number of dropped claims.
    ///
    /// # Errors
    /// The store failed; the next call compares again.
    pub async fn run(&mut self, registry: &Registry) -> Result<usize, Status> {
        let Some(services) = registry.kinds().stored("", "services") else { return Ok(0) };
        let fail = |error| services.status(&error, "");
        // Claims are listed first: the later list of services then has the service of each claim, unless its write is
        // in progress.
        let addresses = registry.addresses().claims();
        let ports = registry.node_ports().claims();
        let (taken_addresses, taken_ports) = (addresses.all().await.map_err(fail)?, ports.all().await.map_err(fail)?);
        let (mut address_owners, mut port_owners) = (Owners::new(), Owners::new());
        let mut turn_bytes = 0;
        for stored in services.store()?.list(ListOptions::default()).await.map_err(fail)?.items {
            turn_bytes += stored.json_bytes_max();
            if turn_bytes >= TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
            let service = stored.decode().map_err(fail)?;
            let owner = format!("{}/{}", meta::namespace(&service), meta::name(&service));
            for address in addresses_of(&service["spec"]) {
                add(&mut address_owners, address.to_string(), &owner);
            }
            for port in node_ports_of(&service["spec"]) {
                add(&mut port_owners, port.to_string(), &owner);
            }
        }
        let dropped = reconcile(addresses, taken_addresses, address_owners, &mut self.addresses).await;
        let more = reconcile(ports, taken_ports, port_owners, &mut self.ports).await;
        Ok(dropped.map_err(fail)? + more.map_err(fail)?)
    }
}

fn add(owners: &mut Owners, name: String, owner: &str) {
    let first = owners.entry(name.clone()).or_insert_with(|| owner.to_owned());
    if *first != owner {
        tracing::error!(name, %first, second = owner, "two services have the same address or node port");
    }
}

/// Corrects the claims of addresses or of ports. Returns the number of dropped claims.
async fn reconcile(
    claims: &Claims,
    taken: Vec<StoredClaim>,
    mut owners: Owners,
    unowned: &mut Unowned,
) -> Result<usize, StorageError> {
    let now = Instant::now();
    let before = std::mem::take(unowned);
    let mut dropped = 0;
    for one in taken {
        if let Some(owner) = owners.remove(&one.name) {
            if one.owner != owner {
                claims.rewrite(&one, &owner).await?;
            }
            continue;
        }
        if !one.is_managed {
            continue;
        }
        let known = before.get(&one.name).filter(|(revision, _)| *revision == one.revision);
        let since = known.map_or(now, |(_, since)| *since);
        if now - since >= UNOWNED_MAX {
            claims.release_at(&one.name, one.revision).await?;
            dropped += 1;
        } else {
            unowned.insert(one.name, (one.revision, since));
        }
    }
    for (name, owner) in owners {
        if claims.take(&name, &owner).await?.is_some() {
            tracing::warn!(name, owner, "a service had an address or node port without a claim");
        }
    }
    Ok(dropped)
}
