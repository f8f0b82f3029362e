//! The PodDisruptionBudget of a pod that is to be evicted. Its status counts the disruptions that are still allowed; the
//! controller of budgets corrects it after the deletion.

use crate::admission;
use crate::filters::deadline;
use crate::http::usage::{Usage, unless_closed};
use crate::registry::strategy::Cx;
use crate::registry::update::Part;
use crate::registry::{Registry, kept};
use api_machinery::gvk::GroupResource;
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use api_machinery::status::{Cause, Status};
use api_machinery::time::format_seconds;
use api_machinery::value::{i64_at, items_at, map_at, map_mut, set, str_at, str_or_empty};
use api_storage::{ListOptions, Stored};
use serde_json::{Value, json};
use std::sync::Arc;

/// Evictions that the controller of budgets has not confirmed yet; more are rejected.
const DISRUPTED_PODS_MAX: usize = 2000;
/// Seconds after which a client may retry.
const RETRY_AFTER_SECONDS: u32 = 10;
/// After decoding budgets of this total length, an eviction lets other users into the slow lane.
const BATCH_BYTES: usize = 1 << 20;

const VIOLATION: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
const CONDITION: &str = "DisruptionAllowed";

/// A PodDisruptionBudget that applies to the pod.
pub(super) struct Budget {
    pub(super) name: String,
    /// True if unhealthy pods may be evicted without counting as a disruption.
    pub(super) has_free_evictions: bool,
}

impl Registry {
    /// The budgets whose selector matches the pod. Those that are replaced during a wait count as memory of `connection`.
    pub(super) async fn budgets_of(
        &self,
        cx: &Cx<'_>,
        connection: Option<&Usage>,
        pod: &Stored,
    ) -> Result<Vec<Budget>, Status> {
        let Some(kind) = self.kinds().stored("policy", "poddisruptionbudgets") else { return Ok(Vec::new()) };
        let options = ListOptions { namespace: Some(cx.namespace.to_owned()), ..ListOptions::default() };
        let page = kind.store()?.list(options).await.map_err(|error| kind.status(&error, ""))?;
        let page = kept::measured(connection, page);
        let mut budgets = Vec::new();
        let mut add_if_matching = |item: &Arc<Stored>| {
            let budget = item.decode().map_err(|error| kind.status(&error, item.name()))?;
            // An invalid selector matches no pod.
            let selector = LabelSelector::from_object(budget["spec"].get("selector"));
            if selector.is_ok_and(|selector| selector.matches(|key| pod.label(key))) {
                let name = item.name().to_owned();
                budgets.push(Budget { name, has_free_evictions: has_free_evictions(&budget) });
            }
            Ok(())
        };
        for batch in batches(&page.items) {
            let decode =
                admission::with_rules(self, cx, &page.items, || batch.iter().try_for_each(&mut add_if_matching));
            unless_closed(connection, decode).await.ok_or_else(deadline::timed_out)??;
        }
        Ok(budgets)
    }

    /// Reduces the allowed disruptions of a budget by this pod.
    pub(super) async fn reduce_budget(&self, cx: &Cx<'_>, budget: &str, pod: &str) -> Result<(), Status> {
        let kind = self.kinds().stored("policy", "poddisruptionbudgets").ok_or_else(Status::unknown_resource)?;
        let reduced = self.update(kind, cx, budget, Part::Exact, |budget| {
            let mut new = budget.clone();
            reduce(&mut new, pod, &format_seconds(cx.now))?;
            Ok(new)
        });
        reduced.await.map(drop)
    }
}

fn batches(budgets: &[Arc<Stored>]) -> Vec<&[Arc<Stored>]> {
    let mut bytes = 0;
    let ends_batch = |budget: &Arc<Stored>| {
        bytes += budget.json_bytes_max();
        let is_full = bytes >= BATCH_BYTES;
        if is_full {
            bytes = 0;
        }
        is_full
    };
    budgets.split_inclusive(ends_batch).collect()
}

fn has_free_evictions(budget: &Value) -> bool {
    let count = |key| i64_at(budget, &["status", key]).unwrap_or(0);
    str_at(budget, &["spec", "unhealthyPodEvictionPolicy"]) == Some("AlwaysAllow")
        || (count("currentHealthy") >= count("desiredHealthy") && count("desiredHealthy") > 0)
}

/// 429 because the status of the budget is not up to date, or the pod has changed.
pub(super) fn busy(budget: &str) -> Status {
    let text = format!("The disruption budget {budget} is still being processed by the server.");
    because(Status::too_many_requests(VIOLATION, RETRY_AFTER_SECONDS), text)
}

fn because(status: Status, message: String) -> Status {
    status.with_cause(Cause { reason: "DisruptionBudget".to_owned(), message, field: String::new() })
}

