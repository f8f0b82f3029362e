//! Each key behaves like a single register towards all clients. Unlike the other checks, this one does not trust revisions.

use super::Results;
use crate::clients::value_number;
use crate::history::{KEYS, Operation, Request, Response};
use crate::linearizability::{self, Action, Step, Verdict};

pub(super) fn check(results: &Results<'_>) -> Result<(), String> {
    for key in 0..KEYS {
        let of_key = results.operations.iter().filter(|operation| operation.request.key() == Some(key));
        let steps: Vec<Step> = of_key.filter_map(step).collect();
        if let Verdict::Illegal { explained } = linearizability::check(&steps) {
            let near = &steps[explained.saturating_sub(3)..(explained + 3).min(steps.len())];
            return Err(format!(
                "key {key}: no order explains more than {explained} of {} requests; around there: {near:#?}",
                steps.len()
            ));
        }
    }
    Ok(())
}

/// `None` for requests without an effect and without a linearizable result.
fn step(operation: &Operation) -> Option<Step> {
    let (called, replied) = (operation.called, operation.reply.as_ref().map(|reply| reply.at));
    let response = operation.reply.as_ref().map(|reply| &reply.response);
    let action = match (operation.request, response) {
        (_, Some(Response::Rejected(_))) | (Request::Get { serializable: true, .. }, _) => return None,
        (Request::Get { .. }, Some(Response::Found(found))) => {
            Action::Read { found: found.first().map_or(0, |kv| value_number(&kv.value)) }
        }
        (Request::Put { value, .. }, _) => Action::Write { value },
        (Request::Delete { .. }, Some(Response::Wrote(false))) => Action::Read { found: 0 },
        (Request::Delete { .. }, _) => Action::Write { value: 0 },
        (Request::Update { expected, value, .. }, response) => match response {
            None => Action::Swap { expected, value, swapped: None },
            Some(Response::Wrote(swapped)) => Action::Swap { expected, value, swapped: Some(*swapped) },
            Some(Response::Conflict(found)) => match found.first().map_or(0, |kv| value_number(&kv.value)) {
                found if found == expected => Action::Swap { expected, value, swapped: Some(false) },
                found => Action::Read { found },
            },
            _ => return None,
        },
        _ => return None,
    };
    Some(Step { action, called, replied })
}
