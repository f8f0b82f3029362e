//! Watches nodes and writes their ranges.

use super::plan::Allocator;
use crate::Context;
use crate::objects::{ignore_gone_or_changed, uid};
use api_client::events::Level;
use api_client::parse_cidr;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

const ACCOUNT: &str = "node-controller";
/// Nodes reconciled at a time.
const WORKERS: usize = 5;

struct State {
    allocator: Allocator,
    /// Nodes that wait for a range to be released.
    waiting: BTreeSet<Key>,
}

pub fn start(context: &Context) {
    let mut allocator = Allocator::new(&context.options.pod_pools);
    allocator.occupy("services", context.options.service_ranges.clone());
    let state = Arc::new(Mutex::new(State { allocator, waiting: BTreeSet::new() }));
    let queue: Queue<Key> = Queue::new("cidrallocator_node");
    let (keys, shared) = (queue.clone(), Arc::clone(&state));
    // Records the ranges of all existing nodes before the first worker starts.
    context.informers.nodes.on_change(move |delta| shared.lock().observe(delta, &keys));
    let (nodes, own) = (Api::all((context.client_for)(ACCOUNT)), context.clone());
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        reconcile(nodes.clone(), own.clone(), Arc::clone(&state), key)
    });
}

impl State {
    fn observe(&mut self, delta: &Delta<Node>, queue: &Queue<Key>) {
        let node = delta.object().as_ref();
        let (key, owner, ranges) = (Key::of(node), uid(&node.metadata), ranges(node));
        if matches!(delta, Delta::Deleted(_)) {
            self.waiting.remove(&key);
            if self.allocator.release(owner) {
                self.waiting.iter().for_each(|key| queue.add(key.clone()));
            }
        } else if !ranges.is_empty() {
            self.waiting.remove(&key);
            self.allocator.occupy(owner, ranges);
        } else if !is_simulated(node) {
            queue.add(key);
        }
    }
}

async fn reconcile(nodes: Api<Node>, context: Context, state: Arc<Mutex<State>>, key: Key) -> kube::Result<Next> {
    let patch = {
        // The node is read under the lock, so that its deletion is observed after the allocation and releases it.
        let mut state = state.lock();
        let found = context.informers.nodes.index().get(&key);
        let Some(node) = found.filter(|node| ranges(node).is_empty()) else { return Ok(Next::Wait) };
        let Some(ranges) = state.allocator.allocate(uid(&node.metadata)) else {
            if state.waiting.insert(key.clone()) {
                let message = format!("Node {} status is now: CIDRNotAvailable", key.name);
                context.recorder.named("cidrAllocator").event(&*node, Level::Normal, "CIDRNotAvailable", message);
            }
            return Ok(Next::Wait);
        };
        // With the uid, the patch fails for a new node of the same name.
        json!({"metadata": {"uid": node.metadata.uid}, "spec": {"podCIDR": ranges.first(), "podCIDRs": ranges}})
    };
    ignore_gone_or_changed(nodes.patch(&key.name, &PatchParams::default(), &Patch::Strategic(patch)).await)?;
    Ok(Next::Wait)
}

/// The ranges for the pods of a node.
pub fn ranges(node: &Node) -> Vec<IpNet> {
    node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten()).filter_map(|text| parse_cidr(text)).collect()
}

/// Simulated nodes invent the addresses of their pods, and thousands of them would leave no range for real ones.
fn is_simulated(node: &Node) -> bool {
    node.labels().get("type").is_some_and(|kind| kind == "hollow")
}
