//! Node ports of services.

use super::claims::{Claims, Held};
use crate::registry::strategy::Claim;
use api_storage::{Resource, ResourceStore, Storage, StorageError};
use rand::RngExt;
use serde_json::Value;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// Random attempts before the claimed ports are listed.
const RANDOM_PICKS_MAX: u32 = 8;
/// Bounds on the size of the lowest part of the range, as in kube-apiserver. Its ports are left to clients that request
/// a specific one, and assigned automatically only when all others are taken.
const STATIC_BAND: (u16, u16) = (16, 128);

/// Allocates node ports.
#[derive(Clone, Debug)]
pub struct NodePorts {
    range: RangeInclusive<u16>,
    /// Ports that are never assigned automatically.
    pub(crate) reserved: BTreeSet<u16>,
    claims: Claims,
}

/// Reason why a port cannot be claimed, with kube-apiserver's message.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// Outside of the range.
    #[error("provided port is not in the valid range. The range of valid ports is {first}-{last}")]
    OutOfRange {
        /// First port of the range.
        first: u16,
        /// Last port of the range.
        last: u16,
    },
    /// A service already has the port.
    #[error("provided port is already allocated")]
    Taken,
    /// No port is free.
    #[error("range is full")]
    Full,
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl NodePorts {
    pub(crate) fn new(storage: &Storage, range: RangeInclusive<u16>) -> Self {
        let resource = Resource::new(super::PORTS_GROUP, "v1", "nodeports", "NodePort", false);
        Self { range, reserved: BTreeSet::new(), claims: Claims::new(storage, resource, "NodePort", |_| Value::Null) }
    }

    /// Claims one port for a service (`namespace/name`). A dry run stores nothing, but fails too if the port is taken.
    ///
    /// # Errors
    /// See [`PortError`].
    pub async fn claim(&self, port: u16, owner: &str, dry_run: bool) -> Result<Option<Box<dyn Claim>>, PortError> {
        if !self.range.contains(&port) {
            return Err(self.out_of_range());
        }
        let name = port.to_string();
        if dry_run {
            return if self.claims.is_taken(&name).await? { Err(PortError::Taken) } else { Ok(None) };
        }
        match self.claims.take(&name, owner).await? {
            Some(revision) => Ok(Some(Held::taken(&self.claims, name, revision))),
            None => Err(PortError::Taken),
        }
    }

    /// The error for a number outside of the range.
    pub(crate) fn out_of_range(&self) -> PortError {
        PortError::OutOfRange { first: *self.range.start(), last: *self.range.end() }
    }

    /// Claims any free port that is not in `held`, the ports that this write has already claimed. A dry run does not store its claims.
    /// `free` is empty for the first call of a write. It keeps the ports that were found free, so that further calls need not list all
    /// claims again.
    ///
    /// # Errors
    /// See [`PortError`].
    pub async fn claim_any(
        &self,
        owner: &str,
        held: &BTreeSet<u16>,
        free: &mut VecDeque<u16>,
        dry_run: bool,
    ) -> Result<(u16, Option<Box<dyn Claim>>), PortError> {
        match self.claim_first(owner, held, free, dry_run).await {
            Err(PortError::Full) => {}
            outcome => return outcome,
        }
        let (first, last) = (*self.range.start(), *self.range.end());
        let size = last.saturating_sub(first);
        let dynamic = first + (size / 32).clamp(STATIC_BAND.0, STATIC_BAND.1).min(size);
        for _ in 0..RANDOM_PICKS_MAX {
            let port = rand::rng().random_range(dynamic..=last);
            if held.contains(&port) || self.reserved.contains(&port) {
                continue;
            }
            match self.claim(port, owner, dry_run).await {
                Ok(claim) => return Ok((port, claim)),
                Err(PortError::Taken) => {}
                Err(error) => return Err(error),
            }
        }
        let taken = self.claims.names(owner).await?;
        free.extend((dynamic..=last).chain(first..dynamic).filter(|port| !taken.contains(&port.to_string())));
        self.claim_first(owner, held, free, dry_run).await
    }

    async fn claim_first(
        &self,
        owner: &str,
        held: &BTreeSet<u16>,
        free: &mut VecDeque<u16>,
        dry_run: bool,
    ) -> Result<(u16, Option<Box<dyn Claim>>), PortError> {
        while let Some(port) = free.pop_front() {
            if held.contains(&port) || self.reserved.contains(&port) {
                continue;
            }
            match self.claim(port, owner, dry_run).await {
                Ok(claim) => return Ok((port, claim)),
                Err(PortError::Taken) => {}
                Err(error) => return Err(error),
            }
        }
        Err(PortError::Full)
    }

    /// Releases a port of a service once the write that no longer needs it has succeeded.
    pub fn release_after(&self, port: u16, owner: &str) -> Box<dyn Claim> {
        Held::to_release(&self.claims, port.to_string(), owner)
    }

    /// Releases a port of a service that was deleted at revision `deleted_at`. Later claims of the port remain.
    ///
    /// # Errors
    /// The store failed; the repair loop releases the claim later.
    pub async fn release(&self, port: u16, owner: &str, deleted_at: i64) -> Result<(), StorageError> {
        self.claims.release(&port.to_string(), owner, deleted_at).await
    }

    /// The storage of the claims, which belongs to no kind.
    pub(crate) fn store(&self) -> &ResourceStore {
        self.claims.store()
    }

    pub(super) fn claims(&self) -> &Claims {
        &self.claims
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::ContinueKey;
    use std::sync::Arc;
    use store_client::MemoryStore;

    #[tokio::test]
    async fn reserved_ports_are_not_assigned_automatically() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let ports = NodePorts { reserved: BTreeSet::from([1, 3]), ..NodePorts::new(&storage, 1..=3) };
        for wanted in [Some(2), None] {
            let claimed = ports.claim_any("a/own", &BTreeSet::new(), &mut VecDeque::new(), false).await;
            assert_eq!(claimed.ok().map(|(port, _)| port), wanted);
        }
    }

    #[tokio::test]
    async fn a_write_lists_the_claims_again_only_after_it_has_tried_all_free_ports() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let ports = NodePorts::new(&storage, 1..=4);
        // Only port 4 is picked at random.
        let (held, mut free) = (BTreeSet::from([4]), VecDeque::new());
        ports.claim(1, "a/other", false).await.unwrap();
        for wanted in [Some(2), Some(3), Some(1), None] {
            let claimed = ports.claim_any("a/own", &held, &mut free, false).await;
            assert_eq!(claimed.ok().map(|(port, _)| port), wanted);
            ports.release(1, "a/other", i64::MAX).await.unwrap();
        }
    }
}
