//! Every response shows the state at its revision: reads the keys as they were, writes the change that they made. So an
//! acknowledged write cannot be lost.

use store_types::KeyValue;

use super::Results;
use crate::clients::{key_name, value_number};
use crate::history::{Operation, Reply, Request, Response};

pub(super) fn check(results: &Results<'_>) -> Result<(), String> {
    for operation in results.operations {
        if let Some(reply) = &operation.reply {
            check_one(results, operation, reply).map_err(|error| format!("{error}: {operation:?}"))?;
        }
    }
    Ok(())
}

fn check_one(results: &Results<'_>, operation: &Operation, reply: &Reply) -> Result<(), String> {
    let applied = results.applied;
    let before = |key| applied.key_at(&key_name(key), reply.revision);
    match (&reply.response, operation.request) {
        (Response::Found(found), Request::Get { key, .. }) => expect(before(key).into_iter(), found),
        (Response::Found(found), Request::List { revision }) => {
            expect(applied.all_at(if revision > 0 { revision } else { reply.revision }), found)
        }
        (Response::Wrote(true), request) => {
            let (Some(key), Some(value)) = (request.key(), request.written()) else { return Ok(()) };
            let written = applied.keys.get(&key_name(key)).and_then(|versions| versions.get(&reply.revision));
            let written = written.ok_or("the write is lost")?;
            let found = if written.version == 0 { 0 } else { value_number(&written.value) };
            if found == value { Ok(()) } else { Err(format!("the revision has value {found}")) }
        }
        (Response::Wrote(false), Request::Delete { key }) => match before(key) {
            None => Ok(()),
            Some(kv) => Err(format!("nothing was deleted, but the key existed at {}", kv.mod_revision)),
        },
        (Response::Conflict(found), Request::Update { key, revision, .. }) => {
            if before(key).map_or(0, |kv| kv.mod_revision) == revision {
                return Err("the key had the expected revision".into());
            }
            expect(before(key).into_iter(), found)
        }
        _ => Ok(()),
    }
}

fn expect<'a>(expected: impl Iterator<Item = &'a KeyValue>, found: &[KeyValue]) -> Result<(), String> {
    let expected: Vec<&KeyValue> = expected.collect();
    if expected.iter().copied().eq(found) {
        return Ok(());
    }
    let revisions: Vec<i64> = expected.iter().map(|kv| kv.mod_revision).collect();
    Err(format!("the keys were last changed at {revisions:?}"))
}
