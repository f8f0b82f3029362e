//! Finds the time of the change that led to an update of endpoints: the earliest change of the Service and its pods. Clients
//! use it to measure how long a change takes to reach the network (kube-controller-manager:
//! `EndpointsLastChangeTriggerTime`).

use crate::objects::{created, is_finished, name};
use api_client::Key;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Annotation with the time, in RFC 3339.
pub(crate) const LAST_CHANGE: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Times of changes as of the last reconciliation of each Service. To limit the memory, deleted Services are forgotten, and only
/// pods that have an address and have not finished are kept.
#[derive(Default)]
pub(crate) struct Tracker(Mutex<HashMap<Key, Seen>>);

#[derive(Default)]
struct Seen {
    service: Timestamp,
    pods: HashMap<String, Timestamp>,
}

impl Tracker {
    /// Time of the earliest change since the last call for this Service. For a new Service this is its creation. Must not be
    /// called concurrently for the same key.
    pub(crate) fn last_change(&self, key: &Key, service: &Service, pods: &[Arc<Pod>]) -> Option<Timestamp> {
        let times = || pods.iter().filter_map(|pod| Some((pod, ready_since(pod)?)));
        let kept = times().filter(|(pod, _)| can_be_endpoint(pod));
        let now = Seen {
            service: created(&service.metadata),
            pods: kept.map(|(pod, time)| (name(&pod.metadata).to_owned(), time)).collect(),
        };
        let since = now.service;
        let mut seen = self.0.lock();
        let Some(before) = seen.get(key) else {
            seen.insert(key.clone(), now);
            return Some(since);
        };
        let changed = times().filter(|(pod, time)| match before.pods.get(name(&pod.metadata)) {
            Some(old) => time > old,
            None => can_be_endpoint(pod),
        });
        let service = (now.service > before.service).then_some(now.service);
        let earliest = changed.map(|(_, time)| time).chain(service).min();
        seen.insert(key.clone(), now);
        earliest
    }

    pub(crate) fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }
}

/// Sets the annotation with the time of the change, or removes an older one if there was no change.
pub(crate) fn set_trigger_time(meta: &mut ObjectMeta, changed: Option<Timestamp>) {
    let annotations = meta.annotations.get_or_insert_default();
    match changed {
        Some(time) => annotations.insert(LAST_CHANGE.to_owned(), time.to_string()),
        None => annotations.remove(LAST_CHANGE),
    };
    if annotations.is_empty() {
        meta.annotations = None;
    }
}

fn can_be_endpoint(pod: &Pod) -> bool {
    !is_finished(pod) && pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some() || status.pod_ips.is_some())
}

fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready")?;
    ready.last_transition_time.as_ref().map(|time| time.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, since: &str) -> Arc<Pod> {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": since});
        let pod = json!({"metadata": {"name": name}, "status": {"podIP": "10.42.0.2", "conditions": [ready]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn the_time_is_that_of_the_first_pod_that_changed_since_the_last_call() {
        let service: Service = serde_json::from_value(
            json!({"metadata": {"name": "web", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": {}}),
        )
        .unwrap();
        let (tracker, key) = (Tracker::default(), Key::new("a", "web"));
        let change = |pods: &[Arc<Pod>]| tracker.last_change(&key, &service, pods).map(|time| time.to_string());
        let (early, late) = ("2026-01-01T00:00:10Z", "2026-01-01T00:00:20Z");
        assert_eq!(change(&[pod("one", late)]).as_deref(), Some("2026-01-01T00:00:00Z"));
        assert_eq!(change(&[pod("one", late)]), None);
        assert_eq!(change(&[pod("one", late), pod("two", early)]).as_deref(), Some(early));
        assert_eq!(change(&[pod("two", early)]), None, "a deleted pod has no time");
        tracker.forget(&key);
        assert_eq!(tracker.last_change(&key, &service, &[]).unwrap().to_string(), "2026-01-01T00:00:00Z");
    }

    #[test]
    fn pods_that_cannot_be_endpoints_take_no_memory() {
        let (tracker, key, service) = (Tracker::default(), Key::new("a", "web"), Service::default());
        let (early, late) = ("2026-01-01T00:00:10Z", "2026-01-01T00:00:20Z");
        tracker.last_change(&key, &service, &[pod("finished", early)]);
        let mut pods = [pod("finished", late), pod("pending", early)];
        Arc::make_mut(&mut pods[0]).status.as_mut().unwrap().phase = Some("Succeeded".to_owned());
        Arc::make_mut(&mut pods[1]).status.as_mut().unwrap().pod_ip = None;
        assert_eq!(tracker.last_change(&key, &service, &pods), late.parse().ok(), "an endpoint was removed");
        assert!(tracker.0.lock()[&key].pods.is_empty());
        assert_eq!(tracker.last_change(&key, &service, &pods), None);
    }

    #[test]
    fn without_a_change_the_annotation_is_removed() {
        let mut meta = ObjectMeta::default();
        set_trigger_time(&mut meta, Some(Timestamp::UNIX_EPOCH));
        assert_eq!(meta.annotations.as_ref().unwrap()[LAST_CHANGE], "1970-01-01T00:00:00Z");
        set_trigger_time(&mut meta, None);
        assert_eq!(meta.annotations, None);
    }
}
