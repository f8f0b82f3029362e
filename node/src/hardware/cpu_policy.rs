//! The policy `static` of the kubelet's CPU manager: chooses exclusive CPUs for containers. Pure.

use super::admission::unexpected;
use super::assignment::Pool;
use super::layout::{Cpus, Layout};
use super::topology::{Mask, mask_of};
use crate::pods::resources::{Size, qos_class};
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub(super) struct CpuPolicy {
    /// Never exclusive.
    pub(super) reserved: Cpus,
    /// The option `full-pcpus-only`.
    pub(super) has_only_whole_cores: bool,
    /// The option `strict-cpu-reservation`: no container uses the reserved CPUs.
    pub(super) is_strict: bool,
}

impl CpuPolicy {
    /// The CPUs that can still become exclusive. `used` has those that are exclusive already.
    pub(super) fn free(&self, layout: &Layout, used: &Cpus) -> Cpus {
        let taken = &self.reserved | used;
        let cores: BTreeSet<u32> = taken.iter().filter_map(|cpu| layout.cpus.get(cpu)).map(|one| one.core).collect();
        &layout.select(|location| !(self.has_only_whole_cores && cores.contains(&location.core))) - &taken
    }

    /// The CPUs of all other containers. It is never empty, since that would mean all CPUs to the runtime.
    pub(super) fn shared(&self, layout: &Layout, used: &Cpus) -> Cpus {
        let all = &layout.select(|_| true) - used;
        let unreserved = &all - &self.reserved;
        if self.is_strict && !unreserved.is_empty() { unreserved } else { all }
    }

    /// Takes CPUs of other NUMA nodes only if those in `nodes` do not suffice.
    pub(super) fn choose(
        &self,
        layout: &Layout,
        pool: &Pool<u32>,
        count: usize,
        nodes: Mask,
    ) -> Result<Cpus, Rejection> {
        let available = &pool.free | &pool.reusable;
        let (free, threads) = (available.len(), layout.cpus.len() / layout.count(|location| location.core).max(1));
        let misaligned =
            |cause: String| Err(Rejection::new("SMTAlignmentError", format!("SMT Alignment Error: {cause}")));
        if self.has_only_whole_cores && !count.is_multiple_of(threads) {
            return misaligned(format!("requested {count} cpus not multiple cpus per core = {threads}"));
        }
        if self.has_only_whole_cores && count > free {
            let numbers =
                format!("available physical CPUs = {free}, requested CPUs = {count}, CPUs per core = {threads}");
            return misaligned(format!("not enough free physical CPUs: {numbers}"));
        }
        if count > free {
            let cause = format!("not enough cpus available to satisfy request: requested={count}, available={free}");
            return Err(unexpected(cause));
        }
        let aligned = pack(layout, &available & &layout.select(|location| mask_of(location.node) & nodes != 0), count);
        Ok(&pack(layout, &available - &aligned, count - aligned.len()) | &aligned)
    }
}

/// True for a pod whose containers can get exclusive resources: it is Guaranteed by the resources of its containers.
pub(super) fn is_guaranteed(pod: &Pod) -> bool {
    let own = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let mut lists = own.into_iter().flat_map(|own| own.requests.iter().chain(&own.limits));
    qos_class(pod) == "Guaranteed" && lists.all(|list| list.is_empty())
}

/// The number of exclusive CPUs that a container gets.
pub(super) fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    let milli_cpu = if is_guaranteed(pod) { Size::of_container(pod, container).cpu_request } else { 0 };
    if milli_cpu.is_multiple_of(1000) { usize::try_from(milli_cpu / 1000).unwrap_or(usize::MAX) } else { 0 }
}

