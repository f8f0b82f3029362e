//! Reads the fields of the KubeletConfiguration that assign hardware. Policies and options that are not built are errors.

use super::cpu_policy::{CpuPolicy, pack};
use super::layout::{Cpus, Layout, parse_list, read_memory};
use super::memory_policy::MemoryPolicy;
use super::topology::{Alignment, NODES_MAX};
use crate::eviction::Signal;
use crate::kubelet_config::{Fields, KubeletConfig};
use crate::pods::resize::Pinned;
use api_machinery::quantity::Quantity;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// Default of `cpuManagerReconcilePeriod`.
const RECONCILE_PERIOD: Duration = Duration::from_secs(10);
const POLICIES: [&str; 4] = ["none", "best-effort", "restricted", "single-numa-node"];
const WHOLE_CORES: &str = "full-pcpus-only";
const STRICT: &str = "strict-cpu-reservation";

#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// Empty if no policy needs it.
    pub(super) layout: Layout,
    /// `None` for the policy `none`.
    pub(super) cpu: Option<CpuPolicy>,
    pub(super) reconcile_period: Duration,
    /// `None` for the policy `None`.
    pub(super) memory: Option<MemoryPolicy>,
    /// `None` for the topology policy `none`.
    pub(super) alignment: Option<Alignment>,
    /// True for the scope `pod`.
    pub(super) aligns_whole_pods: bool,
}

impl Settings {
    /// `system` is `/sys/devices/system`. `reservedSystemCPUs` replaces the CPU that `config` reserves, as in the kubelet.
    pub(crate) fn read(fields: &mut Fields, config: &mut KubeletConfig, system: &Path) -> Result<Self, String> {
        let has_static_cpus = one_of(fields, "cpuManagerPolicy", &["none", "static"])? == "static";
        let known: &[&str] = if has_static_cpus { &[WHOLE_CORES, STRICT] } else { &[] };
        let cpu_options = options(fields, "cpuManagerPolicyOptions", known)?;
        let listed = fields.text("reservedSystemCPUs")?;
        let alignment = match one_of(fields, "topologyManagerPolicy", &POLICIES)? {
            "best-effort" => Some(Alignment::BestEffort),
            "restricted" => Some(Alignment::Restricted),
            "single-numa-node" => Some(Alignment::SingleNode),
            _ => None,
        };
        let aligns_whole_pods = one_of(fields, "topologyManagerScope", &["container", "pod"])? == "pod";
        if alignment.is_some() {
            options(fields, "topologyManagerPolicyOptions", &[])?;
        }
        let has_static_memory = one_of(fields, "memoryManagerPolicy", &["None", "Static"])? == "Static";
        let needs_layout = has_static_cpus || has_static_memory || listed.is_some() || alignment.is_some();
        let layout = if needs_layout { Layout::read(system)? } else { Layout::default() };
        if alignment.is_some() && layout.nodes.count_ones() > NODES_MAX {
            return Err(format!("topologyManagerPolicy: the machine has more than {NODES_MAX} NUMA nodes"));
        }
        let listed = listed.map(|text| listed_cpus(&text, &layout)).transpose()?;
        if let Some(cpus) = &listed {
            config.reserved.milli_cpu = cpus.len() as u64 * 1000;
        }
        let cpu = match has_static_cpus {
            true => Some(CpuPolicy {
                reserved: reserved_cpus(listed, config.reserved.milli_cpu, &layout)?,
                has_only_whole_cores: cpu_options.contains(WHOLE_CORES),
                is_strict: cpu_options.contains(STRICT),
            }),
            false => None,
        };
        let reconcile_period = fields.duration("cpuManagerReconcilePeriod")?.unwrap_or(RECONCILE_PERIOD);
        let memory = if has_static_memory { Some(memory_policy(fields, config, system, &layout)?) } else { None };
        Ok(Self { layout, cpu, memory, reconcile_period, alignment, aligns_whole_pods })
    }

    /// The resources whose requests Guaranteed pods cannot change.
    pub(crate) fn pinned(&self) -> Vec<Pinned> {
        let cpu = self.cpu.as_ref().map(|_| Pinned { resource: "cpu", policy: "CPU Manager policy \"static\"" });
        let memory =
            self.memory.as_ref().map(|_| Pinned { resource: "memory", policy: "Memory Manager policy \"Static\"" });
        cpu.into_iter().chain(memory).collect()
    }
}

