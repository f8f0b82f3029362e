//! Faults of processes and network, drawn from a seed.

use super::cluster::Cluster;
use super::network::{Cut, Network};
use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) const MEMBERS: usize = 3;
/// How long a fault lasts: from a hiccup to several election timeouts. Each order of magnitude is equally likely.
const FAULT_SECONDS: std::ops::Range<f64> = 0.05..8.0;
const CALM_MILLISECONDS: std::ops::RangeInclusive<u64> = 0..=2_000;
/// Two overlapping faults often leave no majority.
const OVERLAPPING_MAX: u32 = 2;
/// The first rounds have chosen faults, so that short runs do not miss them.
pub(crate) const CHOSEN_ROUNDS: u32 = 2;
/// Long enough that every client has a request under way, short enough that it still waits for the response afterwards.
const CHOSEN_FAULT_LASTS: Duration = Duration::from_millis(300);
/// Members send each other several heartbeats in this time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(usize),
    KillAll,
    /// SIGSTOP, later SIGCONT.
    Pause(usize),
    Partition(Cut),
}

impl Fault {
    fn random(random: &mut StdRng, leader: usize) -> Self {
        // The leader is hit more often than the others together.
        let member = if random.random() { leader } else { random.random_range(0..MEMBERS) };
        let other = (member + random.random_range(1..MEMBERS)) % MEMBERS;
        let faults = [
            Self::Kill(member),
            Self::Kill(member),
            Self::KillAll,
            Self::Pause(member),
            Self::Pause(member),
            Self::Partition(Cut::Isolated(member)),
            Self::Partition(Cut::Mute(member)),
            Self::Partition(Cut::NoReplies(member)),
            Self::Partition(Cut::Unconfirmed(member)),
            Self::Partition(Cut::Between(member, other)),
            Self::Partition(Cut::Everywhere),
        ];
        *faults.choose(random).expect("the list is not empty")
    }

    fn kind(self) -> &'static str {
        match self {
            Self::Kill(_) => "kill of one",
            Self::KillAll => "kill of all",
            Self::Pause(_) => "pause",
            Self::Partition(Cut::Isolated(_)) => "isolated member",
            Self::Partition(Cut::Mute(_)) => "mute member",
            Self::Partition(Cut::NoReplies(_)) => "lost responses",
            Self::Partition(Cut::Unconfirmed(_)) => "lost confirmations",
            Self::Partition(Cut::Between(..)) => "cut between two",
            Self::Partition(Cut::Everywhere) => "cut between all",
        }
    }
}

/// Begins and ends faults, and counts them.
pub(crate) struct Injector {
    random: StdRng,
    started: Instant,
    rounds: u32,
    active: Vec<Fault>,
    pub(crate) counts: BTreeMap<&'static str, u32>,
}

impl Injector {
    pub(crate) fn new(random: StdRng) -> Self {
        Self { random, started: Instant::now(), rounds: 0, active: Vec::new(), counts: BTreeMap::new() }
    }

    /// Fails if a cut drops no packets: the test would pass without any partition.
    pub(crate) async fn check(members: &impl Cluster, network: &Network) -> Result<()> {
        let ports = members.peer_ports();
        network.apply(&ports, (0..MEMBERS).map(|index| Cut::Between(index, (index + 1) % MEMBERS)))?;
        let started = Instant::now();
        while network.dropped_packets()? == 0 {
            ensure!(started.elapsed() < CHECK_TIMEOUT, "members reach each other although all are separated");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        network.apply(&ports, std::iter::empty())
    }

    /// The faults of the next round, and how long each lasts before the next one begins.
    fn choose(&mut self, leader: usize) -> Vec<(Fault, Duration)> {
        self.rounds += 1;
        match self.rounds {
            // The others have the leader's newest entries when it dies, and it has responded to none of their forwarded
            // commands. The next leader commits these entries, so the others must not repeat the commands.
            1 => [Fault::Partition(Cut::Unconfirmed(leader)), Fault::Kill(leader)]
                .map(|fault| (fault, CHOSEN_FAULT_LASTS))
                .to_vec(),
            // Nothing that was acknowledged may exist only in the memory of the members.
            CHOSEN_ROUNDS => vec![(Fault::KillAll, CHOSEN_FAULT_LASTS)],
            _ => {
                let count = self.random.random_range(1..=OVERLAPPING_MAX);
                let mut draw = || {
                    let fault = Fault::random(&mut self.random, leader);
                    let seconds = self.random.random_range(FAULT_SECONDS.start.ln()..FAULT_SECONDS.end.ln()).exp();
                    (fault, Duration::from_secs_f64(seconds) / count)
                };
                (0..count).map(|_| draw()).collect()
            }
        }
    }

    /// One or two overlapping faults and some calm, after which all members run and reach each other.
    pub(crate) async fn round(&mut self, members: &mut impl Cluster, network: &Network) -> Result<()> {
        let leader = members.leader().await?;
        for (fault, lasts) in self.choose(leader) {
            println!("{:>8.1?} {fault:?} begins, the leader was {leader}", self.started.elapsed());
            self.active.push(fault);
            match fault {
                Fault::Kill(index) => members.kill_together([index])?,
                Fault::KillAll => members.kill_together(0..MEMBERS)?,
                Fault::Pause(index) => members.signal(index, "STOP")?,
                Fault::Partition(_) => self.cut(members, network)?,
            }
            *self.counts.entry(fault.kind()).or_default() += 1;
            tokio::time::sleep(lasts).await;
        }
        while !self.active.is_empty() {
            let fault = self.active.remove(0);
            println!("{:>8.1?} {fault:?} ends", self.started.elapsed());
            match fault {
                Fault::Kill(index) => members.start_if_down(index)?,
                Fault::KillAll => (0..MEMBERS).try_for_each(|index| members.start_if_down(index))?,
                Fault::Pause(index) => members.signal(index, "CONT")?,
                Fault::Partition(_) => self.cut(members, network)?,
            }
            let milliseconds = self.random.random_range(CALM_MILLISECONDS);
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        }
        Ok(())
    }

    fn cut(&self, members: &impl Cluster, network: &Network) -> Result<()> {
        let cuts = self.active.iter().filter_map(|fault| match fault {
            Fault::Partition(cut) => Some(*cut),
            _ => None,
        });
        network.apply(&members.peer_ports(), cuts)
    }
}