/// Takes up to `count` CPUs: whole NUMA nodes and sockets, then whole cores, then single CPUs. It prefers the NUMA nodes,
/// sockets and cores with the fewest free CPUs, which keeps large blocks free.
pub(super) fn pack(layout: &Layout, mut free: Cpus, count: usize) -> Cpus {
    let has_larger_nodes = layout.count(|location| location.node) <= layout.count(|location| location.socket);
    // The groups that a CPU belongs to, the largest first.
    let groups_of = |cpu: u32| {
        let location = layout.cpus[&cpu];
        let (outer, inner) =
            if has_larger_nodes { (location.node, location.socket) } else { (location.socket, location.node) };
        [(0, outer), (1, inner), (2, location.core), (3, cpu)]
    };
    let mut members: BTreeMap<(usize, u32), Cpus> = BTreeMap::new();
    for cpu in layout.cpus.keys() {
        for group in groups_of(*cpu) {
            members.entry(group).or_default().insert(*cpu);
        }
    }
    free.retain(|cpu| layout.cpus.contains_key(cpu));
    let mut chosen = Cpus::new();
    for level in 0..4 {
        let free_counts: BTreeMap<(usize, u32), usize> =
            members.iter().map(|(group, cpus)| (*group, cpus.intersection(&free).count())).collect();
        let mut order = Vec::from_iter(free.iter().copied());
        order.sort_by_cached_key(|cpu| groups_of(*cpu).map(|group| (free_counts[&group], group)));
        for cpu in order {
            let group = &members[&groups_of(cpu)[level]];
            if chosen.len() + group.len() <= count && group.is_subset(&free) {
                chosen.extend(group);
                free = &free - group;
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::layout::{format_list, parse_list};
    use crate::hardware::tests::machine::settings;
    use serde_json::json;

    /// Chooses CPUs on a machine whose CPU 0 is reserved.
    fn choose(options: &str, used: &str, count: usize) -> Result<String, String> {
        let fields =
            format!("cpuManagerPolicy: static\nreservedSystemCPUs: '0'\ncpuManagerPolicyOptions: {{{options}}}");
        let settings = settings(&fields);
        let (policy, layout) = (settings.cpu.unwrap(), settings.layout);
        let pool = Pool::new(policy.free(&layout, &parse_list(used).unwrap()));
        policy.choose(&layout, &pool, count, 0).map(|cpus| format_list(&cpus)).map_err(|rejection| rejection.message)
    }

    #[test]
    fn whole_sockets_and_cores_are_taken_first_and_single_cpus_fill_gaps() {
        for (used, count, wanted) in [
            ("", 1, "4"),
            ("", 2, "1,5"),
            ("", 3, "1,4-5"),
            ("", 4, "2-3,6-7"),
            ("", 5, "2-4,6-7"),
            ("1,4", 2, "2,6"),
            ("2,3,6", 1, "7"),
            ("1,2,3", 4, "4-7"),
        ] {
            assert_eq!(choose("", used, count).as_deref(), Ok(wanted), "{used} {count}");
        }
        let error = choose("", "1", 7).unwrap_err();
        assert!(error.contains("not enough cpus available to satisfy request: requested=7, available=6"), "{error}");
    }

    #[test]
    fn with_whole_cores_only_the_sibling_of_a_reserved_cpu_is_not_used() {
        let choose = |count| choose("full-pcpus-only: 'true'", "", count);
        assert_eq!(choose(6).as_deref(), Ok("1-3,5-7"));
        assert_eq!(choose(3).unwrap_err(), "SMT Alignment Error: requested 3 cpus not multiple cpus per core = 2");
        assert!(choose(8).unwrap_err().contains("available physical CPUs = 6, requested CPUs = 8"));
    }

    #[test]
    fn strictly_reserved_cpus_are_shared_only_if_no_others_are_left() {
        let settings = settings(
            "cpuManagerPolicy: static\nreservedSystemCPUs: '0'\ncpuManagerPolicyOptions: {strict-cpu-reservation: 'true'}",
        );
        let policy = settings.cpu.unwrap();
        let layout = settings.layout;
        let shared = |used: &str| format_list(&policy.shared(&layout, &parse_list(used).unwrap()));
        assert_eq!(["", "1-6", "1-7"].map(shared), ["1-7", "7", "0"]);
    }

    #[test]
    fn only_whole_cpus_of_guaranteed_containers_are_exclusive() {
        for (class, cpu, of_pod, wanted) in [
            ("Guaranteed", "2", json!({}), 2),
            ("Guaranteed", "1500m", json!({}), 0),
            ("Burstable", "2", json!({}), 0),
            ("Guaranteed", "2", json!({"limits": {"cpu": "2"}}), 0),
        ] {
            let pod = json!({"spec": {"resources": of_pod}, "status": {"qosClass": class}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let container: Container =
                serde_json::from_value(json!({"resources": {"requests": {"cpu": cpu}}})).unwrap();
            assert_eq!(exclusive_count(&pod, &container), wanted, "{class} {cpu}");
        }
    }
}
