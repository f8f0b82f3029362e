//! Allocates the cluster IPs and node ports of services.

use super::families::{IPV4, IPV6, default_families};
use super::{INFO, has_node_ports, is_headless, needs_cluster_ip, needs_health_check, needs_node_ports, update};
use crate::admission;
use crate::bootstrap;
use crate::registry::Registry;
use crate::registry::alloc::{AddressError, PortError};
use crate::registry::options::DeleteOptions;
use crate::registry::strategy::{Cx, Hooks, Reservation};
use crate::resources::value::{existing_mut, int, list, name, namespace, set, texts};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gotext::quote;
use api_machinery::gvk::GroupKind;
use api_machinery::meta;
use api_machinery::names::SUBDOMAIN_BYTES_MAX;
use api_machinery::status::{Status, reason};
use async_trait::async_trait;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

/// Maximum number of addresses that are allocated for one service. Validation rejects services with more, but only after the
/// allocation; without this limit, an invalid service could briefly take all addresses.
const ADDRESSES_MAX: usize = 2;

pub(super) struct Allocation;

#[async_trait]
impl Hooks for Allocation {
    async fn begin_create(&self, cx: &Cx<'_>, registry: &Registry, new: &mut Value) -> Result<Reservation, Status> {
        allocate(cx, registry, new, &Value::Null).await
    }

    async fn begin_update(
        &self,
        cx: &Cx<'_>,
        registry: &Registry,
        new: &mut Value,
        old: &Value,
    ) -> Result<Reservation, Status> {
        // The preparation of an update runs after this hook, but changes the fields to be allocated, so it has to run here
        // too. It is idempotent.
        if let Some(spec) = existing_mut(new, "spec") {
            update::prepare(spec, &old["spec"]);
        }
        allocate(cx, registry, new, old).await
    }

    async fn after_delete(&self, registry: &Registry, object: Value) {
        let owner = format!("{}/{}", namespace(&object), name(&object));
        // Revision of the deletion. A new service of the same name may already have its own allocations, which are newer.
        let deleted_at = meta::resource_version(&object).parse().unwrap_or(0);
        let addresses: Vec<IpAddr> = addresses_of(&object["spec"]).collect();
        let ports: Vec<u16> = node_ports_of(&object["spec"]).collect();
        let (own_namespace, own_name) = (namespace(&object).to_owned(), name(&object).to_owned());
        drop(object);
        delete_endpoints(registry, &own_namespace, &own_name).await;
        for address in addresses {
            if let Err(error) = registry.addresses().release(address, &owner, deleted_at).await {
                tracing::warn!(%address, %error, "failed to release the address of a deleted service; the repair loop will release it");
            }
        }
        for port in ports {
            if let Err(error) = registry.node_ports().release(port, &owner, deleted_at).await {
                tracing::warn!(port, %error, "failed to release a node port of a deleted service; the repair loop will release it");
            }
        }
    }
}

/// Deletes the Endpoints of a deleted service, as kube-apiserver does. The endpoints controller would keep them if the service is
/// created again before its next sync.
async fn delete_endpoints(registry: &Registry, namespace: &str, name: &str) {
    let Some(kind) = registry.kinds().stored("", "endpoints") else { return };
    let (user, options) = (bootstrap::server(), DeleteOptions::default());
    let cx = bootstrap::own_write(&user, namespace);
    if let Err(status) = registry.delete(kind, &cx, name, &options).await
        && status.reason != reason::NOT_FOUND
    {
        tracing::warn!(namespace, name, error = %status.message, "failed to delete the Endpoints of a deleted service");
    }
}

/// Allocates the addresses and ports that `new` has but `old` has not, and releases those no longer used after the write.
async fn allocate(cx: &Cx<'_>, registry: &Registry, new: &mut Value, old: &Value) -> Result<Reservation, Status> {
    check_quotas(cx, registry, new, old).await?;
    let service = name(new).to_owned();
    // Each claim stores the name, which has not been validated yet. A truncated name still matches no valid service.
    let own = format!("{}/{}", cx.namespace, &service[..service.floor_char_boundary(SUBDOMAIN_BYTES_MAX)]);
    let Some(spec) = existing_mut(new, "spec") else { return Ok(Reservation::new()) };
    let mut write = Write {
        cx,
        registry,
        own,
        service,
        claims: Reservation::new(),
        ports: BTreeSet::new(),
        free_ports: VecDeque::new(),
    };
    match write.run(spec, &old["spec"]).await {
        Ok(()) => Ok(write.claims),
        Err(status) => {
            for claim in write.claims {
                claim.release().await;
            }
            Err(status)
        }
    }
}

/// Rejects a service with node ports that exceeds a quota, without charging it. The charge follows only after the allocation, so
/// rejected writes could otherwise keep all free ports claimed. The allocation does not change the usage of a service.
async fn check_quotas(cx: &Cx<'_>, registry: &Registry, new: &Value, old: &Value) -> Result<(), Status> {
    if has_node_ports(&new["spec"])
        && let Some(kind) = registry.kinds().stored("", "services")
    {
        let dry_run = Cx { dry_run: true, ..*cx };
        admission::charge(registry, kind, &dry_run, new, (!old.is_null()).then_some(old)).await?;
    }
    Ok(())
}

