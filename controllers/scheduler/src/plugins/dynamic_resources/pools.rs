//! Finds the pools of a node. A pool that spans nodes is read and validated once per cycle, and again for each node whose own slices
//! complete its shared ones.

use super::inventory::Usage;
use super::pool::{Pool, Slices, is_complete};
use api_client::Index;
use k8s_openapi::api::resource::v1::ResourceSlice;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// Driver and name of a pool.
type PoolId = [String; 2];

#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The slices without a `nodeName`.
    shared: OnceLock<BTreeMap<PoolId, Newest>>,
    /// All slices. As in kube-scheduler, those of other nodes count only if a pool is incomplete without them.
    all: OnceLock<BTreeMap<PoolId, Newest>>,
}

/// The slices of a pool that have the highest generation in a list; never empty.
#[derive(Debug, Default)]
struct Newest {
    generation: Option<i64>,
    slices: Slices,
    pool: OnceLock<Arc<Pool>>,
}

impl Pools {
    /// The pools that may have devices for a node, ordered by driver and name. `usage` is the same in all calls.
    pub(super) fn of_node(&self, index: &Index<ResourceSlice>, node: &str, usage: &Usage) -> Vec<Arc<Pool>> {
        let (shared, local) = (self.shared.get_or_init(|| by_pool(index.on_node(""))), by_pool(index.on_node(node)));
        let mut visible: BTreeMap<&PoolId, Vec<&Newest>> = BTreeMap::new();
        for (id, part) in shared.iter().chain(&local) {
            visible.entry(id).or_default().push(part);
        }
        let pools = visible.into_iter().map(|(id, mut parts)| {
            let generation = parts.iter().filter_map(|part| part.generation).max();
            parts.retain(|part| part.generation == generation);
            if !is_complete(&parts[0].slices[0], parts.iter().map(|part| part.slices.len()).sum())
                && let Some(whole) = self.all.get_or_init(|| by_pool(index.list())).get(id)
            {
                return whole.pool(usage);
            }
            match parts.as_slice() {
                [only] => only.pool(usage),
                both => Arc::new(Pool::new(both.iter().flat_map(|part| &part.slices).cloned().collect(), usage)),
            }
        });
        pools.collect()
    }
}

impl Newest {
    fn pool(&self, usage: &Usage) -> Arc<Pool> {
        Arc::clone(self.pool.get_or_init(|| Arc::new(Pool::new(self.slices.clone(), usage))))
    }
}

fn by_pool(slices: Slices) -> BTreeMap<PoolId, Newest> {
    let mut pools: BTreeMap<_, Newest> = BTreeMap::new();
    for slice in slices {
        let newest = pools.entry([slice.spec.driver.clone(), slice.spec.pool.name.clone()]).or_default();
        let generation = Some(slice.spec.pool.generation);
        if generation > newest.generation {
            *newest = Newest { generation, ..Newest::default() };
        }
        if generation == newest.generation {
            newest.slices.push(slice);
        }
    }
    pools
}

#[cfg(test)]
mod tests {
    use super::super::pool::Health;
    use super::*;
    use crate::listers::Listers;
    use crate::testing::{node, object};
    use serde_json::{Value, json};

    /// The pool with these slices as the nodes `a` and `b` see it in one cycle. It needs two slices; the device `used` is in use.
    fn seen(specs: &[Value]) -> [Arc<Pool>; 2] {
        let (listers, pools) = (Listers::detached(), Pools::default());
        for (name, mut spec) in specs.iter().cloned().enumerate() {
            spec["driver"] = json!("d");
            spec["pool"]["name"] = json!("p");
            spec["pool"]["resourceSliceCount"] = json!(2);
            listers.resource_slices.apply(object(json!({"metadata": {"name": name.to_string()}, "spec": spec})));
        }
        let used = json!({"devices": {"results": [{"driver": "d", "pool": "p", "device": "used"}]}});
        let usage = Usage::of(std::iter::once(&serde_json::from_value(used).unwrap()));
        ["a", "b"].map(|name| pools.of_node(listers.resource_slices.index(), name, &usage).remove(0))
    }

    #[test]
    fn a_pool_that_spans_nodes_is_validated_once_per_cycle() {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
        let only_b = json!({"nodeSelectorTerms": [term]});
        let slice = |field: &str, value: Value, device: &str| json!({field: value, "devices": [{"name": device}]});
        let mixed = json!({"devices": [{"name": "x", "nodeSelector": only_b}, {"name": "y", "allNodes": true},
            {"name": "z", "nodeName": "a"}]});
        for (specs, expected) in [
            ([slice("nodeName", json!("a"), "v"), slice("nodeName", json!("b"), "w")], ["v", "w"]),
            ([slice("allNodes", json!(true), "v"), slice("nodeSelector", only_b, "w")], ["v", "vw"]),
            ([slice("allNodes", json!(true), "v"), mixed], ["vyz", "vxy"]),
        ] {
            let [first, second] = seen(&specs);
            assert!(Arc::ptr_eq(&first, &second));
            assert_eq!(first.health, Health::Usable);
            let devices = |name| first.offers(&node(name)).map(|offer| &*offer.device.name).collect::<String>();
            assert_eq!(["a", "b"].map(devices), expected);
        }
    }

    #[test]
    fn a_device_in_use_draws_from_the_counters_of_all_nodes() {
        let cores = |value| json!({"cores": {"value": value}});
        let counters = json!({"allNodes": true, "sharedCounters": [{"name": "s", "counters": cores("3")}]});
        let devices = ["used", "free"]
            .map(|name| json!({"name": name, "consumesCounters": [{"counterSet": "s", "counters": cores("1")}]}));
        let pools = seen(&[counters, json!({"nodeName": "a", "devices": devices})]);
        assert_eq!(pools.map(|pool| pool.left(["d", "p", "s", "cores"])), [2000; 2]);
    }

    #[test]
    fn a_node_cannot_disable_a_pool_without_local_slices_for_others() {
        for generation in [0, 1] {
            let (shared, forged) =
                (json!({"allNodes": true}), json!({"nodeName": "b", "pool": {"generation": generation}}));
            let health = seen(&[shared.clone(), shared, forged]).map(|pool| pool.health);
            assert_eq!(health, [Health::Usable, Health::Incomplete]);
        }
    }
}