/// Counts the disruption of a pod in the status of its budget.
///
/// # Errors
/// 429 if no disruption is allowed now, 403 if the status is unusable.
fn reduce(budget: &mut Value, pod: &str, now: &str) -> Result<(), Status> {
    let name = meta::name(budget).to_owned();
    let count = |key| i64_at(budget, &["status", key]).unwrap_or(0);
    let denied = |why: &str, shown: &str| {
        let resource = GroupResource { group: "policy", resource: "poddisruptionbudget" };
        let text = format!("The disruption budget {name} does not allow evicting pods currently: {shown}");
        Err(because(Status::forbidden(resource, &name, why), text))
    };
    if count("observedGeneration") < meta::generation(budget) {
        return Err(busy(&name));
    }
    let allowed = count("disruptionsAllowed");
    if allowed < 0 {
        let text = "pdb disruptions allowed is negative";
        return denied(text, text);
    }
    if map_at(budget, &["status", "disruptedPods"]).map_or(0, serde_json::Map::len) > DISRUPTED_PODS_MAX {
        return denied(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
            "too many pending evictions not confirmed by PDB controller",
        );
    }
    if allowed == 0 {
        let text = explanation(budget, &name, count("currentHealthy"), count("desiredHealthy"));
        return Err(because(Status::too_many_requests(VIOLATION, 0), text));
    }
    set(budget, &["status", "disruptionsAllowed"], allowed - 1);
    if allowed == 1 {
        forbid_more(budget, now);
    }
    map_mut(budget, &["status", "disruptedPods"]).insert(pod.to_owned(), now.into());
    Ok(())
}

/// The reason why a budget allows no disruption.
fn explanation(budget: &Value, name: &str, healthy: i64, desired: i64) -> String {
    let conditions = items_at(budget, &["status", "conditions"]);
    let condition = conditions.iter().find(|condition| condition["type"] == CONDITION);
    let condition = condition
        .filter(|condition| condition["status"] == "False" && !str_or_empty(condition, &["message"]).is_empty());
    let (reason, message) = condition
        .map_or(("", ""), |condition| (str_or_empty(condition, &["reason"]), str_or_empty(condition, &["message"])));
    match reason {
        "SyncFailed" => {
            format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
            )
        }
        _ if healthy <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
        }
        _ if condition.is_some() => {
            format!("The disruption budget {name} does not allow evicting pods currently ({reason}): {message}")
        }
        _ => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

/// Sets the condition that no further disruption is allowed.
fn forbid_more(budget: &mut Value, now: &str) {
    let observed = i64_at(budget, &["status", "observedGeneration"]).unwrap_or(0);
    let status = map_mut(budget, &["status"]);
    let Some(conditions) = status.entry("conditions").or_insert_with(|| json!([])).as_array_mut() else { return };
    let mut condition = json!({"type": CONDITION, "status": "False", "reason": "InsufficientPods", "message": "",
        "lastTransitionTime": now});
    if observed != 0 {
        condition["observedGeneration"] = observed.into();
    }
    match conditions.iter_mut().find(|condition| condition["type"] == CONDITION) {
        Some(existing) => {
            if existing["status"] == "False" {
                condition["lastTransitionTime"] = existing["lastTransitionTime"].clone();
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(status: Value) -> Value {
        let mut budget =
            json!({"metadata": {"name": "b", "generation": 1}, "spec": {}, "status": {"observedGeneration": 1}});
        for (key, value) in status.as_object().unwrap() {
            budget["status"][key] = value.clone();
        }
        budget
    }

    // proves: AM-36, AG-10
    #[test]
    fn a_disruption_is_counted_until_none_is_left() {
        let mut one = budget(json!({"disruptionsAllowed": 1}));
        reduce(&mut one, "p", "now").expect("allowed");
        let status = &one["status"];
        assert_eq!((&status["disruptionsAllowed"], &status["disruptedPods"]), (&json!(0), &json!({"p": "now"})));
        assert_eq!(status["conditions"][0]["reason"], "InsufficientPods");
        let rejected = reduce(&mut one, "q", "now").expect_err("none is left");
        assert_eq!((rejected.code, rejected.message.as_str()), (429, VIOLATION));
    }

    // proves: AM-36, AG-10
    #[test]
    fn a_rejection_explains_the_state_of_the_budget() {
        let failed = json!([{"type": CONDITION, "status": "False", "reason": "SyncFailed", "message": "oops"}]);
        let odd = json!([{"type": CONDITION, "status": "False", "reason": "Odd", "message": "why"}]);
        for (status, code, want) in [
            (json!({"observedGeneration": 0}), 429, "The disruption budget b is still being processed by the server."),
            (
                json!({"desiredHealthy": 3, "currentHealthy": 2}),
                429,
                "The disruption budget b needs 3 healthy pods and has 2 currently",
            ),
            (
                json!({"conditions": failed}),
                429,
                "The disruption budget b does not allow evicting pods currently because it failed sync: oops",
            ),
            (
                json!({"currentHealthy": 2, "conditions": odd}),
                429,
                "The disruption budget b does not allow evicting pods currently (Odd): why",
            ),
            (json!({"currentHealthy": 2}), 429, "The disruption budget b does not allow evicting pods currently"),
            (
                json!({"disruptionsAllowed": -1}),
                403,
                "The disruption budget b does not allow evicting pods currently: pdb disruptions allowed is negative",
            ),
        ] {
            let rejected = reduce(&mut budget(status), "p", "now").expect_err("not allowed");
            assert_eq!(rejected.code, code);
            assert_eq!(rejected.details.unwrap().causes[0].message, want);
        }
    }

    // proves: AM-36, AG-10
    #[test]
    fn unhealthy_pods_can_be_evicted_if_the_application_is_healthy_or_the_policy_allows_it() {
        let healthy = budget(json!({"desiredHealthy": 2, "currentHealthy": 2}));
        let mut always = budget(json!({"desiredHealthy": 2}));
        always["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        let disrupted = budget(json!({"desiredHealthy": 2, "currentHealthy": 1}));
        let free = [&healthy, &always, &disrupted, &budget(json!({}))].map(has_free_evictions);
        assert_eq!(free, [true, true, false, false]);
    }
}
