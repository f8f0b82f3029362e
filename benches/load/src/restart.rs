//! `load restart`: time of a start and memory of one member with many keys, and compactions while the keys are overwritten.
//!
//! The files stay in the kernel's page cache between the starts.

use crate::kv::connection::{COMPACT, Connection, RANGE};
use crate::kv::fill::{self, Contents, TRANSACTION_PUTS};
use crate::kv::member::{Member, POLL_MILLISECONDS, READY_SECONDS_MAX, Stores};
use crate::kv::message;
use crate::report::{Latencies, MEBIBYTE};
use anyhow::{Result, ensure};
use clap::Args;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

/// Flags of `load restart`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    stores: Stores,
    #[command(flatten)]
    contents: Contents,
    /// Time in which keys are overwritten and the history is compacted
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Puts per second in that time
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Time between two compactions
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    compaction_seconds: u64,
}

/// Returns false if keys are missing after a start.
pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let Contents { keys, value_bytes } = arguments.contents;
    println!("1 member, fsync on, http, {keys} keys with values of {value_bytes} bytes");
    let mut whole = true;
    for kind in &arguments.stores.kinds() {
        let (_folder, mut members) = arguments.stores.start(kind, 1).await?;
        let member = &mut members[0];
        let started = Instant::now();
        arguments.contents.fill(&member.authority).await?;
        println!("{kind}: filled in {:.1} s; {}", started.elapsed().as_secs_f64(), sizes(member).await?);
        member.kill().await?;
        println!("{kind}: after SIGKILL: {}", start(member).await?);
        member.stop().await?;
        println!("{kind}: after SIGTERM: {}", start(member).await?);
        if arguments.seconds > 0 {
            let (writes, compactions) = overwrite_and_compact(member, arguments).await?;
            println!(
                "{kind}: transactions of {TRANSACTION_PUTS} puts, {} puts/s: {}",
                arguments.rate,
                writes.summary()
            );
            println!("{kind}: compactions: {}; {}", compactions.summary(), sizes(member).await?);
            member.kill().await?;
            println!("{kind}: after compactions and SIGKILL: {}", start(member).await?);
        }
        let found = fill::count(&member.authority, fill::DIRECTORY).await?;
        println!("{kind}: {found} of {keys} keys found");
        whole &= found == keys;
        member.kill().await?;
    }
    Ok(whole)
}

/// Starts the member, and describes the time until its first response to a linearizable range.
async fn start(member: &mut Member) -> Result<String> {
    let started = Instant::now();
    member.start()?;
    while let Err(error) = revision(&member.authority).await {
        member.check_running()?;
        ensure!(started.elapsed() < Duration::from_secs(READY_SECONDS_MAX), "the member does not respond: {error:#}");
        sleep(Duration::from_millis(POLL_MILLISECONDS)).await;
    }
    let (seconds, cpu_seconds) = (started.elapsed().as_secs_f64(), member.cpu_seconds()?);
    Ok(format!("started in {seconds:.2} s with {cpu_seconds:.2} s of CPU time; {}", sizes(member).await?))
}

async fn sizes(member: &Member) -> Result<String> {
    let [now, peak, database] =
        [member.rss_bytes()?, member.peak_rss_bytes()?, member.database_bytes().await?].map(|bytes| bytes / MEBIBYTE);
    Ok(format!("{now} MiB resident, at most {peak} MiB; database of {database} MiB"))
}

async fn revision(authority: &str) -> Result<u64> {
    let mut drivers = JoinSet::new();
    let mut connection = Connection::open(authority, &mut drivers).await?;
    message::revision(&connection.call(RANGE, message::get(fill::key(0).as_bytes())).await?)
}

/// Returns the latencies of transactions and of compactions since they were due. Compactions do not keep up with the writes if
/// they take longer than the time between them.
async fn overwrite_and_compact(member: &Member, arguments: &Arguments) -> Result<(Latencies, Latencies)> {
    let mut drivers = JoinSet::new();
    let mut writer = Connection::open(&member.authority, &mut drivers).await?;
    let mut compactor = writer.clone();
    let end = Instant::now() + Duration::from_secs(arguments.seconds);
    let write = async {
        let mut ticks = interval(Duration::from_secs(TRANSACTION_PUTS) / arguments.rate);
        let (mut latencies, mut first) = (Latencies::new(), 0);
        while Instant::now() < end {
            let due = ticks.tick().await;
            arguments.contents.write(&mut writer, first..first + TRANSACTION_PUTS).await?;
            latencies.record(due.elapsed());
            first += TRANSACTION_PUTS;
        }
        anyhow::Ok(latencies)
    };
    let compact = async {
        let mut ticks = interval(Duration::from_secs(arguments.compaction_seconds));
        let mut latencies = Latencies::new();
        ticks.tick().await;
        loop {
            let due = ticks.tick().await;
            if Instant::now() >= end {
                return anyhow::Ok(latencies);
            }
            compactor.call(COMPACT, message::compact(revision(&member.authority).await?)).await?;
            latencies.record(due.elapsed());
        }
    };
    tokio::try_join!(write, compact)
}
