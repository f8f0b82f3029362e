//! Syncs each autoscaler periodically: reads the Scale of its target and the metrics, and writes Scale and status.

use super::behavior::{ScalingHistory, tolerated};
use super::metrics::{Measurement, Reader, failure_message, find_kind};
use super::replicas::Workload;
use super::report::{ABLE, ACTIVE, AT_ZERO, LIMITED, Report};
use crate::discover::{self, Kind};
use crate::objects::{charge_comparison, error_message, ignore_gone_or_changed, selected};
use crate::{Context, Informers};
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder};
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::{Scale, ScaleSpec};
use k8s_openapi::api::autoscaling::v2::MetricStatus;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DynamicObject, PostParams};
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "horizontal-pod-autoscaler";
/// Reasons of events.
const NO_REPLICAS: &str = "FailedComputeMetricsReplicas";
const NO_SELECTOR: &str = "SelectorRequired";
/// The search for another autoscaler with the same pods ignores longer selectors.
const OTHER_SELECTOR_BYTES_MAX: usize = 1024;
/// Comparisons of a selector with a pod, after which that search ends without a result.
const COMPARISONS_MAX: usize = 50_000;
/// Metrics that one sync reads. Further ones count as failed, so the autoscaler does not scale down.
const METRICS_MAX: usize = 128;
const SCALE_ATTEMPTS_MAX: usize = 5;
const WORKERS: usize = 5;
/// Time between two syncs (kube-controller-manager: `--horizontal-pod-autoscaler-sync-period`). It is also the limit for reading
/// all metrics of an autoscaler, and the time for which discovery is cached.
const SYNC_PERIOD: Duration = Duration::from_secs(15);

pub fn start(context: &Context) {
    let queue = Queue::with_backoff_max("horizontalpodautoscaler", SYNC_PERIOD);
    let keys = queue.clone();
    context.informers.autoscalers.on_change(move |delta| {
        if !matches!(delta, Delta::Applied { old: Some(old), new } if old.spec == new.spec) {
            keys.add(Key::of(delta.object().as_ref()));
        }
    });
    let controller = Arc::new(Controller::new(context));
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(&key, &controller.kinds().await?, Timestamp::now()).await }
    });
}

pub(super) struct Controller {
    client: Client,
    recorder: Recorder,
    informers: Arc<Informers>,
    kinds: Mutex<Option<(Instant, Arc<[Kind]>)>>,
    histories: Mutex<BTreeMap<Key, ScalingHistory>>,
    /// Selectors of the targets, to find autoscalers that would work against each other.
    selectors: Mutex<BTreeMap<Key, Arc<LabelSelector>>>,
}

