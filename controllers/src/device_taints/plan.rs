//! Finds the taints that evict the users of a claim, and the times of eviction. Pure.

use crate::objects::name;
use api_client::devices::{DeviceId, allocated_devices, rule_selects, tolerates};
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceSlice};
use std::collections::HashMap;
use std::sync::Arc;

pub(super) const NO_EXECUTE: &str = "NoExecute";

pub(super) struct Taints<'a> {
    of_drivers: HashMap<DeviceId<'a>, &'a [DeviceTaint]>,
    rules: &'a [Arc<DeviceTaintRule>],
}

/// A taint that a claim does not tolerate forever.
pub(super) struct Cause<'a> {
    /// Name of the rule; `None` for a taint of the driver.
    pub(super) rule: Option<&'a str>,
    /// Seconds since the epoch.
    pub(super) due_seconds: i64,
    /// True if the taint has another effect, and would only evict as `NoExecute`.
    pub(super) is_preview: bool,
}

impl<'a> Taints<'a> {
    pub(super) fn new(slices: &'a [Arc<ResourceSlice>], rules: &'a [Arc<DeviceTaintRule>]) -> Self {
        let mut newest = HashMap::new();
        for spec in slices.iter().map(|slice| &slice.spec) {
            let generation = newest.entry((&spec.driver, &spec.pool.name)).or_insert(0);
            *generation = spec.pool.generation.max(*generation);
        }
        let mut of_drivers = HashMap::new();
        for spec in slices
            .iter()
            .map(|slice| &slice.spec)
            .filter(|spec| newest[&(&spec.driver, &spec.pool.name)] == spec.pool.generation)
        {
            let devices = spec.devices.iter().flatten();
            of_drivers.extend(
                devices.filter_map(|one| Some(((&*spec.driver, &*spec.pool.name, &*one.name), one.taints.as_deref()?))),
            );
        }
        Self { of_drivers, rules }
    }

    pub(super) fn causes(&self, allocation: &AllocationResult) -> Vec<Cause<'a>> {
        let mut causes = Vec::new();
        for (device, result) in allocated_devices(allocation) {
            let of_driver = self.of_drivers.get(&device).copied().unwrap_or_default().iter().map(|taint| (None, taint));
            let rules = self.rules.iter().filter(|rule| rule_selects(rule, device));
            for (rule, taint) in of_driver.chain(rules.map(|rule| (Some(name(&rule.metadata)), &rule.spec.taint))) {
                let due = due_seconds(taint, result.tolerations.as_deref().unwrap_or_default());
                causes.extend(due.map(|due_seconds| Cause {
                    rule,
                    due_seconds,
                    is_preview: taint.effect != NO_EXECUTE,
                }));
            }
        }
        causes
    }
}

/// The end of the shortest toleration; `None` if one lasts forever.
fn due_seconds(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<i64> {
    let taint = DeviceTaint { effect: NO_EXECUTE.to_owned(), ..taint.clone() };
    let matching = tolerations.iter().filter(|toleration| tolerates(toleration, &taint));
    let seconds = matching.map(|toleration| toleration.toleration_seconds).min().unwrap_or(Some(0))?;
    Some(taint.time_added.map_or(0, |time| time.0.as_second()).saturating_add(seconds.max(0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;
    use serde_json::json;

    // proves: CT-33
    #[test]
    fn current_taints_evict_when_their_toleration_ends() {
        let slices = [(1, "old"), (2, "hot")].map(|(generation, name)| {
            let taints = json!([{"key": "k", "effect": NO_EXECUTE, "timeAdded": "1970-01-01T00:01:00Z"}]);
            typed(json!({"spec": {"pool": {"generation": generation}, "devices": [{"name": name, "taints": taints}]}}))
        });
        for (device, tolerations, expected) in [
            ("old", json!([]), None),
            ("hot", json!([{"key": "other"}]), Some(60)),
            ("hot", json!([{"key": "k", "tolerationSeconds": 30}]), Some(90)),
            ("hot", json!([{"operator": "Exists"}]), None),
        ] {
            let allocation = typed(json!({"devices": {"results": [{"device": device, "tolerations": tolerations}]}}));
            let causes = Taints::new(&slices, &[]).causes(&allocation);
            assert_eq!(causes.first().map(|cause| cause.due_seconds), expected, "{device} {tolerations}");
        }
    }
}
