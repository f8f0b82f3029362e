//! A member whose writes of the log do not return.

use crate::bugs::GatedDisk;
use crate::metrics::{request, value};
use crate::support::*;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use store::{Config, start};
use store_wal::disk::RealDisk;
use tokio::sync::watch;

/// One for each member of two clusters; false while its disk hangs.
static GATES: LazyLock<[watch::Sender<bool>; 6]> = LazyLock::new(|| std::array::from_fn(|_| watch::Sender::new(true)));

/// Opens the gate of a member when it is dropped. Otherwise a failed test would wait forever for the log to close.
struct Hang(usize);

impl Drop for Hang {
    fn drop(&mut self) {
        GATES[self.0].send_replace(true);
    }
}

fn use_gated_disk<const FIRST_GATE: usize>(config: &mut Config) {
    let index: usize = config.name.trim_start_matches('m').parse().unwrap();
    let disk = Arc::new(GatedDisk { inner: RealDisk::default(), open: GATES[FIRST_GATE + index].subscribe() });
    config.log_environment = Some(store_wal::Environment { disk, ..Default::default() });
    config.disk_stall_timeout = Duration::from_secs(1);
    config.listen_metrics_urls = vec!["http://127.0.0.1:0".into()];
}

async fn until_stall_metric(cluster: &Cluster, index: usize, expected: f64) {
    eventually("the metric shows if the disk hangs", || async {
        let (_, metrics) = request(cluster.member(index).metrics_addresses()[0], "GET", "/metrics").await;
        (value(&metrics, "raftsman_store_disk_stalled") == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_leader_whose_log_hangs_is_replaced_and_catches_up_later() {
    let cluster = Cluster::start(use_gated_disk::<0>).await;
    let old = cluster.leader().await;
    let hang = Hang(old);
    GATES[old].send_replace(false);
    // The followers can commit this write, so it may succeed.
    drop(cluster.client(old).put(put("a", "1")).await);

    let store = cluster.client(cluster.leader_besides(old).await);
    let written = eventually("the others accept writes", || async { store.put(put("a", "2")).await.ok() }).await;
    let revision = written.header.unwrap().revision;
    until_stall_metric(&cluster, old, 1.0).await;

    drop(hang);
    until_stall_metric(&cluster, old, 0.0).await;
    eventually("the old leader has caught up", || async {
        (cluster.member(old).status().revision >= revision).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_follower_whose_log_hangs_does_not_count_for_the_removal_of_another() {
    let cluster = Cluster::start(use_gated_disk::<3>).await;
    let leader = cluster.leader().await;
    let (hanging, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    let _hang = Hang(3 + hanging);
    GATES[3 + hanging].send_replace(false);
    put_at(&cluster.client(leader), "a", "1").await;
    until_stall_metric(&cluster, hanging, 1.0).await;

    let removed = cluster.member(leader).members().remove(cluster.id(healthy)).await;
    assert_eq!(removed.err(), Some(store_client::Error::UNHEALTHY));
    put_at(&cluster.client(leader), "a", "2").await;
}

#[tokio::test]
async fn the_only_member_leads_although_each_write_counts_as_a_stall() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.disk_stall_timeout = Duration::ZERO;
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let term = member.status().term;
    put_at(&member.client(), "a", "1").await;
    let status = member.status();
    assert_eq!((status.is_leader, status.term), (true, term));
    member.shut_down().await;
}
