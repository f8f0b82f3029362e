//! Limits changes of the number of replicas by stabilization windows, rates and bounds. Pure. Times are in seconds.

use super::replicas::millis;
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerSpec as Spec};
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// Defaults of kube-controller-manager's `--horizontal-pod-autoscaler-downscale-stabilization` and `...-tolerance`.
const DOWN_WINDOW_SECONDS: i32 = 300;
const TOLERANCE: f64 = 0.1;
/// Entries of each list of a history. They cover more than the longest window of an hour.
const ENTRIES_MAX: usize = 512;

/// Reason and message of a condition.
pub(super) type Reason = (&'static str, &'static str);

const UP_STABILIZED: Reason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const DOWN_STABILIZED: Reason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const TOO_MANY: Reason = ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: Reason = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const UP_LIMIT: Reason = ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const DOWN_LIMIT: Reason =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

/// Recent recommendations and changes of one autoscaler with their times, the newest first.
#[derive(Debug, Default)]
pub(super) struct ScalingHistory {
    recommendations: VecDeque<(i64, i32)>,
    changes: VecDeque<(i64, i32)>,
}

pub(super) struct Decision {
    pub(super) replicas: i32,
    pub(super) stabilized: Option<Reason>,
    pub(super) limited: Option<Reason>,
}

impl ScalingHistory {
    /// Records a recommendation, and decides how far it is followed.
    pub(super) fn decide(&mut self, spec: &Spec, current: i32, recommended: i32, now: i64) -> Decision {
        if self.recommendations.is_empty() {
            // A new leader does not know the earlier recommendations, and must not scale down at once.
            record(&mut self.recommendations, now, current);
        }
        record(&mut self.recommendations, now, recommended);
        let (up, down) = rules(spec);
        let window = |rules: Option<&HPAScalingRules>, default| {
            recent(
                &self.recommendations,
                now,
                rules.and_then(|rules| rules.stabilization_window_seconds).unwrap_or(default),
            )
        };
        let lowest = window(up, 0).fold(recommended, i32::min);
        let highest = window(down, DOWN_WINDOW_SECONDS).fold(recommended, i32::max);
        let stable = if spec.behavior.is_some() { current.clamp(lowest, highest) } else { highest };
        let most = up.map_or(current.saturating_mul(2).max(4), |rules| self.limit(rules, current, 1, now));
        let fewest = down.map_or(0, |rules| self.limit(rules, current, -1, now));
        let minimum = spec.min_replicas.unwrap_or(1);
        let upper = if most < spec.max_replicas { (most, UP_LIMIT) } else { (spec.max_replicas, TOO_MANY) };
        let lower = if fewest > minimum { (fewest, DOWN_LIMIT) } else { (minimum, TOO_FEW) };
        let (bound, limited) = (stable > upper.0).then_some(upper).or((stable < lower.0).then_some(lower)).unzip();
        let stabilized =
            (stable != recommended).then_some(if stable < recommended { UP_STABILIZED } else { DOWN_STABILIZED });
        Decision { replicas: bound.unwrap_or(stable), stabilized, limited }
    }

    pub(super) fn record_change(&mut self, change: i32, now: i64) {
        record(&mut self.changes, now, change);
    }

    /// The furthest number of replicas that the policies allow, upwards (`sign` 1) or downwards (-1).
    fn limit(&self, rules: &HPAScalingRules, current: i32, sign: i32, now: i64) -> i32 {
        let steps = rules.policies.iter().flatten().map(|policy| {
            let changed = recent(&self.changes, now, policy.period_seconds).map(f64::from).sum::<f64>();
            let (before, value) = (f64::from(current) - changed, f64::from(policy.value));
            let allowed = if policy.type_ == "Pods" { value } else { (before * value / 100.0).ceil() };
            (allowed - f64::from(sign) * changed).max(0.0) as i32
        });
        let step = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => steps.min(),
            _ => steps.max(),
        };
        current.saturating_add(sign * step.unwrap_or(0))
    }
}

/// Ratios of current to target value that cause no change.
pub(super) fn tolerated(spec: &Spec) -> RangeInclusive<f64> {
    let tolerance = |rules: Option<&HPAScalingRules>| Some(millis(&rules?.tolerance.as_ref()?.0)? / 1000.0);
    let (up, down) = rules(spec);
    1.0 - tolerance(down).unwrap_or(TOLERANCE)..=1.0 + tolerance(up).unwrap_or(TOLERANCE)
}

/// Rules for scaling up and down. The API server completes both if there is a behavior.
fn rules(spec: &Spec) -> (Option<&HPAScalingRules>, Option<&HPAScalingRules>) {
    spec.behavior.as_ref().map_or((None, None), |behavior| (behavior.scale_up.as_ref(), behavior.scale_down.as_ref()))
}

fn record(entries: &mut VecDeque<(i64, i32)>, now: i64, value: i32) {
    entries.push_front((now, value));
    entries.truncate(ENTRIES_MAX);
}

fn recent(entries: &VecDeque<(i64, i32)>, now: i64, seconds: i32) -> impl Iterator<Item = i32> {
    entries.iter().take_while(move |(at, _)| now - at < i64::from(seconds)).map(|(_, value)| *value)
}
