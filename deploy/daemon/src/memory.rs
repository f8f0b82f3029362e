//! The memory that this process and its children may use.

use std::path::Path;

/// The memory of the machine, or the lowest limit of this process's cgroup and its ancestors if that is less.
pub fn usable_bytes() -> Option<u64> {
    lowest_limit(|path| std::fs::read_to_string(path).unwrap_or_default())
}

fn lowest_limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let machine = read(Path::new("/proc/meminfo"));
    let total = machine.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let mut limits = vec![total.and_then(number).map(|kibibytes| kibibytes * 1024)];
    for line in read(Path::new("/proc/self/cgroup")).lines() {
        let (root, own, file) = match line.split_once(":/") {
            Some(("0:", own)) => ("/sys/fs/cgroup", own, "memory.max"),
            Some((head, own)) if head.contains("memory") => ("/sys/fs/cgroup/memory", own, "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(own).ancestors() {
            limits.push(number(&read(&Path::new(root).join(group).join(file))));
        }
    }
    limits.into_iter().flatten().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_machine_and_cgroups_applies() {
        for (cgroup, bytes) in [("0::/other", 8192), ("0::/a/b", 4000), ("4:memory:/container\n0::/", 2000)] {
            let read = |path: &Path| {
                String::from(match path.to_str().unwrap() {
                    "/proc/meminfo" => "MemTotal:  8 kB\n",
                    "/proc/self/cgroup" => cgroup,
                    "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                    "/sys/fs/cgroup/a/memory.max" => "4000\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "2000\n",
                    _ => "",
                })
            };
            assert_eq!(lowest_limit(read), Some(bytes), "{cgroup}");
        }
    }
}
