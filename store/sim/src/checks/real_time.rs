//! Revisions follow real time: a request that is sent after a response has arrived sees at least the revision of that response,
//! and a write gets a higher one. Together with [`super::responses`], this makes the whole store strictly serializable.

use std::collections::BTreeMap;

use super::Results;
use crate::clients::{key_name, value_number};
use crate::history::Response;

pub(super) fn check(results: &Results<'_>) -> Result<(), String> {
    let replied = results.operations.iter().filter_map(|operation| Some((operation, operation.reply.as_ref()?)));
    let mut responses: Vec<(u64, i64)> = replied.clone().map(|(_, reply)| (reply.at, reply.revision)).collect();
    responses.sort_unstable();
    // The highest revision of all responses up to each one.
    let mut highest = 0;
    for (_, revision) in &mut responses {
        highest = highest.max(*revision);
        *revision = highest;
    }
    let known_before = |called: u64| {
        let before = responses.partition_point(|(at, _)| *at < called);
        before.checked_sub(1).map_or(0, |last| responses[last].1)
    };
    for (operation, reply) in replied {
        let known = known_before(operation.called);
        let too_old = match reply.response {
            Response::Wrote(true) => reply.revision <= known,
            Response::Found(_) | Response::Conflict(_) | Response::Wrote(false) => {
                operation.request.is_linearizable() && reply.revision < known
            }
            Response::Compacted | Response::Rejected(_) => false,
        };
        if too_old {
            return Err(format!("revision {known} was known before this request was sent: {operation:?}"));
        }
    }
    let written = revisions_by_value(results);
    for operation in results.operations.iter().filter(|operation| operation.reply.is_none()) {
        let (Some(key), Some(value @ 1..)) = (operation.request.key(), operation.request.written()) else { continue };
        let known = known_before(operation.called);
        if written.get(&(key, value)).is_some_and(|revision| *revision <= known) {
            return Err(format!("revision {known} was known before this write was sent: {operation:?}"));
        }
    }
    Ok(())
}

/// The revision at which each value was written.
fn revisions_by_value(results: &Results<'_>) -> BTreeMap<(usize, u64), i64> {
    let versions = (0..crate::history::KEYS).filter_map(|key| Some((key, results.applied.keys.get(&key_name(key))?)));
    let values = versions.flat_map(|(key, versions)| versions.values().map(move |kv| (key, kv)));
    values.map(|(key, kv)| ((key, value_number(&kv.value)), kv.mod_revision)).collect()
}
