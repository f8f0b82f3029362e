//! Requests the shop through its Ingress five times per second, and measures the effect of a failure on its clients.

use crate::cluster::Cluster;
use crate::services::STOCK;
use anyhow::{Context, Result};
use e2e::Process;
use std::path::PathBuf;
use std::process::Command;

/// The requests end after about ten minutes if the test is killed.
const REQUESTS_MAX: usize = 3000;
/// Pages that prove that the shop is served. More than the requests that can be in progress at the moment of a failure.
const PAGES: usize = 30;

pub(crate) struct Visitors<'a> {
    machine: &'a Cluster,
    loss: &'static str,
    /// A line per request: the time of its page in milliseconds, or `failed`.
    log: PathBuf,
    _process: Process,
}

impl<'a> Visitors<'a> {
    /// Starts the requests on `machine`, and waits for the first page. `loss` names the kind of machine that will fail.
    pub(crate) fn start(machine: &'a Cluster, address: &str, loss: &'static str) -> Result<Self> {
        let get = format!("timeout 5 busybox wget -qO- --header 'Host: shop.example' {address} 2>/dev/null");
        let request = format!("if [ \"$({get})\" = '{}' ]; then date +%s%3N; else echo failed; fi", STOCK.trim_end());
        let mut command = Command::new("ip");
        command.args(["netns", "exec", machine.namespace(), "sh", "-c"]);
        command.arg(format!("for i in $(seq {REQUESTS_MAX}); do {request} & sleep 0.2; done"));
        let log = machine.path(&format!("visitors-{loss}.log"));
        let visitors = Self { machine, loss, _process: Process::start(command, &log)?, log };
        visitors.until_pages(1)?;
        Ok(visitors)
    }

    /// Waits for further pages, and prints the longest time without one. It depends on the load of the machine, so it has no limit.
    pub(crate) fn until_served_again(self) -> Result<()> {
        let before = times(&self.until_pages(1)?).len();
        let log = self
            .until_pages(before + PAGES)
            .with_context(|| format!("no Ingress after the loss of a {}", self.loss))?;
        let times = times(&log);
        let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        let (loss, failed, all) = (self.loss, log.matches("failed").count(), log.lines().count());
        println!("Ingress at the loss of a {loss}: longest gap {gap} ms, {failed} of {all} requests failed");
        Ok(())
    }

    /// Returns the log when it has this many pages.
    fn until_pages(&self, count: usize) -> Result<String> {
        let read = format!("cat {}", self.log.display());
        self.machine.until_some(&read, |log| (times(log).len() >= count).then(|| log.to_owned()))
    }
}

/// The times of the pages, in ascending order.
fn times(log: &str) -> Vec<u64> {
    let mut times: Vec<u64> = log.lines().filter_map(|line| line.parse().ok()).collect();
    times.sort_unstable();
    times
}
