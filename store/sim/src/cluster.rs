//! Starts, stops and crashes members.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use daemon::{Spawner, Supervisor};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use store_client::Store;
use store_simulated::simulation::process::Process;
use store_simulated::{Config, DiskLimits, Inputs, Member};
use store_types::version;
use store_wal::disk::{Fault, MemoryDisk};
use tempfile::TempDir;

use crate::disk::log_environment;
use crate::network::Network;
use crate::reference::Reference;
use crate::trace::Trace;

/// Small, so that segments are rotated, purged and recycled all the time.
pub const SEGMENT_BYTES: u64 = 32 << 10;
/// Longest duration of a write on a healthy disk: long enough that writes are under way in many crashes.
pub const DISK_LATENCY_MAX: Duration = Duration::from_millis(5);
/// Log bytes between two flushes of the state: small for the same reason.
pub const FLUSH_LOG_BYTES: u64 = 32 << 10;
/// Few, so that a member that was away for a while needs a snapshot.
pub const CATCH_UP_ENTRIES: u64 = 40;
/// Little, so that a slow follower needs one too.
pub const FOLLOWER_LOG_BYTES: u64 = 128 << 10;
/// Any free space is enough until [`Process::set_disk_full`].
const DISK_LIMITS: DiskLimits = DiskLimits { free_bytes_min: 1 << 20, reserve_bytes: 64 << 10 };
/// A shutdown that takes longer is a failure.
const SHUT_DOWN_LIMIT: Duration = Duration::from_secs(60);
/// Wall clock of a member whose clock is right, in milliseconds since 1970, when the run begins.
const BEGIN_UNIX_MS: i64 = 1_800_000_000_000;

/// Part of the error with which a removed member ends.
pub const REMOVED: &str = "was removed from the cluster";

/// A running member.
pub struct Running {
    pub member: Member,
    /// Its store, for clients. Calls must run in the process.
    pub store: Arc<dyn Store>,
    pub process: Process,
    /// Number of this start of the member, from 1.
    pub start_number: u64,
    supervisor: Supervisor,
}

/// The part of a member in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Added or to be added to the running cluster, and never started.
    New,
    Member,
    /// Being removed: it may end by itself.
    Leaving,
    /// Removed, or to be removed because its disk is lost. It is not started again.
    Gone,
}

struct MemberSlot {
    name: String,
    /// All members when this one was created, with their peer URLs.
    initial_cluster: Vec<(String, String)>,
    /// True if it joins a running cluster.
    joins: bool,
    role: Role,
    disk: MemoryDisk,
    starts: u64,
    supported_version: u8,
    latency_max: Arc<Mutex<Duration>>,
    /// Error of the wall clock.
    clock_offset_ms: Arc<AtomicI64>,
    /// From the beginning of a start until the crash is over.
    process: Option<Process>,
    /// Set when the start has succeeded.
    running: Option<Arc<Running>>,
}

/// All members, running or not.
pub struct Cluster {
    root: TempDir,
    pub trace: Trace,
    /// The network between them.
    pub network: Arc<Network>,
    pub reference: Arc<Reference>,
    slots: Mutex<Vec<MemberSlot>>,
    random: Mutex<StdRng>,
}

impl Cluster {
    /// Creates a cluster whose members were never started.
    pub fn new(members: usize, seed: u64, trace: Trace) -> std::io::Result<Cluster> {
        let mut random = StdRng::seed_from_u64(seed);
        let network = Network::new(random.random(), trace.clone());
        let all: Vec<_> = (0..members).map(|number| (name(number), peer_url(number))).collect();
        let slots = (0..members).map(|number| MemberSlot::new(number, Role::Member, all.clone(), random.random()));
        let slots = Mutex::new(slots.collect());
        let reference = Reference::new(trace.clone());
        Ok(Cluster { root: state_root()?, trace, network, reference, slots, random: Mutex::new(random) })
    }

    /// Creates a member that will join the running cluster. Returns its number.
    pub fn add(&self) -> usize {
        let seed = self.random.lock().random();
        let mut slots = self.slots.lock();
        let number = slots.len();
        let known = (0..number).filter(|number| slots[*number].role == Role::Member).chain([number]);
        let known = known.map(|number| (name(number), peer_url(number))).collect();
        slots.push(MemberSlot::new(number, Role::New, known, seed));
        number
    }

    /// Number of members that ever existed.
    pub fn len(&self) -> usize {
        self.slots.lock().len()
    }

    /// Always false: a cluster has members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The member, if it runs.
    pub fn running(&self, number: usize) -> Option<Arc<Running>> {
        self.slots.lock()[number].running.clone().filter(|running| !running.process.is_killed())
    }

    /// All members that run, with their numbers.
    pub fn all_running(&self) -> Vec<(usize, Arc<Running>)> {
        (0..self.len()).filter_map(|number| Some((number, self.running(number)?))).collect()
    }

