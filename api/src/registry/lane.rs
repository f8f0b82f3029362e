//! The slow lane for long computations of requests, such as CEL rules that compare all items of a long list.
//!
//! The runtime cannot interrupt a task. With a few such requests per core, a client would delay all others, the controllers and the
//! health checks. So a computation is first tried with a small budget, and repeated in the lane if that is not enough.

use super::{Cx, Kind, Registry};
use crate::auth::UserInfo;
use crate::cpu_use;
use crate::filters::deadline;
use api_machinery::field::ErrorList;
use api_machinery::status::Status;
use api_storage::{FairSemaphore, StorageError, Stored};
use serde_json::Value;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Mutex, MutexGuard};

/// Longer stored objects take too long to decode for each request on the threads of the runtime. Callers use the lane, a cache or
/// [`Registry::wait_to_parse`].
pub(crate) const BRIEF_OBJECT_BYTES_MAX: usize = 32 * 1024;
/// A write whose body or stored object needs more memory than this when decoded (about 800 maps) waits for a turn of its user.
pub(crate) const BRIEF_DECODED_BYTES_MAX: usize = 512 * 1024;
/// Longer stored objects are converted to rows, scales and YAML in the lane. Formatting a label selector of 1 MB takes 0.1 s.
const BRIEF_CONVERSION_BYTES_MAX: usize = 256 * 1024;
/// The lane runs one computation per this many cores. Further ones wait, and keep the seats of their requests.
const CORES_PER_COMPUTATION: usize = 2;

#[derive(Debug)]
pub(crate) struct Lane {
    /// Seats limit the queues of the users.
    slots: FairSemaphore,
    /// Held by the one request without seats that may wait for a slot.
    unseated: Mutex<()>,
}

impl Default for Lane {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { slots: FairSemaphore::new(cores.div_ceil(CORES_PER_COMPUTATION)), unseated: Mutex::default() }
    }
}

impl Lane {
    /// Waits for a slot and runs `work`, while another thread takes over the tasks of this one.
    pub(crate) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _slot = self.slots.acquire().await;
        compute(work)
    }

    /// As [`Self::run`], for callers that have no queue of their own. At most one waiting computation of the owner is ahead of those
    /// of other owners. An owner that is alone can still use all slots.
    pub(crate) async fn run_for<T>(&self, owner: &str, work: impl FnOnce() -> T) -> T {
        let _slot = self.slots.acquire_for(owner).await;
        compute(work)
    }

    /// As [`Self::run_for`], but returns 504 if `work` has not begun at the deadline. Unlike reads, writes are not cancelled.
    pub(crate) async fn run_for_write<T>(&self, cx: &Cx<'_>, work: impl FnOnce() -> T) -> Result<T, Status> {
        let end = cx.deadline;
        // Boxed, because it would enlarge the futures of all writes.
        let run = Box::pin(self.run_for(cx.queue_owner(), move || end.check().map(|()| work())));
        tokio::time::timeout(end.time_left(), run).await.map_err(|_| deadline::timed_out())?
    }

    /// Waits until a request without seats may call [`Self::run`]. A user can have a thousand of them, which must not all be ahead
    /// of other requests.
    pub(crate) async fn unseated_turn(&self) -> MutexGuard<'_, ()> {
        self.unseated.lock().await
    }

    /// Takes all slots.
    #[cfg(test)]
    pub(crate) fn fill(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.slots.try_acquire_many(self.slots.available_permits() as u32).unwrap()
    }
}

impl Registry {
    /// Lets the requests of a user continue one by one, and other tasks and the network run between them. Call it before work of
    /// some milliseconds on a thread of the runtime.
    ///
    /// Seats do not limit such work: a request that never waits frees its seat before the next one asks for it, while thousands
    /// are ahead of other users in the queue of the runtime. Unlike in the lane, a user waits only for their own requests.
    pub(crate) async fn wait_for_turn(&self, user: &UserInfo) {
        let _turn = self.parse_turns.take(user, Duration::MAX).await;
        tokio::task::yield_now().await;
    }

    /// As [`Self::wait_for_turn`], if the object is large.
    pub(crate) async fn wait_to_parse(&self, user: &UserInfo, stored: &Stored) {
        if stored.json_bytes_max() > BRIEF_OBJECT_BYTES_MAX {
            // Boxed, because it would enlarge the futures of all requests.
            Box::pin(self.wait_for_turn(user)).await;
        }
    }

    /// Runs `work`, which converts an object of this length for a response, in the lane if the object is very large.
    pub(crate) async fn convert<T>(&self, user: &UserInfo, bytes: usize, work: impl FnOnce() -> T) -> T {
        if bytes <= BRIEF_CONVERSION_BYTES_MAX {
            return work();
        }
        // Boxed, because it would enlarge the futures of all requests.
        Box::pin(self.lane.run_for(user.owner(), work)).await
    }

    /// Decodes an object that a request only consults, such as the Node of a pod, after [`Self::wait_to_parse`].
    pub(crate) async fn decode_in_turn(&self, user: &UserInfo, stored: &Stored) -> Result<Value, StorageError> {
        self.wait_to_parse(user, stored).await;
        stored.decode()
    }

    /// The result of `validate`, which validates `new`. The schema of a custom kind or CEL in the object can make this take long.
    pub(super) async fn validated(
        &self,
        cx: &Cx<'_>,
        kind: &Kind,
        part: super::Part,
        new: &Value,
        old: Option<&Value>,
        validate: impl FnOnce() -> ErrorList,
    ) -> Result<ErrorList, Status> {
        if kind.strategy.is_slow_to_validate(new, old) {
            return self.lane.run_for_write(cx, validate).await;
        }
        let Some(custom) = kind.custom() else { return Ok(validate()) };
        match custom.validate_briefly(part, new, old) {
            Some(errors) => Ok(errors),
            None => self.lane.run_for_write(cx, validate).await,
        }
    }
}

/// Runs `work` while another thread takes over the tasks of this one.
pub(crate) fn compute<T>(work: impl FnOnce() -> T) -> T {
    cpu_use::uncharged(|| match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_tasks_run_during_a_computation() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (handle, (sender, receiver)) = (runtime.handle().clone(), std::sync::mpsc::sync_channel(1));
        let wait_for_other_task = move || {
            handle.spawn(async move { sender.send(()) });
            receiver.recv_timeout(std::time::Duration::from_secs(60))
        };
        let computation = runtime.spawn(async move { Lane::default().run(wait_for_other_task).await });
        runtime.block_on(computation).unwrap().unwrap();
    }

    #[tokio::test]
    async fn the_writes_of_controllers_take_turns_by_namespace() {
        use futures::StreamExt;
        let lane = &Lane::default();
        let user = UserInfo::new("system:serviceaccount:kube-system:job-controller", ["system:serviceaccounts"]);
        let (mut slots, mut writes) = (lane.fill(), futures::stream::FuturesUnordered::new());
        for namespace in ["busy", "busy", "busy", "other"] {
            let cx = Cx {
                now: jiff::Timestamp::UNIX_EPOCH,
                user: &user,
                namespace,
                subresource: None,
                dry_run: false,
                manager: Default::default(),
                request: None,
                deadline: deadline::Deadline::NONE,
            };
            writes.push(async move { lane.run_for_write(&cx, move || namespace).await.unwrap() });
            assert!(futures::poll!(writes.next()).is_pending());
        }
        drop(slots.split(1));
        assert_eq!(writes.collect::<Vec<_>>().await, ["busy", "other", "busy", "busy"]);
    }
}
