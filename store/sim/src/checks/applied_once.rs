//! No write is applied twice, and a rejected write is not applied at all. Each value is written by
//! one request only.

use std::collections::BTreeMap;

use super::Results;
use crate::clients::{key_name, value_number};
use crate::history::{KEYS, Response};

pub(super) fn check(results: &Results<'_>) -> Result<(), String> {
    let mut written: BTreeMap<(usize, u64), i64> = BTreeMap::new();
    for key in 0..KEYS {
        let versions = results.applied.keys.get(&key_name(key)).into_iter().flat_map(BTreeMap::values);
        for kv in versions.filter(|kv| kv.version > 0) {
            let value = value_number(&kv.value);
            if let Some(first) = written.insert((key, value), kv.mod_revision) {
                return Err(format!("value {value} of key {key} was written at {first} and {}", kv.mod_revision));
            }
        }
    }
    for operation in results.operations {
        let Some(reply) = &operation.reply else { continue };
        let (Some(key), Some(value @ 1..)) = (operation.request.key(), operation.request.written()) else { continue };
        let has_no_effect = matches!(reply.response, Response::Rejected(_) | Response::Conflict(_));
        if has_no_effect && let Some(revision) = written.get(&(key, value)) {
            return Err(format!("written at revision {revision} all the same: {operation:?}"));
        }
    }
    Ok(())
}
