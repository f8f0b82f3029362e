//! Manages cgroups as transient slices of systemd (org.freedesktop.systemd1(5)), for runtimes with that cgroup driver.

use crate::pods::resources::{CPU_PERIOD_MICROSECONDS, Size};
use crate::programs;
use std::io;

const MANAGER: &str = "org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager";
/// systemd stores a CPU quota in whole percent.
const PERCENT_MICROSECONDS: u64 = 10_000;

/// The path of a slice, from the root of the hierarchy.
pub(super) fn path(name: &[String]) -> String {
    (1..=name.len()).flat_map(|depth| ["/".to_owned(), unit(&name[..depth])]).collect()
}

/// Creates a slice or changes its limits.
pub(super) async fn set(name: &[String], size: Size, pids_max: Option<u64>, is_v2: bool) -> io::Result<()> {
    let (unit, properties) = (unit(name), properties(size, pids_max, is_v2));
    if call(&format!("StartTransientUnit ssa(sv)a(sa(sv)) {unit} replace {properties} 0")).await.is_ok() {
        return Ok(());
    }
    // The slice exists. Other errors occur again.
    call(&format!("SetUnitProperties sba(sv) {unit} true {properties}")).await
}

pub(super) async fn stop(name: &[String]) -> io::Result<()> {
    call(&format!("StopUnit ss {} replace", unit(name))).await
}

/// The name of a slice contains those of its parents, separated by dashes.
fn unit(name: &[String]) -> String {
    let parts: Vec<String> = name.iter().map(|part| part.replace(|c: char| !c.is_ascii_alphanumeric(), "_")).collect();
    format!("{}.slice", parts.join("-"))
}

/// An array of properties in the notation of `busctl`. The highest number means no limit.
fn properties(size: Size, pids_max: Option<u64>, is_v2: bool) -> String {
    let per_second =
        |quota: u64| (quota * (1_000_000 / CPU_PERIOD_MICROSECONDS)).next_multiple_of(PERCENT_MICROSECONDS);
    let limits = [
        if is_v2 { ("CPUWeight", Some(size.cpu_weight())) } else { ("CPUShares", Some(size.cpu_shares())) },
        ("CPUQuotaPerSecUSec", size.cpu_quota_microseconds().map(per_second)),
        (if is_v2 { "MemoryMax" } else { "MemoryLimit" }, size.memory_limit),
        ("TasksMax", pids_max),
    ];
    let mut all = limits.map(|(name, value)| format!("{name} t {}", value.unwrap_or(u64::MAX))).to_vec();
    all.extend(["CPU", "Memory", "Tasks"].map(|resource| format!("{resource}Accounting b true")));
    format!("{} {}", all.len(), all.join(" "))
}

async fn call(method: &str) -> io::Result<()> {
    let line = format!("call {MANAGER} {method}");
    programs::run("busctl", &Vec::from_iter(line.split(' '))).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_nested_by_name_and_their_quota_is_rounded_up() {
        assert_eq!(path(&["kubepods", "pod1-2"].map(str::to_owned)), "/kubepods.slice/kubepods-pod1_2.slice");
        let found = properties(Size { cpu_limit: Some(25), memory_limit: Some(9), ..Size::default() }, Some(5), true);
        assert!(found.starts_with("7 CPUWeight t 1 CPUQuotaPerSecUSec t 30000 MemoryMax t 9 TasksMax t 5 "), "{found}");
    }
}
