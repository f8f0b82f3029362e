//! Changes the members of the cluster while it serves, one after another, as an operator does.
//!
//! The outcome of a request can be unknown, so a change is requested until the committed members show it.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use store_client::Result as StoreResult;
use store_simulated::Members;
use store_simulated::simulation::hooks::ClusterMember;
use tokio_util::sync::CancellationToken;

use crate::clients::call;
use crate::cluster::{Cluster, Role, peer_url};
use crate::faults::EXPECTED_ERRORS;

/// Members at the same time, learners included.
const MEMBERS_MAX: usize = 5;
/// With fewer voters, the loss of one would stop the cluster.
const VOTERS_MIN: usize = 3;
/// Longest time between two changes.
const PAUSE_MAX: Duration = Duration::from_secs(6);
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Part of the error of a member that the cluster does not know yet, or that reaches no other member.
const NOT_JOINED: &str = "cannot join the cluster";
/// Part of the error of a member that joins although it has lost its log. No member here does that.
const STARTED_BEFORE: &str = "has started before";

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Adds a member that becomes a voter by itself.
    Add,
    /// Adds a learner, and promotes it when it has caught up.
    AddLearner,
    Remove,
    /// Replaces a member whose disk is lost.
    Replace,
    /// Moves the leadership.
    Lead,
}

/// See the module.
pub struct Operator {
    cluster: Arc<Cluster>,
    random: StdRng,
}

impl Operator {
    pub fn new(cluster: Arc<Cluster>, random: StdRng) -> Self {
        Self { cluster, random }
    }

    /// Changes the members until `stop`, but at least once. Returns the number of changes.
    pub async fn run(mut self, stop: CancellationToken) -> Result<usize, String> {
        let mut changes = 0;
        loop {
            let pause = self.random.random_range(Duration::ZERO..PAUSE_MAX);
            tokio::select! {
                biased;
                () = stop.cancelled() => if changes > 0 { return Ok(changes) },
                () = tokio::time::sleep(pause) => {}
            }
            changes += self.change().await?;
        }
    }

    /// Makes one change. Returns 1, or 0 if the members are the same as before.
    async fn change(&mut self) -> Result<usize, String> {
        let members = self.members();
        let voters = members.iter().filter(|member| member.is_voter).count();
        let changes: &[Action] = if voters < VOTERS_MIN {
            &[Action::Add, Action::AddLearner]
        } else if members.len() >= MEMBERS_MAX {
            &[Action::Remove, Action::Replace]
        } else {
            &[Action::Add, Action::AddLearner, Action::Remove, Action::Replace, Action::Replace, Action::Lead]
        };
        let change = *changes.choose(&mut self.random).ok_or("there are no changes")?;
        let member = *self.cluster.with_role(Role::Member).choose(&mut self.random).ok_or("there are no members")?;
        let trace = self.cluster.trace.clone();
        trace.add("change", [change as u64, member as u64]);
        match change {
            Action::Add => self.add(true).await?,
            Action::AddLearner => self.add(false).await?,
            Action::Remove => {
                trace.note(format_args!("remove m{member}"));
                self.cluster.set_role(member, Role::Leaving);
                self.remove(member).await;
            }
            Action::Replace => {
                trace.note(format_args!("m{member} has lost its disk: replace it"));
                self.cluster.set_role(member, Role::Gone);
                self.cluster.crash(member);
                self.cluster.wipe(member).map_err(|error| error.to_string())?;
                self.remove(member).await;
                self.add(true).await?;
            }
            Action::Lead => {
                trace.note(format_args!("move the leadership to m{member}"));
                let id = self.find(member).map_or(0, |member| member.id);
                self.request(move |members| async move { members.lead(id).await }).await;
                return Ok(0);
            }
        }
        trace.note("the members are changed");
        Ok(1)
    }

    /// Adds a member and starts it. Returns when it is a voter.
    async fn add(&mut self, promote: bool) -> Result<(), String> {
        let number = self.cluster.add();
        let name = format!("m{number}");
        self.cluster.trace.note(format_args!("add {name}"));
        loop {
            while self.find(number).is_none() {
                let (name, urls) = (name.clone(), vec![peer_url(number)]);
                self.request(move |members| async move { members.add(&name, urls, promote).await }).await;
            }
            match self.cluster.start(number).await {
                Ok(()) => break,
                Err(error) => {
                    let is_expected = EXPECTED_ERRORS.iter().any(|expected| error.contains(expected));
                    if error.contains(STARTED_BEFORE) || !is_expected && !error.contains(NOT_JOINED) {
                        return Err(error);
                    }
                    self.cluster.trace.note(error);
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.cluster.set_role(number, Role::Member);
        while let Some(member) = self.find(number).filter(|member| !member.is_voter) {
            match promote {
                true => tokio::time::sleep(RETRY_INTERVAL).await,
                false => self.request(move |members| async move { members.promote(member.id).await }).await,
            }
        }
        Ok(())
    }

    /// Removes a member from the cluster. If it runs, it ends by itself.
    async fn remove(&mut self, number: usize) {
        while let Some(member) = self.find(number) {
            self.request(move |members| async move { members.remove(member.id).await }).await;
        }
        self.cluster.set_role(number, Role::Gone);
    }

    /// Sends a request to a random member. Waits a moment if it fails.
    async fn request<T, F: Future<Output = StoreResult<T>>>(&mut self, request: impl FnOnce(Members) -> F) {
        let running = self.cluster.available();
        let failure = match running.choose(&mut self.random) {
            Some((_, running)) => call(running, request(running.member.members())).await.err(),
            None => Some(store_client::Error::STOPPED),
        };
        if let Some(error) = failure {
            self.cluster.trace.note(format_args!("a change of the members failed: {error}"));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The committed members.
    fn members(&self) -> Vec<ClusterMember> {
        self.cluster.reference.read(|applied| applied.current_members().to_vec())
    }

    /// A member in the list of committed members.
    fn find(&self, number: usize) -> Option<ClusterMember> {
        let url = peer_url(number);
        self.members().into_iter().find(|member| member.peer_urls.contains(&url))
    }
}
