//! Formats a sample as the kubelet's `/stats/summary` (`Summary` of `stats/v1alpha1`). Pure.

use super::machine::{FileSystem, Interface};
use super::{Measured, PodSample, Sample};
use crate::pods::observed::uid;
use crate::pods::status::{rfc3339, without_nulls};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(super) fn summary(sample: &Sample, query: &str) -> String {
    let is_full = !query.split('&').any(|pair| pair == "only_cpu_and_memory=true");
    let builder = Builder { sample, time: rfc3339(sample.time), is_full };
    let pods: Value = sample.pods.iter().map(|pod| builder.pod(pod)).collect();
    json!({ "node": builder.node(), "pods": pods }).to_string()
}

struct Builder<'a> {
    sample: &'a Sample,
    time: String,
    is_full: bool,
}

impl Builder<'_> {
    fn node(&self) -> Value {
        let sample = self.sample;
        let pods =
            sample.all_pods.as_ref().map(|pods| [self.entry(json!({"name": "pods"}), sample.booted_at, Some(pods))]);
        let mut node = json!({ "nodeName": sample.node_name, "systemContainers": pods });
        if self.is_full {
            node["network"] = self.network(&sample.interfaces);
            node["fs"] = self.files(sample.node_fs, sample.node_fs.map(|all| all.used_bytes));
            let images = self.files(sample.image_fs, sample.disk.images.as_ref().map(|images| images.used_bytes));
            node["runtime"] = json!({ "imageFs": images, "containerFs": images });
            if let Some(pids) = sample.pids {
                node["rlimit"] =
                    json!({ "time": self.time, "maxpid": pids.capacity, "curproc": pids.capacity - pids.available });
            }
        }
        self.entry(node, sample.booted_at, Some(&sample.node))
    }

    fn pod(&self, PodSample { pod, total, containers, interfaces }: &PodSample) -> Value {
        let (node_fs, meta) = (self.sample.node_fs, &pod.metadata);
        let disk = self.sample.disk.pods.get(uid(pod)).filter(|_| self.is_full);
        let containers = containers.iter().map(|one| {
            let layer = disk.and_then(|disk| disk.layers.get(&one.name).copied());
            let logs = disk.and_then(|disk| disk.containers.get(&one.name)?.checked_sub(layer?));
            let (layer, logs) = (self.files(self.sample.image_fs, layer), self.files(node_fs, logs));
            self.entry(json!({ "name": one.name, "rootfs": layer, "logs": logs }), one.started_at, Some(&one.measured))
        });
        let reference = json!({ "name": meta.name, "namespace": meta.namespace, "uid": meta.uid });
        let mut entry = json!({ "podRef": reference, "containers": Value::from_iter(containers) });
        if self.is_full {
            entry["network"] = self.network(interfaces);
            entry["process_stats"] = json!({ "process_count": total.as_ref().map(|total| total.usage.threads) });
        }
        if let Some(disk) = disk {
            let volumes =
                disk.volumes.iter().map(|(name, bytes)| json!({ "name": name, "time": self.time, "usedBytes": bytes }));
            let claims = self.sample.disk.claims.get(uid(pod)).into_iter().flatten();
            let claims = claims.map(|claim| claim.entry(meta.namespace.as_deref(), &self.time));
            entry["volume"] = volumes.chain(claims).collect();
            entry["ephemeral-storage"] = self.files(node_fs, Some(disk.disk_bytes(pod)));
        }
        let started_at = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        self.entry(entry, started_at.map_or(self.sample.time, |time| time.0), total.as_ref())
    }

    /// Adds the fields that nodes, pods and containers have in common.
    fn entry(&self, mut entry: Value, started_at: Timestamp, measured: Option<&Measured>) -> Value {
        entry["startTime"] = rfc3339(started_at).into();
        if let Some(Measured { usage, nano_cores }) = measured {
            entry["cpu"] = json!({
                "time": self.time, "usageNanoCores": nano_cores, "usageCoreNanoSeconds": usage.cpu_nanoseconds,
            });
            entry["memory"] = json!({
                "time": self.time,
                "availableBytes": usage.limit_bytes.map(|limit| limit.saturating_sub(usage.working_set_bytes)),
                "usageBytes": usage.memory_bytes,
                "workingSetBytes": usage.working_set_bytes,
                "rssBytes": usage.rss_bytes,
                "pageFaults": usage.page_faults,
                "majorPageFaults": usage.major_page_faults,
            });
        }
        without_nulls(&mut entry);
        entry
    }

    fn files(&self, on: Option<FileSystem>, used_bytes: Option<u64>) -> Value {
        let (Some(FileSystem { bytes, inodes, .. }), Some(used_bytes)) = (on, used_bytes) else { return Value::Null };
        json!({
            "time": self.time, "usedBytes": used_bytes,
            "availableBytes": bytes.available, "capacityBytes": bytes.capacity,
            "inodesFree": inodes.available, "inodes": inodes.capacity,
        })
    }

    /// The counters of `eth0`, and a list with those of all interfaces.
    fn network(&self, interfaces: &[Interface]) -> Value {
        let counters = |one: &Interface| {
            let ([rx, _, rx_errors, _], [tx, _, tx_errors, _]) = (one.received, one.transmitted);
            json!({ "name": one.name, "rxBytes": rx, "rxErrors": rx_errors, "txBytes": tx, "txErrors": tx_errors })
        };
        let mut network =
            interfaces.iter().find(|one| one.name == "eth0").map_or_else(|| json!({"name": ""}), counters);
        network["time"] = json!(self.time);
        network["interfaces"] = interfaces.iter().map(counters).collect();
        network
    }
}
