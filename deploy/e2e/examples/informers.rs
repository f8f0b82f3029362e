//! Informers of client-go on three servers, during faults and the restore of a backup. The Go program in `informers/` has the checks.
//!
//! Run it by hand, as root: it needs Go, which `deploy/test` does not install. It has the faults and settings of `tests/faults.rs`.

#[path = "../tests/faults/cluster.rs"]
mod cluster;
#[path = "../tests/faults/fault.rs"]
mod fault;
#[path = "../tests/faults/network.rs"]
mod network;
#[path = "../tests/faults/settings.rs"]
mod settings;

use anyhow::{Context, Result, ensure};
use cluster::Cluster;
use e2e::Servers;
use e2e::members::Groups;
use fault::{Injector, MEMBERS};
use network::{FIRST_GROUP, Network};
use rand::SeedableRng;
use rand::rngs::StdRng;
use settings::{BACKUP_AFTER, ROUNDS_BETWEEN_RECOVERIES, duration_and_seed};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// The Go program. It exits when its standard input is closed.
struct Clients {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Clients {
    fn start(program: &Path, servers: &Servers) -> Result<Self> {
        let mut command = Command::new(program);
        command.args((0..MEMBERS).map(|index| servers.kubeconfig(index)));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        Ok(Self { output: BufReader::new(process.stdout.take().context("the output is piped")?), process })
    }

    fn send(&mut self, command: &str) -> Result<()> {
        let (input, mut line) = (self.process.stdin.as_mut().context("the input is piped")?, String::new());
        let is_running = writeln!(input, "{command}").is_ok() && self.output.read_line(&mut line)? > 0;
        ensure!(is_running, "the clients have ended; their error is above");
        print!("          {command}: {line}");
        Ok(())
    }
}

fn main() -> Result<()> {
    let ((duration, seed), folder) = (duration_and_seed()?, tempfile::tempdir()?);
    let program = folder.path().join("informers");
    let mut build = Command::new("go");
    build.args(["build", "-C", concat!(env!("CARGO_MANIFEST_DIR"), "/informers"), "-o"]).arg(&program);
    ensure!(build.status().context("failed to run go")?.success(), "failed to build the Go program");
    let network = Network::create()?;
    network.block_on(async {
        let mut servers = Servers::prepare(&[0; MEMBERS])?.in_groups(Groups::OneEach { first: FIRST_GROUP });
        let outcome = run(&mut servers, &network, &program, duration, seed).await;
        outcome.with_context(|| format!("the servers' logs and data are kept in {}", servers.keep_files().display()))
    })
}

async fn run(servers: &mut Servers, network: &Network, program: &Path, duration: Duration, seed: u64) -> Result<()> {
    (0..MEMBERS).try_for_each(|index| servers.start(index))?;
    servers.leader().await?;
    Injector::check(servers, network).await?;
    let mut clients = Clients::start(program, servers)?;
    clients.send("check")?;
    let (mut faults, started) = (Injector::new(StdRng::seed_from_u64(seed)), Instant::now());
    let mut run_until = async |servers: &mut Servers, clients: &mut Clients, end: Duration| loop {
        for _ in 0..ROUNDS_BETWEEN_RECOVERIES {
            faults.round(servers, network).await?;
        }
        servers.leader().await?;
        clients.send("check")?;
        if started.elapsed() >= end {
            return anyhow::Ok(());
        }
    };
    run_until(servers, &mut clients, duration.mul_f64(BACKUP_AFTER)).await?;
    let backup = program.with_file_name("backup");
    let backup = backup.to_str().context("the path is not UTF-8")?;
    clients.send("backup")?;
    servers.run(0, &["backup", "save", backup])?;
    // The restore undoes the writes of these rounds.
    run_until(servers, &mut clients, Duration::ZERO).await?;

    servers.kill_together(0..MEMBERS)?;
    clients.send("restore")?;
    servers.restore(backup)?;
    (0..MEMBERS).try_for_each(|index| servers.start(index))?;
    servers.leader().await?;
    clients.send("check")?;
    run_until(servers, &mut clients, duration).await?;
    println!("{:.0?}: faults: {:?}", started.elapsed(), faults.counts);
    ensure!(clients.process.wait()?.success(), "the clients have failed; their error is above");
    Ok(())
}
