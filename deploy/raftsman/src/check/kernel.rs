//! Checks the features of the kernel that containers need.

use super::Finding;
use std::fs::read_to_string;
use std::path::Path;

/// The first version with `openat2`, which keeps paths inside their volume.
const VERSION_MIN: [u32; 2] = [5, 6];
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
const NAMESPACES: [&str; 5] = ["ipc", "mnt", "net", "pid", "uts"];

pub(super) fn findings() -> Vec<Finding> {
    let unified = read_to_string("/sys/fs/cgroup/cgroup.controllers");
    let has_controller = |name: &str| match &unified {
        Ok(controllers) => controllers.split_whitespace().any(|controller| controller == name),
        Err(_) => Path::new("/sys/fs/cgroup").join(name).join("cgroup.procs").exists(),
    };
    vec![
        Finding::required("kernel", version(&rustix::system::uname().release().to_string_lossy())),
        Finding::required("namespaces", all(&NAMESPACES, |name| Path::new("/proc/self/ns").join(name).exists())),
        // Containers without limits run without them.
        Finding::advised(if unified.is_ok() { "cgroups v2" } else { "cgroups v1" }, all(&CONTROLLERS, has_controller)),
    ]
}

fn version(release: &str) -> Result<String, String> {
    let numbers =
        release.split(|character: char| !character.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    if numbers.lt(VERSION_MIN) {
        return Err(format!("{release} is older than {}.{}", VERSION_MIN[0], VERSION_MIN[1]));
    }
    Ok(release.to_owned())
}

fn all(names: &[&str], is_present: impl Fn(&str) -> bool) -> Result<String, String> {
    let missing: Vec<&str> = names.iter().copied().filter(|name| !is_present(name)).collect();
    if missing.is_empty() { Ok(names.join(", ")) } else { Err(format!("missing: {}", missing.join(", "))) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn versions_are_compared_by_their_numbers() {
        let accepted =
            ["4.19.0", "5.4.0-200-generic", "5.6-rc1", "5.10.0", "6.1.0"].map(|text| super::version(text).is_ok());
        assert_eq!(accepted, [false, false, true, true, true]);
    }
}