impl Controller {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            client: (context.client_for)(NAME),
            recorder: context.recorder.named(NAME),
            informers: Arc::clone(&context.informers),
            kinds: Mutex::default(),
            histories: Mutex::default(),
            selectors: Mutex::default(),
        }
    }

    pub(super) async fn reconcile(&self, key: &Key, kinds: &[Kind], now: Timestamp) -> Result<Next, kube::Error> {
        let Some(autoscaler) = self.informers.autoscalers.index().get(key) else {
            self.histories.lock().remove(key);
            self.selectors.lock().remove(key);
            return Ok(Next::Wait);
        };
        let mut report = Report::new(&autoscaler, &self.recorder, now);
        if let Err(error) = self.sync(key, kinds, &mut report).await {
            self.selectors.lock().remove(key);
            report.fail(
                ABLE,
                "FailedGetScale",
                "the HPA controller was unable to get the target's current scale: ",
                &error,
            );
        }
        ignore_gone_or_changed(report.write(&self.client).await)?;
        Ok(Next::After(SYNC_PERIOD))
    }

    async fn kinds(&self) -> Result<Arc<[Kind]>, kube::Error> {
        if let Some((_, kinds)) = self.kinds.lock().as_ref().filter(|(since, _)| since.elapsed() < SYNC_PERIOD) {
            return Ok(Arc::clone(kinds));
        }
        let kinds: Arc<[Kind]> = discover::kinds(&self.client).await?.into();
        *self.kinds.lock() = Some((Instant::now(), Arc::clone(&kinds)));
        Ok(kinds)
    }

    /// The error is that of reading the Scale. All others are in the report.
    async fn sync(&self, key: &Key, kinds: &[Kind], report: &mut Report<'_>) -> Result<(), String> {
        let (spec, name) = (&report.autoscaler.spec, &report.autoscaler.spec.scale_target_ref.name);
        let kind = find_kind(kinds, &spec.scale_target_ref)?;
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), &key.namespace, kind);
        let scale = api.get_scale(name).await.map_err(|error| error_message(&error))?;
        report.set(ABLE, true, ("SucceededGetScale", "the HPA controller was able to get the target's current scale"));
        let (current, minimum) = (replicas(&scale), spec.min_replicas.unwrap_or(1));
        let was_scaled_to_zero = report.stored(AT_ZERO, "True").is_some();
        report.status.current_replicas = Some(current).filter(|current| *current > 0);
        let (desired, reason) = if current == 0 && !was_scaled_to_zero {
            report.set(
                ACTIVE,
                false,
                ("ScalingDisabled", "scaling is disabled since the replica count of the target is zero"),
            );
            (0, String::new())
        } else if current > spec.max_replicas {
            (spec.max_replicas, "Current number of replicas above Spec.MaxReplicas".to_owned())
        } else if current < minimum {
            (minimum, "Current number of replicas below Spec.MinReplicas".to_owned())
        } else {
            let Some(highest) = self.measure(key, kinds, &scale, report).await else { return Ok(()) };
            self.decide(key, current, &highest, report)
        };
        if desired != current {
            let event = format!("New size: {desired}; reason: {reason}");
            let outcome = match desired {
                0 => self.scale_to_zero(&api, name, scale, report).await,
                _ => rescale(&api, name, scale, desired).await,
            };
            if let Err(error) = outcome.map_err(|error| error_message(&error)) {
                report.event(Level::Warning, "FailedRescale", &format!("{event}; error: {error}"));
                let message = format!("the HPA controller was unable to update the target scale: {error}");
                report.set(ABLE, false, ("FailedUpdateScale", &message));
                return Ok(());
            }
            self.histories
                .lock()
                .entry(key.clone())
                .or_default()
                .record_change(desired - current, report.now.as_second());
            report.event(Level::Normal, "SuccessfulRescale", &event);
            let message = format!("the HPA controller was able to update the target scale to {desired}");
            report.set(ABLE, true, ("SucceededRescale", &message));
            report.status.last_scale_time = Some(Time(report.now));
        }
        if desired > 0 && was_scaled_to_zero {
            report.set(AT_ZERO, false, ("NotScaledToZero", "the HPA controller did not scale the workload to zero"));
        }
        report.status.desired_replicas = desired;
        Ok(())
    }

    /// Writes the condition [`AT_ZERO`], and then the Scale. Without the condition, later syncs would assume that a user has disabled
    /// the autoscaler, and never scale up again.
    async fn scale_to_zero(
        &self,
        api: &Api<DynamicObject>,
        name: &str,
        scale: Scale,
        report: &mut Report<'_>,
    ) -> Result<(), kube::Error> {
        let conditions = report.status.conditions.clone();
        report.set(AT_ZERO, true, (AT_ZERO, "the HPA controller scaled the workload to zero"));
        let outcome = match report.write(&self.client).await {
            Ok(()) => rescale(api, name, scale, 0).await,
            error => error,
        };
        // Undo the condition if one of the two writes was rejected. After a timeout or 5xx, the Scale may have changed. The same holds
        // for 429, which can be the response to the client's repetition of such a write.
        if matches!(&outcome, Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429)
        {
            report.status.conditions = conditions;
        }
        outcome
    }

    /// Returns the metric that asks for the most replicas, or `None` if the metrics allow no decision.
    async fn measure(&self, key: &Key, kinds: &[Kind], scale: &Scale, report: &mut Report<'_>) -> Option<Measurement> {
        let (spec, status) = (&report.autoscaler.spec, scale.status.clone().unwrap_or_default());
        let selector = status.selector.as_deref().unwrap_or_default();
        let pods = match self.pods(key, selector).await {
            Ok(pods) => pods,
            Err((reason, error)) => {
                report.fail(ACTIVE, reason, "", &error);
                if reason == NO_SELECTOR {
                    report.set(ACTIVE, false, ("InvalidSelector", "the HPA target's scale is missing a selector"));
                }
                report.event(Level::Warning, NO_REPLICAS, &error);
                report.status.current_metrics = None;
                return None;
            }
        };
        let workload = Workload {
            replicas: replicas(scale),
            existing: status.replicas,
            pods,
            tolerated: tolerated(spec),
            now: report.now,
        };
        let deadline = Instant::now() + SYNC_PERIOD;
        let (client, namespace, pod_metrics) = (&self.client, &key.namespace, tokio::sync::OnceCell::new());
        let reader = Reader { client, kinds, namespace, selector, workload, deadline, pod_metrics };
        let metrics = spec.metrics.as_deref().unwrap_or_default();
        let (mut statuses, mut measurements, mut first_failure) = (Vec::new(), Vec::new(), None);
        for (index, metric) in metrics.iter().enumerate().take(METRICS_MAX + 1) {
            let measured = match index {
                METRICS_MAX => Err(format!("only the first {METRICS_MAX} metrics are read")),
                _ => reader.measure(metric).await,
            };
            // kubectl finds the status of a metric by its position.
            match measured {
                Ok(measurement) => {
                    statuses.push(measurement.status.clone());
                    measurements.push(measurement);
                }
                Err(error) => {
                    let reason = format!("FailedGet{}Metric", metric.type_);
                    report.event(Level::Warning, &reason, &error);
                    statuses.push(MetricStatus::default());
                    first_failure = first_failure.or(Some((metric, reason, error)));
                }
            }
            if Instant::now() >= deadline {
                break;
            }
            // A metric can fail without a request, for example because a long selector does not fit into the URL.
            tokio::task::yield_now().await;
        }
        report.status.current_metrics = Some(statuses);
        let unknown = metrics.len() - measurements.len();
        // Of equal metrics the first one is named. A metric that is unknown might ask for more replicas than the others.
        let highest = measurements.into_iter().rev().max_by_key(|measurement| measurement.replicas);
        let highest = highest.filter(|highest| unknown == 0 || highest.replicas >= replicas(scale));
        if highest.is_none()
            && let Some((metric, reason, error)) = first_failure
        {
            report.set(ACTIVE, false, (&reason, &format!("the HPA was unable to compute the replica count: {error}")));
            let (all, first) = (metrics.len(), failure_message(metric, &error));
            let message = format!("invalid metrics ({unknown} invalid out of {all}), first error is: {first}");
            report.event(Level::Warning, NO_REPLICAS, &message);
        }
        highest
    }

    /// Returns the number of replicas, and the reason for an event.
    fn decide(&self, key: &Key, current: i32, highest: &Measurement, report: &mut Report) -> (i32, String) {
        let message =
            format!("the HPA was able to successfully calculate a replica count from {}", highest.description);
        report.set(ACTIVE, true, ("ValidMetricFound", &message));
        let (spec, now) = (&report.autoscaler.spec, report.now.as_second());
        let decision =
            self.histories.lock().entry(key.clone()).or_default().decide(spec, current, highest.replicas, now);
        report.set(
            ABLE,
            true,
            decision.stabilized.unwrap_or(("ReadyForNewScale", "recommended size matches current size")),
        );
        let within = ("DesiredWithinRange", "the desired count is within the acceptable range");
        report.set(LIMITED, decision.limited.is_some(), decision.limited.unwrap_or(within));
        match decision.replicas {
            more if more > current => (more, format!("{} above target", highest.description)),
            fewer => (fewer, "All metrics below target".to_owned()),
        }
    }

    /// The pods of the target. The error is a reason with a message.
    async fn pods(&self, key: &Key, selector: &str) -> Result<Vec<Arc<Pod>>, (&'static str, String)> {
        let own = LabelSelector::parse(selector).map_err(|error| {
            (
                "InvalidSelector",
                format!("couldn't convert selector into a corresponding internal selector object: {error}"),
            )
        })?;
        if own.is_everything() {
            return Err((NO_SELECTOR, "selector is required".to_owned()));
        }
        let pods = self.informers.pods.index().in_namespace(&key.namespace);
        let pods = selected(pods, selector.split(',').count(), |pod| selects(&own, pod)).await;
        let own = (selector.len() <= OTHER_SELECTOR_BYTES_MAX).then_some(own);
        match find_rival(&pods, &self.exchange_selectors(key, own)).await {
            Some(other) => Err((
                "AmbiguousSelector",
                format!("pods by selector {selector} are controlled by multiple HPAs: [{key} {other}]"),
            )),
            None => Ok(pods),
        }
    }

    /// Records the selector of an autoscaler, and returns those of the others in its namespace.
    fn exchange_selectors(&self, key: &Key, own: Option<LabelSelector>) -> Vec<(Key, Arc<LabelSelector>)> {
        let mut selectors = self.selectors.lock();
        match own {
            Some(own) => selectors.insert(key.clone(), Arc::new(own)),
            None => selectors.remove(key),
        };
        selectors
            .range(Key::new(&key.namespace, "")..)
            .take_while(|(other, _)| other.namespace == key.namespace)
            .filter(|(other, _)| *other != key)
            .take(COMPARISONS_MAX)
            .map(|(other, selector)| (other.clone(), Arc::clone(selector)))
            .collect()
    }
}

