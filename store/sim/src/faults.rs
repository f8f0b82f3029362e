//! Injects faults, chosen at random from the seed. Each run has its own selection of faults, so that some runs combine a few of
//! them often.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use store_simulated::simulation::process::Process;
use store_types::version;
use store_wal::disk::Fault as DiskFault;
use tokio::time::Instant;

use crate::cluster::{Cluster, DISK_LATENCY_MAX, REMOVED, Role};
use crate::network::{HEALTHY, NetworkConditions};

/// Timeout of a flush. It may go on afterwards.
const FLUSH_LIMIT: Duration = Duration::from_secs(10);
/// Errors of a start that follow from an injected fault.
pub(crate) const EXPECTED_ERRORS: [&str; 5] =
    ["injected IO error", "the power is off", "ended while it started", "no storage space", REMOVED];

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Power failure of a member between two writes.
    Crash,
    /// Power failure during a write to the log, which reaches the disk in part.
    CrashInLogWrite,
    /// End of a process just before or after it changes a file of its state.
    CrashInStateWrite,
    /// Power failure of all members at once.
    CrashAll,
    /// A failed write or sync of the log.
    DiskError,
    SlowDisk,
    FullDisk,
    /// A restart as an operator does it; also to a newer release.
    Restart,
    Partition,
    OneWayPartition,
    /// Delays, lost and repeated messages.
    Network,
    SlowLink,
    /// A process does not run for a while.
    Pause,
    ClockJump,
    /// Makes the state durable and purges the log, so that members that are behind need a snapshot.
    Flush,
}

const ALL: [Fault; 15] = [
    Fault::Crash,
    Fault::CrashInLogWrite,
    Fault::CrashInStateWrite,
    Fault::CrashAll,
    Fault::DiskError,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::Restart,
    Fault::Partition,
    Fault::OneWayPartition,
    Fault::Network,
    Fault::SlowLink,
    Fault::Pause,
    Fault::ClockJump,
    Fault::Flush,
];
/// Kinds of faults in one run.
const KINDS_MIN: usize = 4;

/// Injects faults into a cluster, and repairs them.
pub struct Faults {
    cluster: Arc<Cluster>,
    random: StdRng,
    kinds: Vec<Fault>,
    /// Stopped processes, with the time at which they continue.
    paused: Vec<(Instant, Process)>,
    /// True if some members run an older release, which proposes repeated messages twice.
    mixed_versions: bool,
    /// Number of injected faults.
    pub injected: usize,
}

impl Faults {
    pub fn new(cluster: Arc<Cluster>, mut random: StdRng) -> Faults {
        let mut kinds = ALL.to_vec();
        kinds.shuffle(&mut random);
        kinds.truncate(random.random_range(KINDS_MIN..=ALL.len()));
        let mixed_versions = random.random_bool(0.2);
        for member in 0..cluster.len() {
            if mixed_versions && random.random_bool(0.7) {
                cluster.set_supported_version(member, version::OLDEST);
            }
        }
        Faults { cluster, random, kinds, paused: Vec::new(), mixed_versions, injected: 0 }
    }

    /// Chooses the time until the next step.
    pub fn pause(&mut self) -> Duration {
        self.random.random_range(Duration::from_millis(20)..Duration::from_millis(1200))
    }

    /// Injects or repairs one fault.
    pub async fn step(&mut self) -> Result<(), String> {
        self.bury();
        self.resume(Instant::now());
        if self.random.random_bool(0.35) {
            return self.repair().await;
        }
        let fault = *self.kinds.choose(&mut self.random).ok_or("there are no faults")?;
        let member = self.choose_member()?;
        self.note(format!("{fault:?} m{member}"));
        self.injected += 1;
        self.cluster.trace.add("fault", [fault as u64, member as u64]);
        self.inject(fault, member).await
    }

    /// Repairs all faults. From then on, the cluster must serve.
    pub async fn heal_all(&mut self) -> Result<(), String> {
        self.note("repair everything".into());
        self.bury();
        self.resume(Instant::now() + Duration::from_secs(3600));
        self.cluster.network.heal();
        self.cluster.network.set_conditions(HEALTHY);
        for member in 0..self.cluster.len() {
            self.cluster.set_disk_latency(member, DISK_LATENCY_MAX);
            self.cluster.set_clock_offset(member, 0);
            self.cluster.set_supported_version(member, version::NEWEST);
            self.cluster.disk(member).limit(u64::MAX);
            let role = self.cluster.role(member);
            if role == Role::Gone {
                continue;
            }
            // Faults injected for later operations are dropped with the old disk.
            self.cluster.crash(member);
            if role == Role::New {
                // The operator starts it again.
                continue;
            }
            match self.cluster.start(member).await {
                // The operator removes it at the same time.
                Err(error) if self.cluster.role(member) != Role::Member => self.note(error),
                started => started?,
            }
        }
        Ok(())
    }

