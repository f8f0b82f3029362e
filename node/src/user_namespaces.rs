//! Allocates the user and group IDs of pods with `hostUsers: false`.
//!
//! The range of a pod is stored in `ROOT/pods/UID/userns`, in the kubelet's format. These files are the only state, so a range
//! survives restarts of the agent and is free again when its file is gone.

pub(crate) mod handlers;
mod pool;

use crate::kubelet_config::Fields;
use crate::options::Real;
use crate::volumes::pod_folder;
use node_cri::IdRange;
use parking_lot::Mutex;
use pool::Pool;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const FILE: &str = "userns";
/// The default length of a range, and the unit of all lengths. IDs below it are for the host.
const IDS_UNIT: u32 = 65_536;

/// Locked from the search for a free range until that range is stored.
static ALLOCATION: Mutex<()> = Mutex::new(());

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    uid_mappings: [Mapping; 1],
    gid_mappings: [Mapping; 1],
}

#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

/// Reads the setting `userNamespaces.idsPerPod`.
pub(crate) fn ids_per_pod(fields: &mut Fields) -> Result<u32, String> {
    let Some(text) = fields.map("userNamespaces")?.unwrap_or_default().remove("idsPerPod") else { return Ok(IDS_UNIT) };
    let ids = text.parse::<u32>().ok().filter(|ids| *ids > 0 && ids.is_multiple_of(IDS_UNIT));
    ids.ok_or_else(|| format!("userNamespaces: idsPerPod must be a positive multiple of {IDS_UNIT} below 2^32"))
}

/// Returns the range of a pod, and allocates one if it has none. Blocks.
pub(crate) fn get_or_allocate(real: &Real, uid: &str) -> io::Result<IdRange> {
    let [users, groups] = ["/etc/subuid", "/etc/subgid"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let pool = Pool::new(&users, &groups, real.kubelet.ids_per_pod).map_err(io::Error::other)?;
    allocate_from(pool, &real.root, uid)
}

/// Releases the range of a pod that has stopped, if it has one.
pub(crate) fn release(root: &Path, uid: &str) -> io::Result<()> {
    match fs::remove_file(pod_folder(root, uid).join(FILE)) {
        Err(error) if is_missing(&error) => Ok(()),
        result => result,
    }
}

fn allocate_from(pool: Pool, root: &Path, uid: &str) -> io::Result<IdRange> {
    let _allocation = ALLOCATION.lock();
    let folder = pod_folder(root, uid);
    if let Some(range) = read(&folder)? {
        return Ok(range);
    }
    fs::create_dir_all(&folder)?;
    let mut used = Vec::new();
    for entry in fs::read_dir(pod_folder(root, ""))? {
        // An unreadable record is an error: its pod could have any range.
        used.extend(read(&entry?.path())?);
    }
    let range = pool.find_free(&used, rand::random());
    let range = range.ok_or_else(|| io::Error::other("could not find an empty slot to allocate a user namespace"))?;
    write(&folder, range)?;
    Ok(range)
}

fn read(folder: &Path) -> io::Result<Option<IdRange>> {
    let path = folder.join(FILE);
    let bytes = match fs::read(&path) {
        Err(error) if is_missing(&error) => return Ok(None),
        result => result?,
    };
    match serde_json::from_slice::<Record>(&bytes) {
        Ok(Record { uid_mappings: [users], gid_mappings: [groups] })
            if users == groups && users.container_id == 0 && users.host_id >= IDS_UNIT && users.length > 0 =>
        {
            Ok(Some(IdRange { first: users.host_id, length: users.length }))
        }
        _ => Err(io::Error::other(format!("invalid user namespace mappings file {}", path.display()))),
    }
}

/// After a crash the file is complete or missing.
fn write(folder: &Path, range: IdRange) -> io::Result<()> {
    let mappings = [Mapping { host_id: range.first, container_id: 0, length: range.length }];
    let new = folder.join(FILE).with_added_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(&Record { uid_mappings: mappings, gid_mappings: mappings })?)?;
    file.sync_all()?;
    fs::rename(new, folder.join(FILE))?;
    File::open(folder)?.sync_all()
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;

    fn allocate(root: &Path, uid: &str) -> Result<u32, String> {
        let two_ranges = "kubelet:65536:131072";
        let pool = Pool::new(two_ranges, two_ranges, IDS_UNIT).unwrap();
        allocate_from(pool, root, uid).map(|range| range.first).map_err(|error| error.to_string())
    }

    // proves: KL-21
    #[test]
    fn a_pod_keeps_its_range_until_it_is_released() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let [first, second] = ["a", "b"].map(|uid| allocate(root, uid).unwrap());
        assert_eq!((first.min(second), first.max(second)), (65_536, 131_072));
        assert_eq!(allocate(root, "c").unwrap_err(), "could not find an empty slot to allocate a user namespace");
        assert_eq!(allocate(root, "a"), Ok(first));
        for uid in ["a", "a", "unknown"] {
            release(root, uid).unwrap();
        }
        assert_eq!(allocate(root, "c"), Ok(first));
    }

    #[test]
    fn a_record_of_the_kubelet_is_used_and_an_invalid_one_stops_allocation() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        fs::create_dir_all(pod_folder(root, "old")).unwrap();
        let store = |host_id: u32| {
            let mappings = serde_json::json!([{"hostId": host_id, "containerId": 0, "length": 65_536}]);
            let record = serde_json::json!({"uidMappings": mappings, "gidMappings": mappings});
            fs::write(pod_folder(root, "old").join(FILE), record.to_string()).unwrap();
        };
        store(0);
        for uid in ["old", "new"] {
            assert!(allocate(root, uid).unwrap_err().starts_with("invalid user namespace mappings file"));
        }
        store(65_536);
        assert_eq!((allocate(root, "new"), allocate(root, "old")), (Ok(131_072), Ok(65_536)));
    }

    #[test]
    fn the_length_of_ranges_is_a_multiple_of_the_unit() {
        let check = |ids: &str| {
            kubelet_config(&format!("userNamespaces: {{idsPerPod: {ids}}}")).ok().map(|config| config.ids_per_pod)
        };
        assert_eq!(["131072", "0", "1000", "4294967296"].map(check), [Some(131_072), None, None, None]);
    }
}
