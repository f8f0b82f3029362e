//! Reads below the compacted revision are rejected, and only those.

use store_client::Error;

use super::Results;
use crate::history::{Request, Response};

pub(super) fn check(results: &Results<'_>) -> Result<(), String> {
    let compacted = results.applied.entries.values().map(|entry| entry.compacted).max().unwrap_or(0);
    let mut acknowledged: Vec<(u64, i64)> = Vec::new();
    for operation in results.operations {
        if let (Request::Compact { revision }, Some(reply)) = (operation.request, &operation.reply)
            && matches!(reply.response, Response::Compacted)
        {
            acknowledged.push((reply.at, revision));
        }
    }
    for operation in results.operations {
        let (Request::List { revision: revision @ 1.. }, Some(reply)) = (operation.request, &operation.reply) else {
            continue;
        };
        match &reply.response {
            Response::Rejected(error) if *error == Error::COMPACTED && revision >= compacted => {
                return Err(format!("only revisions below {compacted} are compacted: {operation:?}"));
            }
            Response::Found(_) => {
                let compactions = acknowledged.iter().filter(|(at, _)| *at < operation.called);
                if let Some((_, compacted)) = compactions.max_by_key(|(_, revision)| *revision)
                    && revision < *compacted
                {
                    return Err(format!("revision {compacted} was compacted before: {operation:?}"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
