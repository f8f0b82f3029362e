//! Replaces the certificate authorities of all servers. The store coordinates this: it has the new authorities and the phase, and
//! each server confirms when it has completed a phase. The next one begins when all servers have done so. Nothing depends on the
//! server that began it.
//!
//! The store has the keys of the new authorities until the exchange ends, and in its history until the next compaction. Every
//! client with a certificate of the old store CA can read them during the exchange. Encryption would not prevent that: servers
//! identify each other only by the old keys, so a holder of these can act as a server.

use crate::pki::Pki;
use crate::pki::exchange::{Exchange, Phase};
use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use store::Members;
use store_client::Store;
use store_types::etcdserverpb as pb;

const EXCHANGE: &str = "/raftsman/authorities/exchange";
/// Followed by the name of a server.
const CONFIRMED: &str = "/raftsman/authorities/servers/";
/// All keys of this module.
const RANGE: (&str, &str) = ("/raftsman/authorities/", "/raftsman/authorities0");

/// Access to the exchange. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Authorities {
    pub(super) server: String,
    pub(super) pki: Pki,
    pub(super) members: Members,
    pub(super) store: Arc<dyn Store>,
}

/// The content of the store.
#[derive(Debug)]
pub(super) struct State {
    pub(super) exchange: Exchange,
    /// Revision of the last change of the phase.
    revision: i64,
    /// The last confirmation of each server, by its name.
    confirmed: BTreeMap<String, String>,
}

/// The state of an exchange for people.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Progress {
    pub(crate) phase: Phase,
    /// Servers that have not completed the phase.
    pub(crate) waiting_for: Vec<String>,
}

impl Authorities {
    /// The progress; `None` if no authority is being replaced.
    ///
    /// # Errors
    /// The store does not respond.
    pub(crate) async fn progress(&self) -> Result<Option<Progress>> {
        let state = self.read(false).await?;
        Ok(state.map(|state| Progress { phase: state.exchange.phase, waiting_for: self.waiting_for(&state) }))
    }

    /// Begins to replace the authorities, if this has not begun.
    ///
    /// # Errors
    /// A key of the present authorities is missing, the store CA has expired, an earlier exchange is in its last phase, or the
    /// store does not respond.
    pub(crate) async fn begin(&self, lifetime: Duration) -> Result<()> {
        // Each phase opens new connections between the members.
        self.pki.check_store_ca()?;
        if let Some(state) = self.read(false).await? {
            ensure!(
                state.exchange.phase < Phase::Remove,
                "an earlier rotation is still removing its old CAs; start or remove these servers first: {}",
                self.waiting_for(&state).join(", ")
            );
            return Ok(());
        }
        let exchange = self.pki.successors(lifetime, jiff::Timestamp::now())?;
        tracing::info!(id = exchange.id, "replacing the certificate authorities");
        // Another server may have begun in the meantime.
        self.write(0, vec![put(EXCHANGE, serde_json::to_vec(&exchange)?)]).await
    }

    /// Begins to remove the old authorities.
    ///
    /// # Errors
    /// A server still needs them, the store CA has expired, or the store does not respond.
    pub(crate) async fn finish(&self) -> Result<()> {
        self.pki.check_store_ca()?;
        let Some(state) = self.read(false).await? else { bail!("no certificate authority is being replaced") };
        let waiting_for = self.waiting_for(&state);
        if state.exchange.phase == Phase::Remove {
            return Ok(());
        }
        ensure!(
            state.exchange.phase == Phase::Sign && waiting_for.is_empty(),
            "the new authorities are not in use everywhere yet; waiting for: {}",
            waiting_for.join(", ")
        );
        self.enter(&state, Phase::Remove).await
    }

    /// Reads the state. A local read works without a quorum, but can be outdated.
    pub(super) async fn read(&self, is_local: bool) -> Result<Option<State>> {
        let request = pb::RangeRequest {
            key: RANGE.0.into(),
            range_end: RANGE.1.into(),
            serializable: is_local,
            ..Default::default()
        };
        let (mut found, mut confirmed) = (None, BTreeMap::new());
        for entry in self.store.range(request).await?.kvs {
            if entry.key == EXCHANGE.as_bytes() {
                found = Some((serde_json::from_slice::<Exchange>(&entry.value)?, entry.mod_revision));
            } else if let Some(server) = entry.key.strip_prefix(CONFIRMED.as_bytes()) {
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                confirmed.insert(text(server), text(&entry.value));
            }
        }
        Ok(found.map(|(exchange, revision)| State { exchange, revision, confirmed }))
    }

    /// Confirms that this server has completed the phase, and begins the next one after the last server has done so.
    pub(super) async fn confirm(&self, mut state: State) -> Result<()> {
        let confirmation = confirmation(&state.exchange);
        if state.confirmed.get(&self.server) != Some(&confirmation) {
            let key = format!("{CONFIRMED}{}", self.server);
            self.write(state.revision, vec![put(&key, confirmation.clone().into_bytes())]).await?;
            state.confirmed.insert(self.server.clone(), confirmation);
        }
        if !self.waiting_for(&state).is_empty() {
            return Ok(());
        }
        match state.exchange.phase {
            Phase::Trust => self.enter(&state, Phase::Sign).await,
            // An operator decides when clients do not need the old authorities any more.
            Phase::Sign => Ok(()),
            Phase::Remove => {
                let all = pb::DeleteRangeRequest { key: RANGE.0.into(), range_end: RANGE.1.into(), prev_kv: false };
                let request = pb::request_op::Request::RequestDeleteRange(all);
                self.write(state.revision, vec![pb::RequestOp { request: Some(request) }]).await
            }
        }
    }

    async fn enter(&self, state: &State, phase: Phase) -> Result<()> {
        let mut exchange = state.exchange.clone();
        exchange.phase = phase;
        self.write(state.revision, vec![put(EXCHANGE, serde_json::to_vec(&exchange)?)]).await
    }

    /// Writes if the phase has not changed since this revision; 0 if there was no exchange. Otherwise another server was faster.
    async fn write(&self, revision: i64, success: Vec<pb::RequestOp>) -> Result<()> {
        let compare = pb::Compare {
            key: EXCHANGE.into(),
            target: pb::compare::CompareTarget::Mod as i32,
            result: pb::compare::CompareResult::Equal as i32,
            target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        self.store.txn(pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }).await?;
        Ok(())
    }

    fn waiting_for(&self, state: &State) -> Vec<String> {
        let servers = self.members.peer_urls().into_iter().map(|(name, _)| name);
        waiting_for(servers.collect(), state)
    }
}

fn waiting_for(servers: BTreeSet<String>, state: &State) -> Vec<String> {
    let confirmation = confirmation(&state.exchange);
    servers.into_iter().filter(|server| state.confirmed.get(server) != Some(&confirmation)).collect()
}

/// Text with which a server confirms a phase.
fn confirmation(exchange: &Exchange) -> String {
    format!("{} {:?}", exchange.id, exchange.phase)
}

fn put(key: &str, value: Vec<u8>) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}