    async fn inject(&mut self, fault: Fault, member: usize) -> Result<(), String> {
        let running = self.cluster.running(member);
        match (fault, running) {
            (Fault::CrashAll, _) => {
                (0..self.cluster.len()).for_each(|member| self.cluster.crash(member));
                return self.start_stopped().await;
            }
            (Fault::Partition, _) => self.partition(),
            (Fault::OneWayPartition, _) => self.one_way_partition(),
            (Fault::Network, _) => self.change_conditions(),
            (Fault::ClockJump, _) => {
                let jump = self.random.random_range(-100_000_000..100_000_000);
                self.cluster.set_clock_offset(member, jump);
            }
            (Fault::SlowDisk, _) => {
                let latency_max = Duration::from_millis(self.random.random_range(1..400));
                self.cluster.set_disk_latency(member, latency_max);
            }
            (_, None) => {}
            (Fault::Crash, Some(_)) => self.cluster.crash(member),
            (Fault::CrashInLogWrite, Some(_)) => self.break_disk(member, DiskFault::Crash),
            (Fault::DiskError, Some(_)) => self.break_disk(member, DiskFault::Error),
            (Fault::CrashInStateWrite, Some(running)) => running.process.kill_at_write(self.random.random_range(1..8)),
            (Fault::FullDisk, Some(running)) => {
                if self.random.random_bool(0.5) {
                    self.cluster.disk(member).limit(0);
                }
                running.process.set_disk_full(true);
            }
            (Fault::Restart, Some(_)) => {
                self.cluster.stop(member).await?;
                self.cluster.set_supported_version(member, version::NEWEST);
                return self.start(member).await;
            }
            (Fault::SlowLink, Some(running)) => {
                let delay = Duration::from_millis(self.random.random_range(50..1500));
                self.cluster.network.slow_down(running.member.status().identity.member_id, delay);
            }
            (Fault::Pause, Some(running)) => {
                let time = Duration::from_millis(self.random.random_range(10..4000));
                running.process.pause();
                self.paused.push((Instant::now() + time, running.process.clone()));
            }
            (Fault::Flush, Some(running)) => {
                // Fails if the disk is full, or if the member ends.
                let flush = running.process.run(running.member.flush());
                let _ = tokio::time::timeout(FLUSH_LIMIT, flush).await;
            }
        }
        Ok(())
    }

    async fn repair(&mut self) -> Result<(), String> {
        match self.random.random_range(0..4) {
            0 => {
                self.note("heal the network".into());
                self.cluster.network.heal();
            }
            1 => {
                let member = self.choose_member()?;
                self.note(format!("repair the disk of m{member}"));
                self.cluster.set_disk_latency(member, DISK_LATENCY_MAX);
                self.cluster.disk(member).limit(u64::MAX);
                if let Some(running) = self.cluster.running(member) {
                    running.process.set_disk_full(false);
                }
            }
            _ => return self.start_stopped().await,
        }
        Ok(())
    }

    /// Removes members that have ended by themselves.
    fn bury(&mut self) {
        for member in self.cluster.ended() {
            self.note(format!("m{member} has ended"));
            self.cluster.crash(member);
        }
    }

    fn resume(&mut self, now: Instant) {
        for (_, process) in self.paused.extract_if(.., |(until, _)| *until <= now) {
            process.resume();
        }
    }

    async fn start_stopped(&mut self) -> Result<(), String> {
        for member in self.cluster.restartable() {
            if !self.cluster.is_up(member) {
                self.bury();
                self.start(member).await?;
            }
        }
        Ok(())
    }

    async fn start(&mut self, member: usize) -> Result<(), String> {
        self.note(format!("start m{member}"));
        match self.cluster.start(member).await {
            Err(error) if EXPECTED_ERRORS.iter().any(|expected| error.contains(expected)) => {
                self.note(error);
                Ok(())
            }
            started => started,
        }
    }

    fn choose_member(&mut self) -> Result<usize, String> {
        let members = self.cluster.restartable();
        members.choose(&mut self.random).copied().ok_or_else(|| "there are no members".to_owned())
    }

    fn break_disk(&mut self, member: usize, fault: DiskFault) {
        self.cluster.break_disk(member, self.random.random_range(1..30), fault);
    }

    fn partition(&mut self) {
        let mut shuffled = self.ids();
        if shuffled.len() < 2 {
            return;
        }
        shuffled.shuffle(&mut self.random);
        let (left, right) = shuffled.split_at(self.random.random_range(1..shuffled.len()));
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.cluster.network.cut(a, b);
            self.cluster.network.cut(b, a);
        }
    }

    fn one_way_partition(&mut self) {
        let mut ids = self.ids();
        ids.shuffle(&mut self.random);
        if let [from, to, ..] = ids[..] {
            self.cluster.network.cut(from, to);
        }
    }

    fn change_conditions(&mut self) {
        let conditions = NetworkConditions {
            delay_max: Duration::from_millis(self.random.random_range(1..150)),
            loss: self.random.random_range(0.0..0.2),
            repeated: if self.mixed_versions { 0.0 } else { self.random.random_range(0.0..0.2) },
        };
        self.cluster.network.set_conditions(conditions);
    }

    fn ids(&self) -> Vec<u64> {
        let running = self.cluster.all_running();
        running.iter().map(|(_, running)| running.member.status().identity.member_id).collect()
    }

    fn note(&self, what: String) {
        self.cluster.trace.note(what);
    }
}
