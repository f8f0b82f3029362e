//! Clients that read and write the shared keys, as an API server does.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use store_client::{Result, Store};
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_types::etcdserverpb::request_op::Request as Op;
use store_types::etcdserverpb::response_op::Response as ResponseOp;
use tokio_util::sync::CancellationToken;

use super::{Clients, call, key_name, value_bytes, value_number};
use crate::history::{KEYS, Operation, Reply, Request, Response};

/// Compactions delete at least all but this many revisions.
const KEPT_REVISIONS_MAX: i64 = 200;

/// Last known revision and value of a key, both 0 if it does not exist.
type Seen = (i64, u64);

/// Sends one request after another.
pub(super) async fn run(clients: Arc<Clients>, client: usize, mut random: StdRng, stop: CancellationToken) {
    let mut seen: [Seen; KEYS] = [(0, 0); KEYS];
    while !stop.is_cancelled() {
        tokio::time::sleep(random.random_range(Duration::ZERO..=clients.pause_max)).await;
        let Some((member, running)) = clients.choose_member(&mut random) else { continue };
        let request = choose(&clients, &seen, &mut random);
        let called = clients.history.tick();
        let response = call(&running, send(&*running.store, request)).await;
        let at = clients.history.tick();
        let reply = match response {
            Ok((revision, response)) => {
                clients.saw_revision(revision);
                remember(&mut seen, request, revision, &response);
                Some(Reply { at, revision, response })
            }
            Err(error) if error.outcome_unknown() => None,
            Err(error) => Some(Reply { at, revision: 0, response: Response::Rejected(error) }),
        };
        let known = u64::from(reply.is_some());
        clients.cluster.trace.add("operation", [client as u64, member as u64, called, at, known]);
        clients.history.operations.lock().push(Operation { client, member, request, called, reply });
    }
}

fn choose(clients: &Clients, seen: &[Seen; KEYS], random: &mut StdRng) -> Request {
    let key = random.random_range(0..KEYS);
    match random.random_range(0..100) {
        0..22 => Request::Get { key, serializable: false },
        22..28 => Request::Get { key, serializable: true },
        28..32 => Request::List { revision: 0 },
        32..36 => Request::List { revision: older(clients, KEPT_REVISIONS_MAX, random) },
        36..62 => Request::Put { key, value: clients.new_value() },
        62..70 => Request::Delete { key },
        70..99 => {
            let (revision, expected) = seen[key];
            Request::Update { key, revision, expected, value: clients.new_value() }
        }
        _ => Request::Compact { revision: older(clients, KEPT_REVISIONS_MAX, random) },
    }
}

/// One of the last revisions.
fn older(clients: &Clients, revisions: i64, random: &mut StdRng) -> i64 {
    (clients.last_revision() - random.random_range(0..revisions)).max(1)
}

fn remember(seen: &mut [Seen; KEYS], request: Request, revision: i64, response: &Response) {
    let Some(key) = request.key() else { return };
    match (response, request.written()) {
        (Response::Wrote(true), Some(0)) => seen[key] = (0, 0),
        (Response::Wrote(true), Some(value)) => seen[key] = (revision, value),
        (Response::Found(found) | Response::Conflict(found), _) => {
            seen[key] = found.first().map_or((0, 0), |kv| (kv.mod_revision, value_number(&kv.value)));
        }
        _ => {}
    }
}

async fn send(store: &dyn Store, request: Request) -> Result<(i64, Response)> {
    let revision = |header: Option<pb::ResponseHeader>| header.map_or(0, |header| header.revision);
    let range = |key, range_end, revision, serializable| pb::RangeRequest {
        key,
        range_end,
        revision,
        serializable,
        ..Default::default()
    };
    match request {
        Request::Get { key, serializable } => {
            let response = store.range(range(key_name(key), Bytes::new(), 0, serializable)).await?;
            Ok((revision(response.header), Response::Found(response.kvs)))
        }
        Request::List { revision: at } => {
            let everything = Bytes::from_static(&[0]);
            let response = store.range(range(everything.clone(), everything, at, false)).await?;
            Ok((revision(response.header), Response::Found(response.kvs)))
        }
        Request::Put { key, value } => {
            let response = store.put(put(key, value)).await?;
            Ok((revision(response.header), Response::Wrote(true)))
        }
        Request::Delete { key } => {
            let request = pb::DeleteRangeRequest { key: key_name(key), ..Default::default() };
            let response = store.delete_range(request).await?;
            Ok((revision(response.header), Response::Wrote(response.deleted > 0)))
        }
        Request::Update { key, revision: expected, value, .. } => {
            let compare = pb::Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key_name(key),
                target_union: Some(TargetUnion::ModRevision(expected)),
                ..Default::default()
            };
            let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put(key, value))) }];
            let read = Op::RequestRange(range(key_name(key), Bytes::new(), 0, false));
            let failure = vec![pb::RequestOp { request: Some(read) }];
            let response = store.txn(pb::TxnRequest { compare: vec![compare], success, failure }).await?;
            let found = response.responses.into_iter().find_map(|part| match part.response {
                Some(ResponseOp::ResponseRange(response)) => Some(response.kvs),
                _ => None,
            });
            let result = found.map_or(Response::Wrote(response.succeeded), Response::Conflict);
            Ok((revision(response.header), result))
        }
        Request::Compact { revision: at } => {
            let response = store.compact(pb::CompactionRequest { revision: at, physical: false }).await?;
            Ok((revision(response.header), Response::Compacted))
        }
    }
}

fn put(key: usize, value: u64) -> pb::PutRequest {
    pb::PutRequest { key: key_name(key), value: value_bytes(value), ..Default::default() }
}
