//! Cluster addresses of services.
//!
//! They come from the server's range for their IP family. If it is full, or a client requests an address outside of it, the
//! ranges of further ServiceCIDR objects are used once their condition `Ready` is true. They are preferred while the ServiceCIDR
//! with the server's range is being deleted, so that recreated services leave that range.

use super::claims::{Claims, Held, MANAGED_BY};
use super::networks::Networks;
use super::range::Range;
use crate::registry::strategy::Claim;
use api_machinery::value;
use api_storage::{ListOptions, ReadRevision, Resource, ResourceStore, Storage, StorageError};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::net::IpAddr;

/// Random attempts before the claimed addresses are listed; in a sparsely used range the first one succeeds.
const RANDOM_PICKS_MAX: u32 = 8;
/// Further ranges that are used; the others are ignored.
const FURTHER_RANGES_MAX: usize = 64;

/// Allocates cluster addresses.
#[derive(Clone, Debug)]
pub struct Addresses {
    networks: Networks,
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
    pub(crate) fn new(storage: &Storage, networks: Networks) -> Self {
        let resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
        let ranges = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);
        Self {
            networks,
            claims: Claims::new(storage, resource, "IPAddress", labels),
            ranges: storage.resource(ranges.uncached()),
        }
    }

    /// The ranges in the settings.
    pub fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.networks.iter().map(|network| network.trunc())
    }

    /// The first address: that of the `kubernetes` service.
    pub fn first(&self) -> IpAddr {
        self.networks.first_address()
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
        let base = self.base(address.is_ipv6());
        let is_known = Range::new(base).is_usable(address)
            || self.further_ranges(base).await?.into_iter().any(|range| range.is_usable(address));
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

    /// Claims any free address of this family, or of the only one that the cluster has.
    ///
    /// # Errors
    /// See [`AddressError`].
    pub async fn claim_any(
        &self,
        is_ipv6: bool,
        owner: &str,
        dry_run: bool,
    ) -> Result<(IpAddr, Option<Box<dyn Claim>>), AddressError> {
        let base = self.base(is_ipv6);
        let is_terminating = self.is_terminating(base).await?;
        if !is_terminating {
            match self.claim_any_of(Range::new(base), owner, dry_run).await {
                Err(AddressError::Full) => {}
                outcome => return outcome,
            }
        }
        for range in self.further_ranges(base).await?.into_iter().chain(is_terminating.then(|| Range::new(base))) {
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
        let taken = self.claims.names(owner).await?;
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

    /// The range of this family in the settings, or the only one.
    fn base(&self, is_ipv6: bool) -> IpNet {
        self.cidrs().find(|cidr| cidr.addr().is_ipv6() == is_ipv6).unwrap_or_else(|| self.networks.first().trunc())
    }

    /// True if the default ServiceCIDR has this range and is being deleted.
    async fn is_terminating(&self, base: IpNet) -> Result<bool, StorageError> {
        match self.ranges.get(None, "kubernetes", ReadRevision::Consistent).await {
            Ok(stored) => Ok(stored.is_deleting() && cidrs_of(&stored.decode()?).any(|cidr| cidr.trunc() == base)),
            Err(StorageError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The ranges of ready ServiceCIDR objects that have the IP family of `base`.
    async fn further_ranges(&self, base: IpNet) -> Result<Vec<Range>, StorageError> {
        let is_further = |cidr: &IpNet| cidr.trunc() != base && cidr.addr().is_ipv4() == base.addr().is_ipv4();
        let mut ranges = Vec::new();
        for stored in self.ranges.list(ListOptions::default()).await?.items {
            let object = stored.decode()?;
            if !is_ready(&object) {
                continue;
            }
            ranges.extend(cidrs_of(&object).filter(is_further).map(Range::new));
            if ranges.len() >= FURTHER_RANGES_MAX {
                break;
            }
        }
        Ok(ranges)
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

/// The ranges of a ServiceCIDR.
fn cidrs_of(object: &Value) -> impl Iterator<Item = IpNet> {
    value::items_at(object, &["spec", "cidrs"]).iter().filter_map(|cidr| cidr.as_str()?.parse().ok())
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