/// The value of a field with a fixed set of values, of which the first is the default.
fn one_of(fields: &mut Fields, name: &str, values: &[&'static str]) -> Result<&'static str, String> {
    let Some(text) = fields.text(name)? else { return Ok(values[0]) };
    values
        .iter()
        .copied()
        .find(|value| *value == text)
        .ok_or_else(|| format!("{name}: {text:?} is not one of {values:?}"))
}

/// The options of a policy that are switched on. All of them must be `known`.
fn options(fields: &mut Fields, name: &str, known: &[&str]) -> Result<BTreeSet<String>, String> {
    let mut enabled = BTreeSet::new();
    for (option, value) in fields.map(name)?.unwrap_or_default() {
        match value.to_ascii_lowercase().as_str() {
            "false" | "f" | "0" => {}
            "true" | "t" | "1" if known.contains(&option.as_str()) => enabled.extend([option]),
            _ => return Err(format!("{name}: {option}={value} is not supported with this policy")),
        }
    }
    Ok(enabled)
}

fn listed_cpus(text: &str, layout: &Layout) -> Result<Cpus, String> {
    let cpus = parse_list(text).filter(|cpus| cpus.iter().all(|cpu| layout.cpus.contains_key(cpu)));
    cpus.ok_or_else(|| format!("reservedSystemCPUs: {text:?} is not a list of CPUs that are online"))
}

/// Without a list, the lowest cores are reserved.
fn reserved_cpus(listed: Option<Cpus>, milli_cpu: u64, layout: &Layout) -> Result<Cpus, String> {
    match usize::try_from(milli_cpu.div_ceil(1000)).unwrap_or(usize::MAX) {
        0 => Err("cpuManagerPolicy: static needs CPU in systemReserved, kubeReserved or reservedSystemCPUs".to_owned()),
        count if count > layout.cpus.len() => {
            Err(format!("cpuManagerPolicy: the machine lacks {count} CPUs to reserve"))
        }
        count => Ok(listed.unwrap_or_else(|| pack(layout, layout.select(|_| true), count))),
    }
}

/// `reservedMemory` must distribute exactly the memory that is not allocatable over the NUMA nodes, as in the kubelet.
fn memory_policy(
    fields: &mut Fields,
    config: &KubeletConfig,
    system: &Path,
    layout: &Layout,
) -> Result<MemoryPolicy, String> {
    if layout.nodes.count_ones() > NODES_MAX {
        return Err(format!("memoryManagerPolicy: the machine has more than {NODES_MAX} NUMA nodes"));
    }
    let mut allocatable = read_memory(system, layout)?;
    let required = config.reserved.memory_bytes + config.eviction.kept_free(Signal::Memory, allocatable.values().sum());
    let mut reserved = 0;
    for entry in fields.take::<Vec<Value>>("reservedMemory")?.unwrap_or_default() {
        let invalid =
            || format!("reservedMemory: {entry} must have a NUMA node of this machine and only memory that it has");
        let (node, bytes) = reservation(&entry).ok_or_else(invalid)?;
        let left = allocatable.get_mut(&node).filter(|left| **left >= bytes).ok_or_else(invalid)?;
        *left -= bytes;
        reserved += bytes;
    }
    if reserved == 0 || reserved != required {
        let sum = format!("the sum of systemReserved, kubeReserved and the hard eviction threshold, {required} bytes");
        return Err(format!("reservedMemory: the total of {reserved} bytes must be above 0 and equal to {sum}"));
    }
    Ok(MemoryPolicy { allocatable })
}

/// The NUMA node and the bytes of an entry of `reservedMemory`.
fn reservation(entry: &Value) -> Option<(u32, u64)> {
    let amount = entry["limits"].as_object().filter(|limits| limits.len() == 1)?.get("memory")?;
    let amount: Quantity = amount.as_str().map_or_else(|| amount.to_string(), str::to_owned).parse().ok()?;
    let node = entry.get("numaNode").map_or(Some(0), Value::as_u64)?;
    Some((u32::try_from(node).ok()?, u64::try_from(amount.value()).ok()?))
}

#[cfg(test)]
mod tests {
    use crate::hardware::layout::format_list;
    use crate::hardware::tests::machine::config;

    #[test]
    fn reserved_cpus_are_listed_or_the_lowest_cores() {
        for (fields, cpus, milli_cpu) in [
            ("kubeReserved: {cpu: 100m}", "0", 100),
            ("kubeReserved: {cpu: 1}\nsystemReserved: {cpu: 500m}", "0,4", 1500),
            ("kubeReserved: {cpu: 1}\nreservedSystemCPUs: 5-7", "5-7", 3000),
        ] {
            let config = config(&format!("cpuManagerPolicy: static\n{fields}")).unwrap();
            assert_eq!(config.reserved.milli_cpu, milli_cpu);
            assert_eq!(format_list(&config.hardware.cpu.unwrap().reserved), cpus);
        }
    }

    #[test]
    fn the_error_names_the_invalid_or_unsupported_field() {
        for text in [
            "cpuManagerPolicy: dynamic",
            "cpuManagerPolicy: static",
            "cpuManagerPolicy: static\nkubeReserved: {cpu: 9}",
            "cpuManagerPolicyOptions: {full-pcpus-only: 'true'}",
            "cpuManagerPolicyOptions: {align-by-socket: 'true'}\ncpuManagerPolicy: static\nkubeReserved: {cpu: 1}",
            "reservedSystemCPUs: 7-8",
            "topologyManagerPolicy: strict",
            "topologyManagerScope: node",
            "memoryManagerPolicy: static",
            "reservedMemory: []\nmemoryManagerPolicy: Static",
            "reservedMemory: [{numaNode: 0, limits: {memory: 1Gi}}]\nmemoryManagerPolicy: Static",
            "reservedMemory: [{numaNode: 2, limits: {memory: 1}}]\nmemoryManagerPolicy: Static\nkubeReserved: {memory: 1}",
            "topologyManagerPolicyOptions: {prefer-closest-numa-nodes: 'true'}\ntopologyManagerPolicy: restricted",
        ] {
            let error = config(text).unwrap_err();
            assert_eq!(error.split(':').next(), text.split(':').next(), "{error}");
        }
    }
}