struct Write<'a> {
    cx: &'a Cx<'a>,
    registry: &'a Registry,
    own: String,
    service: String,
    claims: Reservation,
    /// The node ports that this write has claimed.
    ports: BTreeSet<u16>,
    /// Node ports that were free when this write listed the claims.
    free_ports: VecDeque<u16>,
}

impl Write<'_> {
    async fn run(&mut self, spec: &mut Value, old: &Value) -> Result<(), Status> {
        let cidrs = self.registry.addresses().cidrs();
        let configured: Vec<&str> = cidrs.map(|cidr| if cidr.addr().is_ipv6() { IPV6 } else { IPV4 }).collect();
        let errors = default_families(spec, old, &configured);
        if !errors.is_empty() {
            return Err(self.invalid(errors));
        }
        self.claim_given_addresses(spec, old).await?;
        self.claim_missing_addresses(spec, old, configured.len()).await?;
        if let Some((path, number)) = impossible_port(spec, old) {
            let text = self.registry.node_ports().out_of_range().to_string();
            return Err(self.invalid(Error::invalid(&path, number, text).into()));
        }
        if has_node_ports(spec) {
            self.claim_node_ports(spec, old).await?;
            self.claim_health_port(spec, old).await?;
        }
        let owned: BTreeSet<u16> = node_ports_of(old).collect();
        let kept: BTreeSet<u16> = node_ports_of(spec).collect();
        for port in owned.difference(&kept) {
            self.claims.push(self.registry.node_ports().release_after(*port, &self.own));
        }
        Ok(())
    }

    /// Claims the addresses that the client has added, and releases those that it has removed.
    async fn claim_given_addresses(&mut self, spec: &Value, old: &Value) -> Result<(), Status> {
        let addresses = self.registry.addresses();
        let stored: Vec<IpAddr> = addresses_of(old).collect();
        let kept = if needs_cluster_ip(spec) { list(spec, "clusterIPs").len() } else { 0 };
        for address in stored.iter().skip(kept) {
            self.claims.push(addresses.release_after(*address, &self.own));
        }
        if !needs_cluster_ip(spec) || is_headless(spec) {
            return Ok(());
        }
        // Validation rejects a change of the stored addresses.
        let added = addresses_of(spec).take(ADDRESSES_MAX).skip(stored.len());
        let wanted: Vec<IpAddr> = added.filter(|address| !stored.contains(address)).collect();
        for address in wanted {
            match addresses.claim(address, &self.own, self.cx.dry_run).await {
                Ok(claim) => self.claims.extend(claim),
                Err(AddressError::Storage(error)) => return Err(Status::internal_error(error.to_string())),
                Err(error) => {
                    let path = Path::of(&["spec", "clusterIPs"]);
                    let text = format!("failed to allocate IP {address}: {error}");
                    return Err(self.invalid(Error::invalid(&path, spec["clusterIPs"].clone(), text).into()));
                }
            }
        }
        Ok(())
    }

    /// Allocates an address for each family that has none.
    async fn claim_missing_addresses(
        &mut self,
        spec: &mut Value,
        old: &Value,
        families_max: usize,
    ) -> Result<(), Status> {
        if !needs_cluster_ip(spec) || is_headless(spec) || is_headless(old) {
            return Ok(());
        }
        for index in list(spec, "clusterIPs").len()..list(spec, "ipFamilies").len().min(families_max) {
            let is_ipv6 = spec["ipFamilies"][index] == IPV6;
            let (address, claim) = match self.registry.addresses().claim_any(is_ipv6, &self.own, self.cx.dry_run).await
            {
                Ok(claimed) => claimed,
                Err(error) => {
                    let text = format!("failed to allocate a serviceIP for Service {}: {error}", quote(&self.service));
                    return Err(Status::internal_error(text));
                }
            };
            self.claims.extend(claim);
            let all = [list(spec, "clusterIPs"), &[json!(address.to_string())]].concat();
            set(spec, "clusterIP", all[0].clone());
            set(spec, "clusterIPs", all);
        }
        Ok(())
    }

    /// Allocates node ports. As in kube-apiserver, ports with the same number but different protocols get the same one only
    /// in a create, and only an update can request one node port for ports with different numbers.
    async fn claim_node_ports(&mut self, spec: &mut Value, old: &Value) -> Result<(), Status> {
        let all = needs_node_ports(spec);
        let mut claimed: BTreeSet<u16> = traffic_ports_of(old).collect();
        let mut shared: BTreeMap<i64, u16> = BTreeMap::new();
        let mut holders: BTreeMap<u16, i64> = BTreeMap::new();
        for port in list(spec, "ports") {
            if let Some(number) = node_port(port) {
                shared.entry(int(port, "port").unwrap_or(0)).or_insert(number);
            }
        }
        let count = list(spec, "ports").len();
        for index in 0..count {
            let port = &spec["ports"][index];
            let service_port = int(port, "port").unwrap_or(0);
            let of_other_protocol = shared.get(&service_port).copied().filter(|_| old.is_null());
            let number = match node_port(port).or(of_other_protocol) {
                Some(number) if node_port(port).is_some() || all => number,
                None if all => {
                    let number = self.claim_any_port().await?;
                    claimed.insert(number);
                    shared.insert(service_port, number);
                    number
                }
                _ => continue,
            };
            let holder = *holders.entry(number).or_insert(service_port);
            if old.is_null() && holder != service_port {
                let path = Path::of(&["spec", "ports"]).index(index).child("nodePort");
                return Err(self.invalid(Error::invalid(&path, number, PortError::Taken.to_string()).into()));
            }
            if !claimed.contains(&number) {
                self.claim_port(number, &Path::of(&["spec", "ports"]).index(index).child("nodePort")).await?;
                claimed.insert(number);
            }
            set(&mut spec["ports"][index], "nodePort", number);
        }
        Ok(())
    }

    async fn claim_health_port(&mut self, spec: &mut Value, old: &Value) -> Result<(), Status> {
        if !needs_health_check(spec) {
            return Ok(());
        }
        match port_at(spec, "healthCheckNodePort") {
            Some(number) if port_at(old, "healthCheckNodePort") == Some(number) => Ok(()),
            Some(number) => self.claim_port(number, &Path::of(&["spec", "healthCheckNodePort"])).await,
            None => {
                let number = self.claim_any_port().await?;
                set(spec, "healthCheckNodePort", number);
                Ok(())
            }
        }
    }

    async fn claim_any_port(&mut self) -> Result<u16, Status> {
        self.cx.deadline.check()?;
        match self.registry.node_ports().claim_any(&self.own, &self.ports, &mut self.free_ports, self.cx.dry_run).await
        {
            Ok((number, claim)) => {
                self.ports.insert(number);
                self.claims.extend(claim);
                Ok(number)
            }
            Err(error) => Err(Status::internal_error(format!("failed to allocate a nodePort: {error}"))),
        }
    }

    async fn claim_port(&mut self, number: u16, path: &Path) -> Result<(), Status> {
        self.cx.deadline.check()?;
        match self.registry.node_ports().claim(number, &self.own, self.cx.dry_run).await {
            Ok(claim) => {
                self.ports.insert(number);
                self.claims.extend(claim);
                Ok(())
            }
            Err(PortError::Storage(error)) => Err(Status::internal_error(error.to_string())),
            Err(error) => Err(self.invalid(Error::invalid(path, number, error.to_string()).into())),
        }
    }

    fn invalid(&self, errors: ErrorList) -> Status {
        Status::invalid(GroupKind { group: INFO.group, kind: INFO.kind }, &self.service, &errors)
    }
}