/// The first of the other autoscalers that selects one of the pods.
async fn find_rival(pods: &[Arc<Pod>], others: &[(Key, Arc<LabelSelector>)]) -> Option<Key> {
    // Pod by pod, so that the first one already reveals a second autoscaler of the same target.
    for comparison in 0..COMPARISONS_MAX.min(pods.len() * others.len()) {
        let (pod, (other, selector)) = (&pods[comparison / others.len()], &others[comparison % others.len()]);
        charge_comparison(selector.requirements().len()).await;
        if selects(selector, pod) {
            return Some(other.clone());
        }
    }
    None
}

fn selects(selector: &LabelSelector, pod: &Pod) -> bool {
    selector.matches(|label| pod.labels().get(label).map(String::as_str))
}

/// Writes the number of replicas. A conflict is mostly a change of the target's status, which does not affect the decision.
async fn rescale(api: &Api<DynamicObject>, name: &str, mut scale: Scale, desired: i32) -> Result<(), kube::Error> {
    let (current, mut attempts) = (replicas(&scale), 0);
    loop {
        scale.spec = Some(ScaleSpec { replicas: Some(desired) });
        let error = match api.replace_scale(name, &PostParams::default(), &scale).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 409 | 504) => status,
            outcome => return outcome.map(drop),
        };
        attempts += 1;
        scale = api.get_scale(name).await?;
        // A write can be stored despite a timeout, and a conflict can be with such an earlier attempt.
        if replicas(&scale) == desired {
            return Ok(());
        }
        if replicas(&scale) != current || attempts == SCALE_ATTEMPTS_MAX {
            return Err(kube::Error::Api(error));
        }
    }
}

fn replicas(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}
