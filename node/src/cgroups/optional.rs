//! The controllers that a kernel may lack: swap accounting and hugetlb.

use super::Cgroups;
use super::hierarchy::{Hierarchy, folders, write};
use crate::memory::huge_pages;
use crate::tasks::blocking;
use k8s_openapi::api::core::v1::Pod;
use std::{fs, io};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Controllers {
    pub(crate) is_v2: bool,
    pub(crate) has_swap: bool,
    pub(crate) has_hugetlb: bool,
}

impl Controllers {
    pub(crate) fn of_machine() -> Self {
        Self::of(&Hierarchy::of_machine())
    }

    fn of(hierarchy: &Hierarchy) -> Self {
        if !hierarchy.is_v2 {
            let has_swap = hierarchy.file("", "memory.memsw.limit_in_bytes").exists();
            return Self { is_v2: false, has_swap, has_hugetlb: hierarchy.folder("hugetlb", "cgroup.procs").exists() };
        }
        // The root cgroup has no files for limits, unless it is the root of a cgroup namespace.
        let candidates = [folders(&hierarchy.mount), vec![hierarchy.mount.clone()]].concat();
        let names = fs::read_to_string(hierarchy.mount.join("cgroup.controllers")).unwrap_or_default();
        Self {
            is_v2: true,
            has_swap: candidates.iter().any(|folder| folder.join("memory.swap.max").exists()),
            has_hugetlb: names.split_whitespace().any(|name| name == "hugetlb"),
        }
    }
}

impl Cgroups {
    /// Limits the huge pages of a pod. The files are written with either driver, since systemd does not manage this controller.
    pub(super) async fn limit_huge_pages(&self, pod: &Pod) -> io::Result<()> {
        let limits = huge_pages::pod_limits(&self.memory, pod);
        let has_requests = limits.iter().any(|(_, bytes)| *bytes > 0);
        let (hierarchy, path) = (self.hierarchy.clone(), self.path_of(pod));
        match blocking(move || set_huge_pages(&hierarchy, &path, &limits)).await {
            // The containers of such a pod have their own limits of 0.
            Err(error) if !has_requests => {
                tracing::warn!(pod = pod.metadata.name, %error, "failed to limit the huge pages of a pod");
                Ok(())
            }
            result => result,
        }
    }
}

fn set_huge_pages(hierarchy: &Hierarchy, path: &str, limits: &[(String, u64)]) -> io::Result<()> {
    if limits.is_empty() || !Controllers::of(hierarchy).has_hugetlb {
        return Ok(());
    }
    hierarchy.create("hugetlb", path, "+hugetlb")?;
    let suffix = if hierarchy.is_v2 { "max" } else { "limit_in_bytes" };
    for (size, bytes) in limits {
        write(&hierarchy.file(path, &format!("hugetlb.{size}.{suffix}")), &bytes.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::file_names;
    use std::path::Path;

    /// A hierarchy whose files all have this text.
    fn hierarchy(root: &Path, is_v2: bool, files: &[&str], text: &str) -> Hierarchy {
        for file in files.iter().map(|name| root.join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        Hierarchy { mount: root.into(), is_v2 }
    }

    #[test]
    fn controllers_are_found_by_their_files() {
        let check = |is_v2: bool, files: &[&str], text: &str| {
            let root = tempfile::tempdir().unwrap();
            let found = Controllers::of(&hierarchy(root.path(), is_v2, files, text));
            (found.has_swap, found.has_hugetlb)
        };
        assert_eq!(check(false, &["memory/memory.limit_in_bytes"], ""), (false, false));
        assert_eq!(check(false, &["memory/memory.memsw.limit_in_bytes", "hugetlb/cgroup.procs"], ""), (true, true));
        assert_eq!(check(true, &["cgroup.controllers", "a/memory.max"], "cpu memory\n"), (false, false));
        assert_eq!(check(true, &["cgroup.controllers", "a/memory.swap.max"], "memory hugetlb\n"), (true, true));
        assert_eq!(check(true, &["memory.swap.max"], ""), (true, false));
    }

    #[test]
    fn the_huge_pages_of_a_pod_are_limited_if_the_kernel_has_the_controller() {
        let limits = [("2MB".to_owned(), 4096)];
        for (is_v2, controller, file) in [
            (true, "cgroup.controllers", "a/b/hugetlb.2MB.max"),
            (false, "hugetlb/cgroup.procs", "hugetlb/a/b/hugetlb.2MB.limit_in_bytes"),
        ] {
            let root = tempfile::tempdir().unwrap();
            set_huge_pages(&hierarchy(root.path(), is_v2, &[], ""), "/a/b", &limits).unwrap();
            assert!(file_names(root.path()).is_empty());
            set_huge_pages(&hierarchy(root.path(), is_v2, &[controller], "hugetlb"), "/a/b", &limits).unwrap();
            assert_eq!(fs::read_to_string(root.path().join(file)).unwrap(), "4096");
            assert_eq!(root.path().join("a/cgroup.subtree_control").exists(), is_v2);
        }
    }
}
