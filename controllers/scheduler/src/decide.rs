//! Runs the steps of a scheduling cycle, and calls the extenders between them. Without extenders it never waits.

use crate::algorithm::Algorithm;
use crate::extender::Extender;
use crate::framework::{Cycle, Remedy, Unschedulable};
use k8s_openapi::api::core::v1::Pod;

pub(crate) enum Decision {
    Node(String),
    Unschedulable(Unschedulable, Remedy),
}

/// Decides about a pod. The extenders receive `whole`, the pod with the fields that informers drop.
///
/// # Errors
/// A filter failed, or an extender that is not ignorable.
pub(crate) async fn decide(
    algorithm: &mut Algorithm,
    mut cycle: Cycle<'_>,
    extenders: &[&Extender],
    whole: &Pod,
) -> Result<Decision, String> {
    let (snapshot, mut preferred) = (cycle.snapshot, cycle.nominated);
    let mut found = loop {
        let mut found = algorithm.filter(&mut cycle, preferred);
        if let Some((plugin, error)) = &found.error {
            return Err(format!("running {plugin:?} filter plugin: {}", error.reasons.join(", ")));
        }
        let has_skipped_nodes = preferred.take().is_some_and(|position| found.feasible == [position]);
        for extender in extenders {
            extender.filter(whole, snapshot, &mut found).await?;
        }
        if !found.feasible.is_empty() || !has_skipped_nodes {
            break found;
        }
    };
    let position = match found.feasible.as_slice() {
        [] => {
            let mut remedy = cycle.profile.post_filter(&cycle, &mut found.rejected);
            if let Remedy::Preempt(candidates) = &mut remedy {
                for extender in extenders {
                    extender.preempt(whole, snapshot, candidates).await?;
                }
            }
            return Ok(Decision::Unschedulable(found.rejected, remedy));
        }
        [only] => *only,
        nodes => {
            let mut scores = algorithm.score(&mut cycle, nodes);
            for extender in extenders {
                extender.score(whole, snapshot, nodes, &mut scores).await;
            }
            algorithm.pick(nodes, &scores)
        }
    };
    Ok(Decision::Node(snapshot.nodes()[position].name().to_owned()))
}