/// Cluster IPs of a service.
pub(crate) fn addresses_of(spec: &Value) -> impl Iterator<Item = IpAddr> + '_ {
    let all = texts(spec, "clusterIPs");
    all.filter_map(|address| address.parse().ok()).filter(|_| needs_cluster_ip(spec))
}

/// Node ports of a service, including that for health checks.
pub(crate) fn node_ports_of(spec: &Value) -> impl Iterator<Item = u16> + '_ {
    traffic_ports_of(spec).chain(port_at(spec, "healthCheckNodePort"))
}

/// Node ports in `ports`. Those of an ExternalName service are valid, but have no effect.
fn traffic_ports_of(spec: &Value) -> impl Iterator<Item = u16> + '_ {
    list(spec, "ports").iter().filter_map(node_port).filter(|_| has_node_ports(spec))
}

/// The first requested node port that is negative or above 65535, which the allocation would take for an absent one. Numbers
/// that the stored service has are tolerated, so that its finalizers can be removed.
fn impossible_port(spec: &Value, old: &Value) -> Option<(Path, i64)> {
    if !has_node_ports(spec) {
        return None;
    }
    let stored: BTreeSet<i64> =
        list(old, "ports").iter().filter_map(|port| int(port, "nodePort")).filter(|_| has_node_ports(old)).collect();
    let is_impossible = |number: &i64| u16::try_from(*number).is_err();
    for (index, port) in list(spec, "ports").iter().enumerate() {
        if let Some(number) = int(port, "nodePort").filter(|number| is_impossible(number) && !stored.contains(number)) {
            return Some((Path::of(&["spec", "ports"]).index(index).child("nodePort"), number));
        }
    }
    let number = int(spec, "healthCheckNodePort").filter(|number| is_impossible(number) && needs_health_check(spec))?;
    Some((Path::of(&["spec", "healthCheckNodePort"]), number))
}

fn node_port(port: &Value) -> Option<u16> {
    port_at(port, "nodePort")
}

fn port_at(object: &Value, key: &str) -> Option<u16> {
    int(object, key).and_then(|number| u16::try_from(number).ok()).filter(|number| *number != 0)
}

#[cfg(test)]
mod tests;
