//! Limits the size of the sandboxes and containers that containerd stores.
//!
//! containerd keeps each configuration until its container is removed, and loads all of them at its start. Without a limit, one pod with
//! large environments would exhaust its memory at every start, and could then never be removed.
//!
//! Each container has a label with its size. The periodic list adds these up, so the usage is also known after a restart of the agent.

use super::{Client, MESSAGE_BYTES_MAX, proto};
use crate::runtime::{Error, ErrorKind, Result};
use crate::types::LABEL_POD_NAMESPACE;
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Label of a container with the estimated size of its configuration.
const LABEL_BYTES: &str = "raftsman.io/config-bytes";
/// A sandbox with a larger configuration is not created.
const SANDBOX_BYTES_MAX: u64 = 256 << 10;
/// Limit for the entries of one namespace in the list of containers. If the list exceeded the size of a response, the node would not be ready.
const LIST_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 * 3 / 8;
/// Each namespace is guaranteed 1/16 of each limit.
const SHARE_DIVISOR: u64 = 16;
/// The limit for configurations is this many times as high for a restart, because the previous container stays.
const RESTART_FACTOR: u64 = 2;
/// Further charge for a supplemental group, which can take only one byte in protobuf.
const GROUP_BYTES: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Budget {
    usage: Mutex<Usage>,
    first_list: OnceCell<()>,
}

#[derive(Debug, Default)]
struct Usage {
    /// Size of the configurations in the latest list.
    configs: BytesByNamespace,
    /// The part of `configs` that belongs to running containers.
    running: BytesByNamespace,
    /// Size of the entries of the latest list.
    entries: BytesByNamespace,
    /// The containers that the latest list may lack. The call that creates one holds a second reference.
    unlisted: Vec<Arc<Charge>>,
}

type BytesByNamespace = HashMap<String, u64>;

/// The size of a new container.
#[derive(Debug)]
pub(super) struct Charge {
    namespace: String,
    bytes: u64,
}

impl Client {
    pub(super) fn check_sandbox_size(&self, config: &proto::PodSandboxConfig) -> Result<()> {
        if self.config_bytes_max.is_none() || json_bytes(config) <= SANDBOX_BYTES_MAX {
            return Ok(());
        }
        let kibibytes = SANDBOX_BYTES_MAX >> 10;
        let message =
            format!("the pod's dnsConfig, securityContext, ports and annotations need more than {kibibytes} KiB");
        Err(Error::new(ErrorKind::Other, message))
    }

    /// Counts and labels a new container. The caller must keep the result until the runtime has responded.
    pub(super) async fn charge(&self, config: &mut proto::ContainerConfig) -> Result<Option<Arc<Charge>>> {
        let Some(bytes_max) = self.config_bytes_max else { return Ok(None) };
        self.budget.first_list.get_or_try_init(async || self.list_and_count_containers().await.map(drop)).await?;
        let namespace = config.labels.get(LABEL_POD_NAMESPACE).cloned().unwrap_or_default();
        let is_restart = config.metadata.as_ref().is_some_and(|metadata| metadata.attempt > 0);
        let bytes_max = if is_restart { RESTART_FACTOR * bytes_max } else { bytes_max };
        let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let groups = security.map_or(0, |security| security.supplemental_groups.len());
        let bytes = json_bytes(config) + GROUP_BYTES * groups as u64;
        config.labels.insert(LABEL_BYTES.to_owned(), bytes.to_string());
        self.budget.usage.lock().add(Charge { namespace, bytes }, bytes_max).map(Some)
    }

    /// Lists all containers, and updates the usage.
    pub(super) async fn list_and_count_containers(&self) -> Result<Vec<proto::Container>> {
        let completed_calls = self.budget.usage.lock().completed_calls();
        let containers = self.containers(proto::ContainerFilter::default()).await?;
        self.budget.usage.lock().update(&containers, &completed_calls);
        Ok(containers)
    }
}

impl Usage {
    fn add(&mut self, new: Charge, bytes_max: u64) -> Result<Arc<Charge>> {
        let new = Arc::new(new);
        let unlisted = self.unlisted.iter().chain([&new]).map(|charge| (&charge.namespace, &charge.bytes));
        let problem = if !fits(self.configs.iter().chain(unlisted), &new.namespace, bytes_max) {
            "the environments, arguments and mounts of the namespace's containers are too large for this node"
        } else if !fits(self.entries.iter(), &new.namespace, LIST_BYTES_MAX) {
            "the namespace has too many containers on this node"
        } else {
            self.unlisted.push(Arc::clone(&new));
            return Ok(new);
        };
        let others = self.configs.iter().filter(|(owner, _)| **owner != new.namespace);
        let needed = others.chain(self.running.get_key_value(&new.namespace)).chain([(&new.namespace, &new.bytes)]);
        let can_removal_help = fits(needed, &new.namespace, bytes_max);
        Err(Error::new(if can_removal_help { ErrorKind::NamespaceFull } else { ErrorKind::Other }, problem))
    }