    /// All members that run, without those that have ended because they were removed.
    pub fn available(&self) -> Vec<(usize, Arc<Running>)> {
        let mut running = self.all_running();
        running.retain(|(number, _)| !self.has_left(*number));
        running
    }

    /// Numbers of the members with this role.
    pub fn with_role(&self, role: Role) -> Vec<usize> {
        let slots = self.slots.lock();
        (0..slots.len()).filter(|number| slots[*number].role == role).collect()
    }

    /// Numbers of the members that an operator starts again after a crash.
    pub fn restartable(&self) -> Vec<usize> {
        let slots = self.slots.lock();
        (0..slots.len()).filter(|number| matches!(slots[*number].role, Role::Member | Role::Leaving)).collect()
    }

    pub fn role(&self, number: usize) -> Role {
        self.slots.lock()[number].role
    }

    pub fn set_role(&self, number: usize, role: Role) {
        self.slots.lock()[number].role = role;
    }

    /// True from the beginning of a start until the process ends.
    pub fn is_up(&self, number: usize) -> bool {
        self.slots.lock()[number].process.as_ref().is_some_and(|process| !process.is_killed())
    }

    /// The disk of a member's log.
    pub fn disk(&self, number: usize) -> MemoryDisk {
        self.slots.lock()[number].disk.clone()
    }

    /// Sets the longest duration of a write to the log of a member.
    pub fn set_disk_latency(&self, number: usize, latency_max: Duration) {
        *self.slots.lock()[number].latency_max.lock() = latency_max;
    }

    /// Sets the newest cluster version that a member supports from its next start on, as a change of its release would do.
    pub fn set_supported_version(&self, number: usize, version: u8) {
        self.slots.lock()[number].supported_version = version;
    }

    /// Sets the error of a member's wall clock.
    pub fn set_clock_offset(&self, number: usize, milliseconds: i64) {
        self.slots.lock()[number].clock_offset_ms.store(milliseconds, Ordering::Relaxed);
    }

    /// Injects a fault into a later operation on the disk of the log.
    pub fn break_disk(&self, number: usize, operations_ahead: u64, fault: Fault) {
        let disk = self.disk(number);
        disk.inject(disk.operations() + operations_ahead, fault);
    }

    /// Deletes log and state of a member that does not run.
    pub fn wipe(&self, number: usize) -> std::io::Result<()> {
        let seed = self.random.lock().random();
        let mut slots = self.slots.lock();
        let slot = &mut slots[number];
        slot.disk = MemoryDisk::new(seed);
        let directory = self.data_dir(&slot.name, slot.starts);
        if directory.exists() { std::fs::remove_dir_all(directory) } else { Ok(()) }
    }

    /// Starts a member, unless it runs or is [`Role::Gone`].
    pub async fn start(&self, number: usize) -> Result<(), String> {
        if self.is_up(number) || self.slots.lock()[number].role == Role::Gone {
            return Ok(());
        }
        let process = Process::new(self.reference.observer(number));
        let (config, start_number) = self.next_start(number, &process).map_err(|error| error.to_string())?;
        let name = config.name.clone();
        let spawner = process.clone();
        let supervisor = Supervisor::with_spawner(Spawner::new(move |task| spawner.spawn(task)));
        let owner = supervisor.clone();
        let started = process.spawn(async move { store_simulated::start(config, &owner).await }).await;
        let started = started.map_err(|_| format!("{name} ended while it started"));
        let member = started.and_then(|started| started.map_err(|error| format!("{name} does not start: {error}")));
        let is_current = {
            let slot = &self.slots.lock()[number];
            slot.starts == start_number && slot.process.is_some()
        };
        match member {
            // It has crashed meanwhile.
            _ if !is_current => Err(format!("{name} ended while it started")),
            Err(error) => {
                self.crash(number);
                Err(error)
            }
            Ok(member) => {
                let store = member.client();
                let running = Arc::new(Running { member, store, process, start_number, supervisor });
                self.slots.lock()[number].running = Some(running);
                Ok(())
            }
        }
    }

    /// Simulates a power failure of a member: its disks keep what was synced.
    pub fn crash(&self, number: usize) {
        let (process, running) = {
            let slot = &mut self.slots.lock()[number];
            (slot.process.take(), slot.running.take())
        };
        if let Some(process) = process {
            process.kill();
            drop(running);
            self.cut_power(number);
        }
    }

    /// Stops a member as an operator does.
    pub async fn stop(&self, number: usize) -> Result<(), String> {
        let Some(running) = self.running(number) else { return Ok(()) };
        running.process.resume();
        let stopping = running.process.run(running.member.shut_down());
        let stopped = tokio::select! {
            biased;
            () = running.process.killed() => Ok(()),
            stopped = tokio::time::timeout(SHUT_DOWN_LIMIT, stopping) => stopped,
        };
        drop(running);
        self.crash(number);
        stopped.map_err(|_| format!("member {number} hangs during its shutdown"))
    }

