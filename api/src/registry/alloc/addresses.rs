//! Cluster addresses of services.
//!
//! They come from the range in the server's settings. If it is full, or a client requests an address outside of it, the
//! ranges of further ServiceCIDR objects are used once their condition `Ready` is true.

use super::claims::{Claims, Held, MANAGED_BY};
use super::range::Range;
use crate::registry::strategy::Claim;
use api_machinery::value;
use api_storage::{ListOptions, Resource, ResourceStore, Storage, StorageError};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::net::IpAddr;

/// Random attempts before the claimed addresses are listed; in a sparsely used range the first one succeeds.
const RANDOM_PICKS_MAX: u32 = 8;
/// Further ranges that are used; the others are ignored.
const FURTHER_RANGES_MAX: usize = 64;

/// Allocates cluster addresses.
#[derive(Clone, Debug)]
pub struct Addresses {
    base: Range,
    claims: Claims,
    /// ServiceCIDR objects.
    ranges: ResourceStore,
}

/// Reason why an address cannot be claimed, with kube-apiserver's message.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// Outside of all ranges, or the network or broadcast address of one.
    #[error("the provided network does not match the current range")]
    OutOfRange,
    /// A service already has the address.
    #[error("provided IP is already allocated")]
    Taken,
    /// No address is free.
    #[error("range is full")]
    Full,
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Addresses {
    pub(crate) fn new(storage: &Storage, cidr: IpNet) -> Self {
        let resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
        let ranges = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);
        Self {
            base: Range::new(cidr),
            claims: Claims::new(storage, resource, "IPAddress", labels),
            ranges: storage.resource(ranges.uncached()),
        }
    }

    /// The range in the settings.
    pub fn cidr(&self) -> IpNet {
        self.base.cidr()
    }

    /// The first address: that of the `kubernetes` service.
    pub fn first(&self) -> IpAddr {
        self.base.at(1)
    }

    /// Claims one address for a service (`namespace/name`). A dry run stores nothing, but fails too if the address is
    /// taken.
    ///
    /// # Errors
    /// See [`AddressError`].
    pub async fn claim(
        &self,
        address: IpAddr,
        owner: &str,
        dry_run: bool,
    ) -> Result<Option<Box<dyn Claim>>, AddressError> {
        let is_known = self.base.is_usable(address)
            || self.further_ranges().await?.into_iter().any(|range| range.is_usable(address));
        if !is_known {
            return Err(AddressError::OutOfRange);
        }
        self.claim_unchecked(address, owner, dry_run).await
    }

    async fn claim_unchecked(
        &self,
        address: IpAddr,
        owner: &str,
        dry_run: bool,
    ) -> Result<Option<Box<dyn Claim>>, AddressError> {
        let name = address.to_string();
        if dry_run {
            return if self.claims.is_taken(&name).await? { Err(AddressError::Taken) } else { Ok(None) };
        }
        match self.claims.take(&name, owner).await? {
            Some(revision) => Ok(Some(Held::taken(&self.claims, name, revision))),
            None => Err(AddressError::Taken),
        }
    }

    /// Claims any free address.
    ///
    /// # Errors
    /// See [`AddressError`].
    pub async fn claim_any(
        &self,
        owner: &str,
        dry_run: bool,
    ) -> Result<(IpAddr, Option<Box<dyn Claim>>), AddressError> {
        match self.claim_any_of(self.base, owner, dry_run).await {
            Err(AddressError::Full) => {}
            outcome => return outcome,
        }
        for range in self.further_ranges().await? {
            match self.claim_any_of(range, owner, dry_run).await {
                Err(AddressError::Full) => {}
                outcome => return outcome,
            }
        }
        Err(AddressError::Full)
    }

    async fn claim_any_of(
        &self,
        range: Range,
        owner: &str,
        dry_run: bool,
    ) -> Result<(IpAddr, Option<Box<dyn Claim>>), AddressError> {
        for _ in 0..RANDOM_PICKS_MAX {
            let address = range.random();
            if !range.is_usable(address) {
                continue;
            }
            match self.claim_unchecked(address, owner, dry_run).await {
                Ok(claim) => return Ok((address, claim)),
                Err(AddressError::Taken) => {}
                Err(error) => return Err(error),
            }
        }
        let taken: HashSet<String> = self.claims.all().await?.into_iter().map(|taken| taken.name).collect();
        for address in range.all().filter(|address| range.is_usable(*address) && !taken.contains(&address.to_string()))
        {
            match self.claim_unchecked(address, owner, dry_run).await {
                Ok(claim) => return Ok((address, claim)),
                Err(AddressError::Taken) => {}
                Err(error) => return Err(error),
            }
        }
        Err(AddressError::Full)
    }

    /// The ranges of ready ServiceCIDR objects that have the IP family of the settings.
    async fn further_ranges(&self) -> Result<Vec<Range>, StorageError> {
        let mut ranges = Vec::new();
        for stored in self.ranges.list(ListOptions::default()).await?.items {
            let object = stored.decode()?;
            if !is_ready(&object) {
                continue;
            }
            let cidrs = value::items_at(&object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
            let parsed = cidrs.filter_map(|cidr| cidr.parse::<IpNet>().ok());
            ranges.extend(parsed.filter(|cidr| self.is_further(*cidr)).map(Range::new));
            if ranges.len() >= FURTHER_RANGES_MAX {
                break;
            }
        }
        Ok(ranges)
    }

    fn is_further(&self, cidr: IpNet) -> bool {
        let base = self.base.cidr();
        cidr.trunc() != base && cidr.addr().is_ipv4() == base.addr().is_ipv4()
    }

    /// Releases an address of a service once the write that no longer needs it has succeeded.
    pub fn release_after(&self, address: IpAddr, owner: &str) -> Box<dyn Claim> {
        Held::to_release(&self.claims, address.to_string(), owner)
    }

    /// Releases an address of a service that was deleted at revision `deleted_at`. Later claims of the address remain.
    ///
    /// # Errors
    /// The store failed; the repair loop releases the claim later.
    pub async fn release(&self, address: IpAddr, owner: &str, deleted_at: i64) -> Result<(), StorageError> {
        self.claims.release(&address.to_string(), owner, deleted_at).await
    }

    pub(super) fn claims(&self) -> &Claims {
        &self.claims
    }
}

/// True if services may get addresses of this ServiceCIDR.
fn is_ready(object: &Value) -> bool {
    let conditions = value::items_at(object, &["status", "conditions"]);
    let is_ready = conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    is_ready && object["metadata"]["deletionTimestamp"].is_null()
}

/// The labels that kube-apiserver puts on the IPAddress of a service.
fn labels(address: &str) -> Value {
    let family = if address.contains(':') { "IPv6" } else { "IPv4" };
    json!({"ipaddress.kubernetes.io/ip-family": family, MANAGED_BY.0: MANAGED_BY.1})
}