    /// The charges whose calls have ended. A list that begins now has their containers, if they exist.
    fn completed_calls(&self) -> Vec<Arc<Charge>> {
        self.unlisted.iter().filter(|charge| Arc::strong_count(charge) == 1).cloned().collect()
    }

    fn update(&mut self, containers: &[proto::Container], completed_calls: &[Arc<Charge>]) {
        self.unlisted.retain(|charge| !completed_calls.iter().any(|other| Arc::ptr_eq(charge, other)));
        self.configs.clear();
        self.running.clear();
        self.entries.clear();
        for container in containers {
            let label = |name| container.labels.get(name).map_or("", String::as_str);
            let (namespace, bytes) = (label(LABEL_POD_NAMESPACE), label(LABEL_BYTES).parse::<u32>().unwrap_or(0));
            *self.configs.entry(namespace.to_owned()).or_default() += u64::from(bytes);
            if container.state() == proto::ContainerState::ContainerRunning {
                *self.running.entry(namespace.to_owned()).or_default() += u64::from(bytes);
            }
            *self.entries.entry(namespace.to_owned()).or_default() += container.encoded_len() as u64;
        }
    }
}

/// True if the namespace is within its limit. The usage of other namespaces counts half, so one of them cannot take everything.
fn fits<'a>(sizes: impl Iterator<Item = (&'a String, &'a u64)>, namespace: &str, bytes_max: u64) -> bool {
    let mut totals = HashMap::<&str, u64>::new();
    for (owner, bytes) in sizes {
        *totals.entry(owner).or_default() += bytes;
    }
    let own = totals.remove(namespace).unwrap_or(0);
    // A namespace can exceed the limit through restarts. That excess does not count against others.
    let others: u64 = totals.into_values().map(|bytes| bytes.min(bytes_max)).sum();
    own + others / 2 <= bytes_max || own <= bytes_max / SHARE_DIVISOR
}

/// Estimates the size of a message in the JSON of Go, from its protobuf. Its tags and lengths approximate the size of field names.
fn json_bytes(message: &impl Message) -> u64 {
    let escaped_bytes = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' | b'<' | b'>' | b'&' => 6,
        // The first of the three bytes of U+2028 and U+2029, which take six.
        0xe2 => 4,
        _ => 1,
    };
    message.encode_to_vec().into_iter().map(escaped_bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(usage: &mut Usage, namespace: &str, bytes: u64) -> Result<Arc<Charge>> {
        usage.add(Charge { namespace: namespace.to_owned(), bytes }, 1600)
    }

    #[test]
    fn a_charge_counts_until_a_list_has_begun_after_its_call() {
        let mut usage = Usage::default();
        let call = add(&mut usage, "a", 1600).unwrap();
        let completed_calls = usage.completed_calls();
        drop(call);
        usage.update(&[], &completed_calls);
        add(&mut usage, "a", 1).unwrap_err();
        usage.update(&[], &usage.completed_calls());
        add(&mut usage, "a", 1600).unwrap();
    }

    #[test]
    fn a_namespace_cannot_fill_the_list_of_containers() {
        let (mut usage, labels) = (Usage::default(), [(LABEL_POD_NAMESPACE.to_owned(), "a".to_owned())].into());
        let container = proto::Container { id: "0".repeat(1000), labels, ..Default::default() };
        usage.update(&vec![container; 9_000], &[]);
        assert!(add(&mut usage, "a", 1).unwrap_err().message.contains("too many containers"));
        add(&mut usage, "b", 1).unwrap();
    }

    #[test]
    fn full_namespaces_leave_capacity_for_others() {
        let mut usage = Usage::default();
        for (namespace, bytes) in [("a", 1600), ("b", 800), ("c", 400), ("d", 200), ("e", 100), ("f", 100)] {
            add(&mut usage, namespace, bytes).unwrap();
            add(&mut usage, namespace, 1).unwrap_err();
        }
    }

    #[test]
    fn the_restarts_of_one_namespace_do_not_take_the_capacity_of_others() {
        let mut usage = Usage::default();
        usage.configs.insert("a".to_owned(), RESTART_FACTOR * 1600);
        add(&mut usage, "b", 800).unwrap();
    }

    #[test]
    fn a_namespace_is_reported_as_full_only_if_the_removal_of_its_exited_containers_can_help() {
        use proto::ContainerState::{ContainerExited, ContainerRunning};
        let containers = [("a", "900", ContainerExited), ("a", "100", ContainerRunning), ("b", "200", ContainerExited)];
        let containers = containers.map(|(namespace, bytes, state)| {
            let labels = [(LABEL_POD_NAMESPACE.into(), namespace.into()), (LABEL_BYTES.into(), bytes.into())].into();
            proto::Container { labels, state: state.into(), ..Default::default() }
        });
        let mut usage = Usage::default();
        usage.update(&containers, &[]);
        let kinds = [1400, 1401].map(|bytes| add(&mut usage, "a", bytes).unwrap_err().kind);
        assert_eq!(kinds, [ErrorKind::NamespaceFull, ErrorKind::Other]);
    }
}
