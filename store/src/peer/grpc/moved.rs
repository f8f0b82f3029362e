//! Keeps using the former URLs of a member until it responds at its new ones.
//!
//! An operator updates the URLs first and moves the member later, or mistypes them. Meanwhile the cluster may need that member for its
//! quorum, also to commit the update or a correction.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

use crate::identity::Identity;
use crate::peer::proto::Envelope;
use crate::peer::{MESSAGE_BYTES_MAX, Method, Target};
use crate::rpc::{ClientTls, MemberClient};

/// Heartbeats wait for the probe of the new URLs, so this is shorter than the default election timeout.
const NEW_URLS_TIMEOUT: Duration = Duration::from_millis(500);
const FORMER_URLS_TIMEOUT: Duration = Duration::from_secs(5);

/// For each member, the URLs of the first connection to it, or newer ones at which it has responded.
pub(super) struct KnownUrls {
    caller: Identity,
    by_member: Mutex<HashMap<u64, Vec<String>>>,
}

impl KnownUrls {
    pub(super) fn new(caller: Identity) -> Self {
        Self { caller, by_member: Mutex::default() }
    }

    pub(super) fn retain(&self, ids: &[u64]) {
        self.by_member.lock().retain(|id, _| ids.contains(id));
    }

    /// The URLs at which the member may still listen. Empty if they are those of `target`.
    pub(super) fn former(&self, target: &Target) -> Vec<String> {
        self.by_member.lock().get(&target.id).filter(|urls| **urls != target.urls).cloned().unwrap_or_default()
    }

    /// The URLs for a new connection: those of `target`, unless the member responds only at its former ones.
    pub(super) async fn choose(&self, target: Target, tls: Option<&ClientTls>) -> Vec<String> {
        let former = self.by_member.lock().entry(target.id).or_insert_with(|| target.urls.clone()).clone();
        // The id 0 stands for any member.
        if former == target.urls || target.id == 0 {
            return target.urls;
        }
        if self.responds(target.id, &target.urls, tls, NEW_URLS_TIMEOUT).await {
            self.by_member.lock().insert(target.id, target.urls.clone());
        } else if self.responds(target.id, &former, tls, FORMER_URLS_TIMEOUT).await {
            tracing::warn!(
                member = %target,
                ?former,
                "a member responds only at its former peer URLs; move it or correct its URLs before this member restarts"
            );
            return former;
        }
        target.urls
    }

    async fn responds(&self, id: u64, urls: &[String], tls: Option<&ClientTls>, limit: Duration) -> bool {
        let probes: FuturesUnordered<_> = urls.iter().map(|url| self.probe(id, url, tls)).collect();
        tokio::time::timeout(limit, probes.any(std::future::ready)).await.unwrap_or(false)
    }

    /// Makes a call, because another member or service could accept the connection.
    async fn probe(&self, to: u64, url: &str, tls: Option<&ClientTls>) -> bool {
        let Ok((client, driver)) = MemberClient::connect(url, tls).await else { return false };
        let Identity { cluster_id, member_id: from } = self.caller;
        let envelope = Envelope { cluster_id, from, to, method: Method::Describe as u32, ..Envelope::default() };
        tokio::select! {
            biased;
            reply = client.call(envelope, MESSAGE_BYTES_MAX) => reply.is_ok(),
            () = driver => false,
        }
    }
}
