//! Limits the number of requests in flight, for reads and writes separately, if priority and fairness are off.

use crate::auth::user::{MASTERS, NODES, UserInfo};
use crate::filters::request_info::RequestInfo;
use crate::metrics;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Concurrent reads (kube-apiserver's default). Above this, users other than `system:masters` get 429 with Retry-After.
pub const READS_IN_FLIGHT_MAX: usize = 400;
/// Concurrent writes (kube-apiserver's default). Above this, users other than `system:masters` get 429 with Retry-After.
pub const WRITES_IN_FLIGHT_MAX: usize = 200;
/// Divisor of the slots: one user gets at most half of them; see [`UserInfo::owner`].
pub const USER_PART: usize = 2;
/// Divisor of the slots: a quarter is reserved for nodes and the control plane, which must be able to renew their leases
/// while workloads are busy.
pub const RESERVED_PART: usize = 4;
/// Divisor of the slots: one node gets at most an eighth, so that a compromised one cannot keep others from renewing their
/// leases.
pub const NODE_PART: usize = 8;
/// Requests of a user are counted in one counter per row, chosen by a hash of the name. The user is at its limit when both
/// counters are, so a user that shares only one counter with a busy user still gets slots.
const COUNTERS_PER_ROW: usize = 1024;
const ROWS: usize = 2;

/// The numbers of requests in flight.
#[derive(Debug)]
pub struct InFlight {
    reads: Arc<Pool>,
    writes: Arc<Pool>,
    /// Random, so that a client cannot choose a name that shares its counters with another user.
    hasher: RandomState,
}

/// The slots for reads or for writes.
#[derive(Debug)]
pub struct Pool {
    max: usize,
    taken: AtomicUsize,
    taken_by_user: [Vec<AtomicUsize>; ROWS],
}

impl Default for InFlight {
    fn default() -> Self {
        Self::new(READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX)
    }
}

/// There is no free slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

impl InFlight {
    /// Limits that differ from kube-apiserver's.
    pub fn new(reads_max: usize, writes_max: usize) -> Self {
        let pool = |max| {
            let row = |_| std::iter::repeat_with(AtomicUsize::default).take(COUNTERS_PER_ROW).collect();
            Arc::new(Pool { max, taken: AtomicUsize::default(), taken_by_user: std::array::from_fn(row) })
        };
        Self { reads: pool(reads_max), writes: pool(writes_max), hasher: RandomState::new() }
    }

    /// Takes a slot.
    ///
    /// # Errors
    /// None is free for this user.
    pub fn enter(&self, info: &RequestInfo, user: &UserInfo) -> Result<Slot, Full> {
        let is_write = !info.verb().is_read();
        let pool = if is_write { &self.writes } else { &self.reads };
        let counters = self.counters(user);
        let slot = Slot { pool: Arc::clone(pool), counters, is_write };
        metrics::in_flight(is_write).inc();
        let taken = pool.taken.fetch_add(1, Ordering::Relaxed);
        let taken_by_user = pool.of_user(counters).map(|counter| counter.fetch_add(1, Ordering::Relaxed));
        let (max, user_max) = pool.limits(user);
        if taken < max && taken_by_user.iter().any(|taken| *taken < user_max) { Ok(slot) } else { Err(Full) }
    }

    /// The user's counter in each row.
    fn counters(&self, user: &UserInfo) -> [usize; ROWS] {
        let hash = self.hasher.hash_one(user.owner()) as usize;
        [hash % COUNTERS_PER_ROW, hash / COUNTERS_PER_ROW % COUNTERS_PER_ROW]
    }
}

impl Pool {
    fn of_user(&self, counters: [usize; ROWS]) -> [&AtomicUsize; ROWS] {
        std::array::from_fn(|row| &self.taken_by_user[row][counters[row]])
    }

    /// The limits for a request of this user: for the slots of all users together, and for those of the user.
    fn limits(&self, user: &UserInfo) -> (usize, usize) {
        if user.in_group(MASTERS) {
            (usize::MAX, usize::MAX)
        } else if user.in_group(NODES) {
            (self.max, self.max.div_ceil(NODE_PART))
        } else if is_component(user) {
            (self.max, self.max)
        } else {
            (self.max - self.max / RESERVED_PART, self.max.div_ceil(USER_PART))
        }
    }
}

/// True for users of the control plane.
fn is_component(user: &UserInfo) -> bool {
    user.name.starts_with("system:kube-") || user.in_group("system:serviceaccounts:kube-system")
}

/// The slot of a request; released when dropped.
#[derive(Debug)]
pub struct Slot {
    pool: Arc<Pool>,
    /// The counters of the user.
    counters: [usize; ROWS],
    /// True for a write, false for a read.
    is_write: bool,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pool.taken.fetch_sub(1, Ordering::Relaxed);
        for counter in self.pool.of_user(self.counters) {
            counter.fetch_sub(1, Ordering::Relaxed);
        }
        metrics::in_flight(self.is_write).dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::Method;

    fn info(method: Method, path: &str, query: &str) -> RequestInfo {
        RequestInfo::from_parts(&method, path, query).expect("a good path")
    }

    // proves: OP-02
    #[test]
    fn reads_and_writes_have_separate_limits() {
        let slots = InFlight::new(1, 1);
        let user = UserInfo::new("jane", ["dev"]);
        let (read, write) = (info(Method::GET, "/api/v1/pods", ""), info(Method::POST, "/api/v1/pods", ""));
        let first = slots.enter(&read, &user).expect("one slot for reads");
        assert_eq!(slots.enter(&read, &user).err(), Some(Full));
        let _write = slots.enter(&write, &user).expect("writes are counted separately");
        assert_eq!(slots.enter(&write, &user).err(), Some(Full));
        let admin = UserInfo::new("root", [MASTERS]);
        let _admin = slots.enter(&read, &admin).expect("masters have no limit");
        drop(first);
        assert_eq!(slots.enter(&read, &user).err(), Some(Full), "the admin's request still counts");
        drop(_admin);
        assert!(slots.enter(&read, &user).is_ok());
    }

    // proves: OP-02
    #[test]
    fn workloads_leave_slots_to_each_other_and_to_the_control_plane() {
        let slots = InFlight::new(16, 16);
        let write = info(Method::POST, "/api/v1/pods", "");
        let enter = |user: &UserInfo| slots.enter(&write, user);
        let take = |user: &UserInfo| std::iter::from_fn(|| enter(user).ok()).collect::<Vec<_>>();
        let (pod, other) = (UserInfo::new("system:serviceaccount:a:pod", ["a"]), UserInfo::new("jane", ["b"]));
        let scheduler = UserInfo::new("system:kube-scheduler", ["c"]);
        let by_pod = take(&pod);
        let by_other = take(&other);
        let by_scheduler = take(&scheduler);
        assert_eq!([by_pod.len(), by_other.len(), by_scheduler.len()], [8, 4, 4]);
        drop(by_pod);
        assert!(enter(&pod).is_ok());
    }

    #[test]
    fn the_service_accounts_of_a_namespace_share_their_slots() {
        let (slots, write) = (InFlight::new(16, 16), info(Method::POST, "/api/v1/pods", ""));
        let enter = |namespace: &str, name: &str| slots.enter(&write, &UserInfo::service_account(namespace, name, ""));
        let _taken: Vec<_> = std::iter::from_fn(|| enter("a", "first").ok()).collect();
        assert_eq!(enter("a", "second").err(), Some(Full));
        assert!(enter("b", "first").is_ok());
    }

    #[test]
    fn one_node_leaves_slots_to_the_others() {
        let slots = InFlight::new(16, 16);
        let write = info(Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n", "");
        let enter = |user: &UserInfo| slots.enter(&write, user);
        let node = |number: usize| UserInfo::new(format!("system:node:n{number}"), [NODES]);
        let greedy = node(0);
        let taken: Vec<_> = std::iter::from_fn(|| enter(&greedy).ok()).collect();
        assert_eq!(taken.len(), 2);
        let [first, second] = slots.counters(&greedy);
        let shares_one = |other: &UserInfo| {
            let counters = slots.counters(other);
            counters[0] == first && counters[1] != second
        };
        let neighbour = (1..).map(node).find(shares_one).expect("there are enough names");
        assert!(enter(&neighbour).is_ok(), "one counter in common is not the same user");
    }
}
