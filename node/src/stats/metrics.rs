//! Formats a sample as the kubelet's `/metrics/resource` and `/metrics/cadvisor`, in the text format of Prometheus. Pure.

use super::machine::Interface;
use super::{PodSample, Sample};
use crate::cgroups::Usage;
use crate::pods::observed::uid;
use std::collections::BTreeMap;

/// Sorted by name: metrics-server relies on that order.
type Labels<'a> = BTreeMap<&'static str, &'a str>;

/// The metrics that metrics-server reads.
pub(super) fn resource(sample: &Sample) -> String {
    let mut text = Text::new(sample);
    text.basics("node", &Labels::new(), &sample.node.usage);
    for pod in &sample.pods {
        let mut labels = of_pod(pod);
        pod.total.iter().for_each(|total| text.basics("pod", &labels, &total.usage));
        for one in &pod.containers {
            labels.insert("container", &one.name);
            text.basics("container", &labels, &one.measured.usage);
            text.add("container_start_time_seconds", &labels, one.started_at.as_second());
        }
    }
    text.finish()
}

/// The metrics of cAdvisor about CPU, memory, writable layers and networks.
pub(super) fn cadvisor(sample: &Sample) -> String {
    let mut text = Text::new(sample);
    text.add("machine_cpu_cores", &Labels::new(), sample.milli_cpu / 1000);
    text.add("machine_memory_bytes", &Labels::new(), sample.node.usage.limit_bytes.unwrap_or(0));
    let node = text.cgroup(Labels::new(), &sample.node.usage);
    text.network(node, &sample.interfaces);
    if let Some(all) = &sample.all_pods {
        text.cgroup(Labels::new(), &all.usage);
    }
    for pod in &sample.pods {
        if let Some(total) = &pod.total {
            let labels = text.cgroup(of_pod(pod), &total.usage);
            text.network(labels, &pod.interfaces);
        }
        for one in &pod.containers {
            let mut labels = of_pod(pod);
            labels.extend([("container", &*one.name), ("image", &*one.image), ("name", &*one.id)]);
            let labels = text.cgroup(labels, &one.measured.usage);
            text.add("container_start_time_seconds", &labels, one.started_at.as_second());
            if let Some(bytes) = sample.disk.pods.get(uid(&pod.pod)).and_then(|disk| disk.layers.get(&one.name)) {
                text.add("container_fs_usage_bytes", &labels, bytes);
            }
        }
    }
    text.finish()
}

fn of_pod(sample: &PodSample) -> Labels<'_> {
    let meta = &sample.pod.metadata;
    [("namespace", &meta.namespace), ("pod", &meta.name)]
        .map(|(key, value)| (key, value.as_deref().unwrap_or_default()))
        .into()
}

/// The lines of each metric.
struct Text {
    milliseconds: i64,
    families: BTreeMap<String, String>,
}

impl Text {
    fn new(sample: &Sample) -> Self {
        Self { milliseconds: sample.time.as_millisecond(), families: BTreeMap::new() }
    }

    fn basics(&mut self, level: &str, labels: &Labels, usage: &Usage) {
        self.add(&format!("{level}_cpu_usage_seconds_total"), labels, usage.cpu_nanoseconds as f64 / 1e9);
        self.add(&format!("{level}_memory_working_set_bytes"), labels, usage.working_set_bytes);
    }

    /// Adds the counters of a cgroup, and returns their labels.
    fn cgroup<'a>(&mut self, mut labels: Labels<'a>, usage: &'a Usage) -> Labels<'a> {
        labels.insert("id", &usage.path);
        self.basics("container", &labels, usage);
        self.add("container_cpu_cfs_throttled_seconds_total", &labels, usage.throttled_nanoseconds as f64 / 1e9);
        for (name, value) in [
            ("container_cpu_cfs_periods_total", usage.periods),
            ("container_cpu_cfs_throttled_periods_total", usage.throttled_periods),
            ("container_memory_usage_bytes", usage.memory_bytes),
            ("container_memory_rss", usage.rss_bytes),
            ("container_memory_cache", usage.cache_bytes),
            ("container_oom_events_total", usage.oom_kills),
            ("container_spec_memory_limit_bytes", usage.limit_bytes.unwrap_or(0)),
            ("container_threads", usage.threads),
        ] {
            self.add(name, &labels, value);
        }
        labels
    }

    fn network<'a>(&mut self, mut labels: Labels<'a>, interfaces: &'a [Interface]) {
        for one in interfaces {
            labels.insert("interface", &one.name);
            for (direction, counters) in [("receive", one.received), ("transmit", one.transmitted)] {
                for (unit, value) in ["bytes", "packets", "errors", "packets_dropped"].into_iter().zip(counters) {
                    self.add(&format!("container_network_{direction}_{unit}_total"), &labels, value);
                }
            }
        }
    }

    fn add(&mut self, name: &str, labels: &Labels, value: impl std::fmt::Display) {
        let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let pairs: Vec<String> = labels.iter().map(|(key, text)| format!("{key}=\"{}\"", escape(text))).collect();
        let labels = if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) };
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let lines = self.families.entry(name.to_owned()).or_insert_with(|| format!("# TYPE {name} {kind}\n"));
        lines.push_str(&format!("{name}{labels} {value} {}\n", self.milliseconds));
    }

    fn finish(self) -> String {
        self.families.into_values().collect()
    }
}
