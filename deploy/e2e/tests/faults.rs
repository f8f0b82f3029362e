//! Three members of the store under random kills, pauses and partitions, while clients write, read and watch.
//!
//! The first two rounds have chosen faults. They expose a forwarded command that is applied twice, and writes that are
//! acknowledged while they exist only in the memory of the members. A killed process loses nothing that it gave to the kernel,
//! so this test cannot notice a missing sync; `store/sim` can.
//!
//! `RAFTSMAN_FAULTS_SECONDS` sets the length (20 by default), `RAFTSMAN_FAULTS_SEED` repeats a choice of faults. Needs
//! root, for network namespaces of its own.

#[path = "faults/backup.rs"]
mod backup;
#[path = "faults/cluster.rs"]
mod cluster;
#[path = "faults/fault.rs"]
mod fault;
#[path = "faults/history.rs"]
mod history;
#[path = "faults/load.rs"]
mod load;
#[path = "faults/network.rs"]
mod network;
#[path = "faults/settings.rs"]
mod settings;

use anyhow::{Context, Result, bail, ensure};
use backup::Backup;
use e2e::Members;
use e2e::members::Groups;
use fault::{CHOSEN_ROUNDS, Injector, MEMBERS};
use history::{History, Positions};
use load::{Client, Progress, Promise, Record};
use network::{FIRST_GROUP, Network};
use rand::SeedableRng;
use rand::rngs::StdRng;
use settings::{BACKUP_AFTER, POLL_INTERVAL, RECOVERY_TIMEOUT, ROUNDS_BETWEEN_RECOVERIES, duration_and_seed};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use store_client::Store;
use store_types::etcdserverpb as pb;
use tokio::task::JoinSet;

const CLIENTS: usize = 18;
/// Revisions that stay in front of the compaction, for watchers that lag.
const REVISIONS_KEPT: i64 = 2_000;
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of violations that a failed test prints.
const VIOLATIONS_SHOWN_MAX: usize = 20;

