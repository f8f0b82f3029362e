//! Limits concurrent work in total and per client address, so that one client cannot lock out the others.

use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A number of slots. Clones share them.
#[derive(Clone)]
pub struct Quota<K = IpAddr> {
    total_max: usize,
    per_client_max: usize,
    /// Clients with the same result count as one.
    identity: fn(K) -> K,
    /// Clients with the same result count as one for eviction only.
    group: Option<Arc<dyn Fn(K) -> K + Send + Sync>>,
    used: Arc<Mutex<Used<K>>>,
}

/// A slot of a quota. Dropping it releases the slot.
#[derive(Debug)]
pub struct Slot<K: Clone + Eq + Hash = IpAddr> {
    client: K,
    group: K,
    id: u64,
    evicted: CancellationToken,
    used: Arc<Mutex<Used<K>>>,
}

#[derive(Debug)]
struct Used<K> {
    total: usize,
    next_id: u64,
    /// The number of slots of each identity.
    by_client: HashMap<K, usize>,
    /// The slots of each group by their ID, each with its identity and the signal of its eviction.
    by_group: HashMap<K, BTreeMap<u64, (K, CancellationToken)>>,
}

impl Quota {
    /// A quota for clients outside of the cluster, each of which can have all addresses of an IPv6 /64. The pods of a node share one.
    pub fn per_network(total_max: usize, per_client_max: usize) -> Self {
        Self { identity: daemon::addresses::network, ..Self::new(total_max, per_client_max) }
    }

    /// A quota in which addresses with the same result of `group` count as one client for eviction. Each has its own limit.
    pub fn grouped(
        total_max: usize,
        per_client_max: usize,
        group: impl Fn(IpAddr) -> IpAddr + Send + Sync + 'static,
    ) -> Self {
        Self { group: Some(Arc::new(group)), ..Self::new(total_max, per_client_max) }
    }
}

impl<K: Clone + Eq + Hash> Quota<K> {
    pub fn new(total_max: usize, per_client_max: usize) -> Self {
        let used =
            Arc::new(Mutex::new(Used { total: 0, next_id: 0, by_client: HashMap::new(), by_group: HashMap::new() }));
        Self { total_max, per_client_max, identity: |client| client, group: None, used }
    }

    /// Returns `None` if one of the limits is reached.
    pub fn take(&self, client: K) -> Option<Slot<K>> {
        self.take_slot(client, false, CancellationToken::new())
    }

    /// Like [`Self::take`], but if all slots are used, the client with the most loses its oldest one, unless it would then have
    /// fewer than this client. All work of such a quota must run in [`Slot::hold`].
    pub fn take_or_evict(&self, client: K) -> Option<Slot<K>> {
        self.take_or_evict_with(client, CancellationToken::new())
    }

    /// Like [`Self::take_or_evict`], for work that holds several slots. It must end when the loss of one cancels `evicted`.
    pub fn take_or_evict_with(&self, client: K, evicted: CancellationToken) -> Option<Slot<K>> {
        self.take_slot(client, true, evicted)
    }

    /// Number of slots that the client holds.
    pub fn held(&self, client: K) -> usize {
        self.used.lock().by_client.get(&(self.identity)(client)).copied().unwrap_or(0)
    }

    /// Number of further slots that the client could take.
    pub fn available(&self, client: K) -> usize {
        let own = self.per_client_max - self.held(client);
        own.min(self.total_max - self.used.lock().total)
    }

    fn group_of(&self, client: K) -> K {
        match &self.group {
            Some(group) => group(client),
            None => client,
        }
    }

    fn take_slot(&self, client: K, may_evict: bool, evicted: CancellationToken) -> Option<Slot<K>> {
        let identity = (self.identity)(client.clone());
        let group = self.group_of(identity.clone());
        let mut used = self.used.lock();
        if used.by_client.get(&identity).copied().unwrap_or(0) >= self.per_client_max {
            return None;
        }
        if used.total >= self.total_max {
            if !may_evict {
                return None;
            }
            let own = used.by_group.get(&group).map_or(0, BTreeMap::len);
            let most = used.by_group.values_mut().max_by_key(|slots| slots.len())?;
            if most.len() <= own + 1 {
                return None;
            }
            let (_, (owner, signal)) = most.pop_first()?;
            signal.cancel();
            used.release(owner);
        }
        used.total += 1;
        *used.by_client.entry(identity.clone()).or_default() += 1;
        let id = used.next_id;
        used.next_id += 1;
        used.by_group.entry(group.clone()).or_default().insert(id, (identity, evicted.clone()));
        Some(Slot { client, group, id, evicted, used: Arc::clone(&self.used) })
    }
}

impl Slot {
    pub fn client(&self) -> IpAddr {
        self.client
    }

    /// Runs the work until it ends or another client gets the slot.
    pub async fn hold(self, work: impl Future<Output = ()>) {
        tokio::select! {
            () = self.evicted.cancelled() => {}
            () = work => {}
        }
    }
}

impl<K: Clone + Eq + Hash> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut guard = self.used.lock();
        let used = &mut *guard;
        // An evicted slot is no longer listed.
        let Some(slots) = used.by_group.get_mut(&self.group) else { return };
        if let Some((identity, _)) = slots.remove(&self.id) {
            if slots.is_empty() {
                used.by_group.remove(&self.group);
            }
            used.release(identity);
        }
    }
}

impl<K: Eq + Hash> Used<K> {
    fn release(&mut self, identity: K) {
        self.total -= 1;
        if let Entry::Occupied(mut count) = self.by_client.entry(identity) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_slots() {
        let quota: Quota = Quota::new(3, 2);
        let take = |client: u8| quota.take([10, 0, 0, client].into());
        let slots = [1, 1, 1, 2, 3].map(take);
        assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(slots);
        assert!(quota.used.lock().by_client.is_empty() && take(1).is_some());
    }

    #[tokio::test]
    async fn the_client_with_the_most_slots_loses_its_oldest_one() {
        let quota: Quota = Quota::new(3, 3);
        let take = |client: u8| quota.take_or_evict([10, 0, 0, client].into());
        let [oldest, others @ ..] = [1, 1, 1, 2, 2].map(take);
        assert_eq!(others.each_ref().map(Option::is_some), [true, true, true, false]);
        oldest.unwrap().hold(std::future::pending()).await;
        assert_eq!(quota.used.lock().total, 3);
        drop(others);
        assert!(quota.used.lock().by_group.is_empty());
        assert!(quota.used.lock().by_client.is_empty());
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_can_count_as_one_client() {
        let clients = ["2001:db8::1", "2001:db8::8000:0:0:2", "2001:db8:0:1::1", "::ffff:10.0.0.1", "::ffff:10.0.0.2"];
        for (quota, has_second) in [(Quota::per_network(9, 1), false), (Quota::new(9, 1), true)] {
            let slots = clients.map(|client| quota.take(client.parse().unwrap()));
            assert_eq!(slots.each_ref().map(Option::is_some), [true, has_second, true, true, true]);
            assert_eq!(slots[0].as_ref().unwrap().client().to_string(), clients[0]);
            drop(slots);
            assert!(quota.used.lock().by_client.is_empty());
        }
    }
}