    /// The error that ended a running member, unless it ended because it was removed from the cluster.
    pub fn own_failure(&self, number: usize) -> Option<String> {
        let failure = self.running(number)?.supervisor.failure()?;
        let may_end = matches!(self.slots.lock()[number].role, Role::Leaving | Role::Gone);
        let is_expected = may_end && failure.contains(REMOVED);
        (!is_expected).then(|| format!("member {number} ended by itself: {failure}"))
    }

    /// True if a member does not run, or has ended because it was removed from the cluster.
    pub fn has_left(&self, number: usize) -> bool {
        let failure = self.running(number).map(|running| running.supervisor.failure());
        failure.is_none_or(|failure| failure.is_some_and(|failure| failure.contains(REMOVED)))
    }

    /// Members that have ended by themselves, because a disk failed.
    pub fn ended(&self) -> Vec<usize> {
        let slots = self.slots.lock();
        let has_ended = |slot: &MemberSlot| slot.process.as_ref().is_some_and(Process::is_killed);
        (0..slots.len()).filter(|number| has_ended(&slots[*number])).collect()
    }

    /// Loses what was not synced.
    fn cut_power(&self, number: usize) {
        let seed = self.random.lock().random();
        let mut slots = self.slots.lock();
        slots[number].disk = slots[number].disk.reboot(seed);
    }

    /// Moves the data directory to a new place, where tasks of the last process that still exist cannot reach it.
    fn next_start(&self, number: usize, process: &Process) -> std::io::Result<(Config, u64)> {
        let random = Arc::new(Mutex::new(StdRng::seed_from_u64(self.random.lock().random())));
        let mut slots = self.slots.lock();
        let slot = &mut slots[number];
        let old = self.data_dir(&slot.name, slot.starts);
        slot.starts += 1;
        slot.process = Some(process.clone());
        let data_dir = self.data_dir(&slot.name, slot.starts);
        if old.exists() {
            std::fs::rename(&old, &data_dir)?;
            // The last process may still hold its lock.
            let lock = data_dir.join("lock");
            if lock.exists() {
                std::fs::remove_file(lock)?;
            }
        }
        let (clock, offset) = (self.trace.clone(), Arc::clone(&slot.clock_offset_ms));
        let unix_ms = move || {
            let now = BEGIN_UNIX_MS + (clock.microseconds() / 1000) as i64 + offset.load(Ordering::Relaxed);
            now.unsigned_abs()
        };
        let numbers = Arc::clone(&random);
        let config = Config {
            name: slot.name.clone(),
            initial_cluster: slot.initial_cluster.clone(),
            joins_existing_cluster: slot.joins,
            auto_compaction_retention: Duration::ZERO,
            disk_limits: DISK_LIMITS,
            // Stalls are measured with the real clock, which must not influence a run.
            disk_stall_timeout: Duration::MAX,
            catch_up_entries: CATCH_UP_ENTRIES,
            follower_log_bytes: FOLLOWER_LOG_BYTES,
            flush_log_bytes: FLUSH_LOG_BYTES,
            segment_bytes: SEGMENT_BYTES,
            supported_version: slot.supported_version,
            // A server sets this and a separate store does not, so members differ and change it at each start.
            has_slow_writers: (number as u64 + slot.starts).is_multiple_of(2),
            transport: Some(self.network.port(process.clone(), peer_url(number))),
            log_environment: Some(log_environment(process, slot.disk.clone(), Arc::clone(&slot.latency_max), random)),
            inputs: Inputs::new(unix_ms, move || numbers.lock().random()),
            ..Config::single(data_dir)
        };
        Ok((config, slot.starts))
    }

    fn data_dir(&self, name: &str, start_number: u64) -> PathBuf {
        self.root.path().join(format!("{name}-{start_number}"))
    }
}

impl MemberSlot {
    fn new(number: usize, role: Role, initial_cluster: Vec<(String, String)>, disk_seed: u64) -> Self {
        Self {
            name: name(number),
            initial_cluster,
            joins: role == Role::New,
            role,
            disk: MemoryDisk::new(disk_seed),
            starts: 0,
            supported_version: version::NEWEST,
            latency_max: Arc::new(Mutex::new(DISK_LATENCY_MAX)),
            clock_offset_ms: Arc::default(),
            process: None,
            running: None,
        }
    }
}

fn name(number: usize) -> String {
    format!("m{number}")
}

/// The peer URL of a member. The network delivers by member id; only members that join use it.
pub fn peer_url(number: usize) -> String {
    format!("http://127.0.0.1:{}", 1 + number)
}

/// A directory in memory if possible: the state needs no real disk.
fn state_root() -> std::io::Result<TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}