async fn until_all_acknowledge(members: &mut Members, progress: &Progress) -> Result<()> {
    let acknowledged = |index: usize| progress.acknowledged[index].load(Ordering::Relaxed);
    let before: [u64; MEMBERS] = std::array::from_fn(acknowledged);
    let started = Instant::now();
    while let Some(silent) = (0..MEMBERS).find(|index| acknowledged(*index) == before[*index]) {
        members.check()?;
        ensure!(started.elapsed() < RECOVERY_TIMEOUT, "member {silent} acknowledged no write for {RECOVERY_TIMEOUT:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!("          all members acknowledge writes after {:.1?}", started.elapsed());
    Ok(())
}

/// Result of a run. The restored backup is compared with it after the members have ended.
struct Outcome {
    history: History,
    revision: i64,
    backup: Backup,
}

async fn run(members: &mut Members, network: &Network, duration: Duration, seed: u64) -> Result<Outcome> {
    Injector::check(members, network).await?;
    let started = Instant::now();
    let (progress, positions) = (Arc::new(Progress::default()), Arc::new(Positions::default()));
    let mut watcher = JoinSet::new();
    let (store, shared) = (members.client()?, Arc::clone(&positions));
    watcher.spawn(async move { History::watch(store, &shared).await });
    let mut clients = JoinSet::new();
    for index in 0..CLIENTS {
        let member = index % MEMBERS;
        let writer = members.client_of(member)?;
        let reader = members.client_of((member + 1 + index / MEMBERS) % MEMBERS)?;
        let client = Client { name: format!("c{index}"), member, writer, reader };
        let progress = Arc::clone(&progress);
        clients.spawn(async move { client.run(&progress).await });
    }

    let mut faults = Injector::new(StdRng::seed_from_u64(seed));
    let mut backup = None;
    for round in 1.. {
        if round <= CHOSEN_ROUNDS || round % ROUNDS_BETWEEN_RECOVERIES == 0 {
            until_all_acknowledge(members, &progress).await?;
        }
        faults.round(members, network).await?;
        if let Some(ended) = clients.try_join_next() {
            bail!("a client ended early: {:?}", ended?.err());
        }
        if let Some(ended) = watcher.try_join_next() {
            bail!("the watcher ended early: {:?}", ended?.err());
        }
        let revision = positions.seen.load(Ordering::Relaxed) - REVISIONS_KEPT;
        if revision > 0 {
            // A failed compaction is repeated after the next round.
            let request = pb::CompactionRequest { revision, physical: false };
            let _ = tokio::time::timeout(COMPACTION_TIMEOUT, members.client()?.compact(request)).await;
        }
        if backup.is_none() && started.elapsed() >= duration.mul_f64(BACKUP_AFTER) {
            until_all_acknowledge(members, &progress).await?;
            backup = Some(Backup::save(members, round as usize % MEMBERS).await?);
        }
        if round >= CHOSEN_ROUNDS && started.elapsed() >= duration {
            break;
        }
    }
    until_all_acknowledge(members, &progress).await?;
    progress.stop.store(true, Ordering::Relaxed);
    let mut records = Vec::new();
    while let Some(record) = clients.join_next().await {
        records.push(record??);
    }

    let (revision, stored) = backup::state(&members.client()?).await?;
    positions.last.store(revision, Ordering::Relaxed);
    let watched = tokio::time::timeout(RECOVERY_TIMEOUT, watcher.join_next()).await;
    let history = watched.context("the watcher did not catch up")?.context("there is a watcher")???;
    report(&faults, &records, started.elapsed(), revision);
    let violations = history.violations(&records);
    let shown = violations.iter().take(VIOLATIONS_SHOWN_MAX).cloned().collect::<Vec<_>>().join("\n");
    ensure!(violations.is_empty(), "{} promises were broken:\n{shown}", violations.len());
    let expected = history.state_at(revision);
    if let Some((key, _)) = expected.iter().find(|(key, written)| stored.get(*key) != Some(written)) {
        bail!("{key} is missing or has another revision than the events say, at revision {revision}");
    }
    if let Some(key) = stored.keys().find(|key| !expected.contains_key(*key)) {
        bail!("{key} exists at revision {revision}, and the events say that it does not");
    }
    for index in 0..MEMBERS {
        let found = backup::state(&members.client_of(index)?).await?;
        ensure!(found == (revision, stored.clone()), "member {index} has another state");
    }
    Ok(Outcome { history, revision, backup: backup.context("no backup was taken")? })
}

fn report(faults: &Injector, records: &[Record], elapsed: Duration, revision: i64) {
    let promises = || {
        let of = |record: &Record| {
            let writes = record.puts.values().chain(record.deletes.values()).chain(&record.increments);
            writes.copied().collect::<Vec<_>>()
        };
        records.iter().flat_map(of)
    };
    println!(
        "{elapsed:.0?}: {} writes acknowledged, {} rejected, {} with unknown outcome; {revision} revisions; faults: {:?}",
        promises().filter(|promise| matches!(promise, Promise::Done(_))).count(),
        promises().filter(|promise| *promise == Promise::NotDone).count(),
        promises().filter(|promise| *promise == Promise::Unknown).count(),
        faults.counts,
    );
}

// proves: ST-06
// proves: ST-20
#[test]
fn no_acknowledged_write_is_lost_or_applied_twice_under_faults() -> Result<()> {
    let (duration, seed) = duration_and_seed()?;
    let outcome = {
        let network = Network::create()?;
        network.block_on(async {
            let mut members = Members::start_in(MEMBERS, Groups::OneEach { first: FIRST_GROUP }).await?;
            let outcome = run(&mut members, &network, duration, seed).await;
            outcome
                .with_context(|| format!("the members' logs and data are kept in {}", members.keep_files().display()))
        })?
    };
    // The members, their data and their network are gone.
    let Outcome { history, revision, mut backup } = outcome;
    let restored = Network::create()?.block_on(backup.check(&history, revision));
    restored.with_context(|| format!("the backup is kept in {}", backup.keep().display()))
}
