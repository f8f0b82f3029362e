//! Changes of the members of the cluster, for callers in this process. Any member can be asked.

use std::sync::Arc;
use store_client::Result;

use crate::error::StartError;
use crate::peer::PeerListener;
use crate::raft::{MemberChange, Node, Replica};

/// Changes the members. Cheap to clone.
#[derive(Clone)]
pub struct Members {
    replica: Arc<Replica>,
    peers: Arc<PeerListener>,
}

impl Members {
    pub(crate) fn new(replica: Arc<Replica>, peers: Arc<PeerListener>) -> Self {
        Self { replica, peers }
    }

    /// Makes this member reachable for others at these URLs, if it is the only voter. They replace URLs at which it no longer
    /// listens, and are opened again at the next start.
    ///
    /// # Errors
    /// An address cannot be listened on, or the cluster does not accept the URLs.
    pub async fn serve_others(&self, urls: &[String]) -> std::result::Result<(), StartError> {
        self.peers.open(urls).await?;
        let own = self.replica.identity().member_id;
        let mut addresses = self.peers.addresses.lock().clone();
        // Other machines cannot connect to 0.0.0.0.
        addresses.retain(|address| !address.ip().is_unspecified());
        let is_open = |url: &String| addresses.iter().any(|address| url.ends_with(&format!("//{address}")));
        let is_stale = |(id, node, _): &(u64, Node, bool)| *id == own && !node.peer_urls.iter().any(is_open);
        if self.is_only_voter() && self.replica.members().iter().any(is_stale) {
            let updated = self.update(own, urls.to_vec()).await;
            updated.map_err(|error| StartError::Raft(format!("failed to publish the peer URLs: {error}")))?;
        }
        Ok(())
    }

    /// True if this member votes and all others are learners, as far as it knows.
    pub fn is_only_voter(&self) -> bool {
        let voters = self.replica.members().into_iter().filter(|(_, _, is_learner)| !is_learner);
        voters.map(|(id, _, _)| id).eq([self.replica.identity().member_id])
    }

    /// Uses the present certificate files for further requests to the other members. Without this, a connection keeps the old
    /// certificate, and the first request after its end fails if the others do not trust that any more.
    ///
    /// Also ends the connections from members whose certificate is no longer trusted. Blocks while it reads the files.
    pub fn use_replaced_certificates(&self) {
        if let Some(tls) = &self.peers.tls {
            tls.reload();
        }
        self.replica.reconnect();
    }

    /// Waits until a quorum confirms the leader, as a linearizable read does.
    ///
    /// # Errors
    /// "request timed out" if there is no quorum.
    pub async fn confirm_quorum(&self) -> Result<()> {
        self.replica.linearize().await
    }

    /// Name and peer URLs of all members.
    pub fn peer_urls(&self) -> Vec<(String, Vec<String>)> {
        self.replica.members().into_iter().map(|(_, node, _)| (node.name, node.peer_urls)).collect()
    }

    /// The id of the member with this name and only this peer URL, as far as this one knows.
    pub fn id_of(&self, name: &str, peer_url: &str) -> Option<u64> {
        let mut members = self.replica.members().into_iter();
        members.find(|(_, node, _)| node.name == name && node.peer_urls == [peer_url]).map(|(id, _, _)| id)
    }

    /// True if a member of this name has started, as far as this one knows. Only then does it hold a part of the data.
    pub fn has_started(&self, name: &str) -> bool {
        let started = |node: &Node| node.joined.is_none_or(|joined| joined.log_id != 0);
        self.replica.members().iter().any(|(_, node, _)| node.name == name && started(node))
    }

    /// Adds a member and returns its id, which no member had before. It begins as a learner; with `promote` it becomes a voter
    /// when it has caught up.
    ///
    /// # Errors
    /// Those of etcd, for example "unhealthy cluster" if the change could cost the quorum.
    pub async fn add(&self, name: &str, peer_urls: Vec<String>, promote: bool) -> Result<u64> {
        self.replica.change_members(MemberChange::Add { name: name.to_owned(), peer_urls, promote }).await
    }

    /// Removes a member for ever.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub async fn remove(&self, id: u64) -> Result<()> {
        self.replica.change_members(MemberChange::Remove { id }).await.map(drop)
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// As for [`Self::add`]; "can only promote a learner member which is in sync with leader".
    pub async fn promote(&self, id: u64) -> Result<()> {
        self.replica.change_members(MemberChange::Promote { id }).await.map(drop)
    }

    /// Changes the URLs at which the others reach a member.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub async fn update(&self, id: u64, peer_urls: Vec<String>) -> Result<()> {
        self.replica.change_members(MemberChange::Update { id, peer_urls }).await.map(drop)
    }

    /// Moves the leadership to a member.
    ///
    /// # Errors
    /// "bad leader transferee" for a learner; "unhealthy cluster" if the member does not respond or is suspended.
    pub async fn lead(&self, id: u64) -> Result<()> {
        self.replica.change_members(MemberChange::Lead { id }).await.map(drop)
    }
}
