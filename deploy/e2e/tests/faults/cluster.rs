//! The processes that faults apply to: members of the store alone, or whole servers.

use super::fault::MEMBERS;
use super::settings::{POLL_INTERVAL, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use e2e::{Members, Process, Servers};
use serde_json::Value;
use std::time::Instant;

pub(crate) trait Cluster {
    /// The process of a member; `None` while it is down.
    fn process(&mut self, index: usize) -> &mut Option<Process>;

    /// Starts a member that is down, with its old data.
    fn start(&mut self, index: usize) -> Result<()>;

    fn peer_ports(&self) -> Vec<u16>;

    /// Waits for a leader, and returns its index.
    async fn leader(&mut self) -> Result<usize>;

    /// Kills the members at the same moment, as a power failure would.
    fn kill_together(&mut self, indexes: impl IntoIterator<Item = usize>) -> Result<()> {
        let mut processes: Vec<_> = indexes.into_iter().filter_map(|index| self.process(index).take()).collect();
        processes.iter_mut().try_for_each(Process::check)?;
        processes.iter_mut().try_for_each(Process::begin_kill)?;
        processes.iter_mut().try_for_each(Process::kill)
    }

    fn start_if_down(&mut self, index: usize) -> Result<()> {
        if self.process(index).is_none() { self.start(index) } else { Ok(()) }
    }

    /// Sends a signal to a member, unless it is down.
    fn signal(&mut self, index: usize, name: &str) -> Result<()> {
        self.process(index).as_ref().map_or(Ok(()), |process| process.signal(name))
    }
}

impl Cluster for Members {
    fn process(&mut self, index: usize) -> &mut Option<Process> {
        self.process_mut(index)
    }

    fn start(&mut self, index: usize) -> Result<()> {
        self.restart(index)
    }

    fn peer_ports(&self) -> Vec<u16> {
        self.peer_ports()
    }

    async fn leader(&mut self) -> Result<usize> {
        self.leader().await
    }
}

impl Cluster for Servers {
    fn process(&mut self, index: usize) -> &mut Option<Process> {
        self.process_mut(index)
    }

    fn start(&mut self, index: usize) -> Result<()> {
        self.start(index)
    }

    fn peer_ports(&self) -> Vec<u16> {
        self.peer_ports()
    }

    async fn leader(&mut self) -> Result<usize> {
        for index in 0..MEMBERS {
            self.until_ready(index).await?;
        }
        let started = Instant::now();
        loop {
            let printed = self.run(0, &["status", "-o", "json"]).unwrap_or_default();
            let status: Value = serde_json::from_str(&printed).unwrap_or_default();
            let mut members = status["members"].as_array().into_iter().flatten();
            if let Some(leader) = members.find(|member| member["isLeader"] == true) {
                return self.index_of(leader["name"].as_str().context("the leader has no name")?);
            }
            ensure!(started.elapsed() < RECOVERY_TIMEOUT, "no leader: {printed}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
