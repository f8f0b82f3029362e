//! Runs many seeds, prints the failed ones, and replays one with its trace.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use store_sim::{Plan, Report, bugs, run};
use store_simulated::probe::Bug;

/// Simulates store clusters with faults. Each seed determines a run.
#[derive(Parser)]
struct Arguments {
    /// First seed
    #[arg(default_value_t = 0)]
    first: u64,
    /// Number of seeds
    #[arg(default_value_t = 1)]
    count: u64,
    /// Print every event of the run
    #[arg(long)]
    trace: bool,
    /// Plant this bug, and stop at the first seed that finds it; "all" for one bug after another
    #[arg(long)]
    bug: Option<String>,
    /// Seeds that run at the same time [default: the number of cores]
    #[arg(long)]
    threads: Option<usize>,
}

/// Results of many seeds.
struct Summary {
    seeds: u64,
    requests: usize,
    /// Failed seeds with their reports.
    failed: Vec<(u64, Report)>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // Set RAFTSMAN_LOG to see the logs of all members.
    daemon::logs::init_blocking(daemon::logs::Format::Text, "off");
    match arguments.bug.as_deref() {
        None => check_seeds(&arguments),
        Some("all") => find_bugs(&arguments, bugs::ALL),
        Some(name) => find_bugs(&arguments, &[bugs::by_name(name).with_context(|| format!("no bug {name:?}"))?]),
    }
}

fn check_seeds(arguments: &Arguments) -> Result<()> {
    let begun = Instant::now();
    let summary = run_seeds(arguments, None)?;
    let failed: Vec<u64> = summary.failed.iter().map(|(seed, _)| *seed).collect();
    let seconds = begun.elapsed().as_secs_f64();
    println!("{} seeds, {} requests, {seconds:.1} s, failed: {failed:?}", summary.seeds, summary.requests);
    ensure!(failed.is_empty(), "{} seeds failed", failed.len());
    Ok(())
}

/// Fails if one of the planted bugs is not found.
fn find_bugs(arguments: &Arguments, planted: &[Bug]) -> Result<()> {
    let mut missed = Vec::new();
    for bug in planted {
        let summary = run_seeds(arguments, Some(*bug))?;
        match summary.failed.first().and_then(|(seed, report)| Some((seed, report.violation.as_ref()?))) {
            Some((seed, violation)) => {
                let text: String = violation.lines().next().unwrap_or_default().chars().take(200).collect();
                println!("{bug:?}: found by seed {seed} after {} seeds: {text}", summary.seeds);
            }
            None => {
                println!("{bug:?}: not found in {} seeds", summary.seeds);
                missed.push(*bug);
            }
        }
    }
    ensure!(missed.is_empty(), "not found: {missed:?}");
    Ok(())
}

/// Runs the seeds; with a planted bug only until one fails.
fn run_seeds(arguments: &Arguments, bug: Option<Bug>) -> Result<Summary> {
    let Arguments { first, count, trace, threads, .. } = *arguments;
    let (next, requests) = (AtomicU64::new(first), AtomicUsize::new(0));
    let failed: Mutex<Vec<(u64, Report)>> = Mutex::default();
    let work = || -> Result<()> {
        loop {
            let is_found = bug.is_some() && failed.lock().is_ok_and(|failed| !failed.is_empty());
            let seed = if is_found { first + count } else { next.fetch_add(1, Ordering::Relaxed) };
            if seed >= first + count {
                return Ok(());
            }
            let report = run(Plan { bug, keep_trace: trace, ..Plan::new(seed) })?;
            requests.fetch_add(report.operations, Ordering::Relaxed);
            if count == 1 || report.violation.is_some() && bug.is_none() {
                print(seed, &report);
            }
            if report.violation.is_some()
                && let Ok(mut failed) = failed.lock()
            {
                failed.push((seed, report));
            }
        }
    };
    let threads = threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads.min(count as usize)).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a run panicked"))?)
    })?;
    let mut failed = failed.into_inner().unwrap_or_default();
    failed.sort_unstable_by_key(|(seed, _)| *seed);
    let seeds = next.load(Ordering::Relaxed).min(first + count) - first;
    Ok(Summary { seeds, requests: requests.load(Ordering::Relaxed), failed })
}

fn print(seed: u64, report: &Report) {
    let mut text = report.trace.join("\n");
    text += &format!(
        "\nseed {seed}: {} requests, {} acknowledged writes, {} faults, {} changes of the members, {:.1} s, {} events with hash \
         {:016x}\n",
        report.operations,
        report.acknowledged,
        report.faults,
        report.member_changes,
        report.time.as_secs_f64(),
        report.events,
        report.trace_hash
    );
    if let Some(violation) = &report.violation {
        text += &format!("{}\nFAILED: {violation}\n", report.notes.join("\n"));
    }
    println!("{text}");
}
