//! Gauges that are read from the member when the metrics are requested.

use prometheus::core::{Collector, Desc};
use prometheus::{IntGauge, proto};
use std::sync::Weak;
use std::time::Duration;
use store_mvcc::Mvcc;

use crate::raft::Replica;

/// How long a request waits for the lock of the index. After that, the response lacks the gauges that need it.
const INDEX_TIMEOUT: Duration = Duration::from_millis(200);

/// A gauge, and the function that reads its value.
type Reading<Source> = (IntGauge, fn(&Source) -> i64);

/// All gauges of a member; without values once it was dropped.
#[derive(Clone)]
pub(super) struct Gauges {
    replica: Weak<Replica>,
    readings: Vec<Reading<Replica>>,
    index_readings: Vec<Reading<Mvcc>>,
}

impl Gauges {
    pub(super) fn new(replica: Weak<Replica>) -> Self {
        let readings: Vec<Reading<Replica>> = vec![
            (gauge("etcd_server_has_leader", "1 if a leader is known."), |replica| {
                i64::from(replica.term_and_leader().1 != 0)
            }),
            (gauge("etcd_server_is_leader", "1 if this member leads."), |replica| {
                i64::from(replica.term_and_leader().1 == replica.identity().member_id)
            }),
            (gauge("etcd_server_proposals_committed_total", "Index of the last committed entry."), |replica| {
                signed(replica.committed_index())
            }),
            (gauge("etcd_server_proposals_applied_total", "Index of the last applied entry."), |replica| {
                signed(replica.state().applied_index())
            }),
            (
                gauge(
                    "raftsman_store_rejected_candidates_total",
                    "Votes that were denied or not requested because the candidate lacks committed entries.",
                ),
                |replica| signed(replica.rejected_candidates()),
            ),
            (gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of the state on disk."), |replica| {
                signed(replica.state().generation().disk_bytes())
            }),
            (gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the state that are in use."), |replica| {
                signed(replica.state().generation().live_bytes())
            }),
            (gauge("etcd_debugging_mvcc_watcher_total", "Watchers."), |replica| {
                replica.state().hub().watchers().0 as i64
            }),
            (gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that have events to read."), |replica| {
                replica.state().hub().watchers().1 as i64
            }),
            (gauge("raftsman_store_database_damaged", "1 while this member is out of service."), |replica| {
                i64::from(replica.state().is_suspended())
            }),
            (gauge("raftsman_store_paused", "1 while this member is paused because of a full disk."), |replica| {
                i64::from(replica.is_paused())
            }),
            (gauge("raftsman_store_disk_stalled", "1 while the disk of this member hangs."), |replica| {
                i64::from(replica.is_stalled())
            }),
            // `etcdctl check datascale` reads it.
            (gauge("process_resident_memory_bytes", "Resident memory size in bytes."), |_| resident_bytes()),
        ];
        let index_readings: Vec<Reading<Mvcc>> = vec![
            (gauge("etcd_debugging_mvcc_keys_total", "Keys, deleted ones too until they are compacted."), |mvcc| {
                mvcc.key_count() as i64
            }),
            (gauge("etcd_debugging_mvcc_current_revision", "Current revision."), |mvcc| mvcc.revision()),
            (gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction."), |mvcc| {
                mvcc.compacted_revision()
            }),
        ];
        Self { replica, readings, index_readings }
    }
}

impl Collector for Gauges {
    fn desc(&self) -> Vec<&Desc> {
        let of_index = self.index_readings.iter().flat_map(|(gauge, _)| gauge.desc());
        self.readings.iter().flat_map(|(gauge, _)| gauge.desc()).chain(of_index).collect()
    }

    fn collect(&self) -> Vec<proto::MetricFamily> {
        let Some(replica) = self.replica.upgrade() else { return Vec::new() };
        let mut families = read(&self.readings, &*replica);
        if let Some(mvcc) = replica.state().try_mvcc(INDEX_TIMEOUT) {
            families.extend(read(&self.index_readings, &*mvcc));
        }
        families
    }
}

fn read<Source>(readings: &[Reading<Source>], source: &Source) -> Vec<proto::MetricFamily> {
    let read_one = |(gauge, value): &Reading<Source>| {
        gauge.set(value(source));
        gauge.collect()
    };
    readings.iter().flat_map(read_one).collect()
}

pub(super) fn gauge(name: &str, help: &str) -> IntGauge {
    IntGauge::new(name, help).expect("the name is valid")
}

/// Memory of this process; 0 if the system does not report it.
fn resident_bytes() -> i64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    kibibytes.and_then(|number| number.parse::<i64>().ok()).map_or(0, |number| number * 1024)
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
