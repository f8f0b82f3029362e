//! A server whose state is in an etcd cluster. It has no member of the store, and so no backups and no commands for members.

mod failover;

use super::certificates::{Certificates, Running};
use super::lost_store::check_lost_etcd;
use super::{Keys, Stages, run_clients, save_first_settings, start_api, status};
use crate::config::{Config, EtcdSettings};
use crate::files;
use crate::join::hash;
use crate::pki::Pki;
use anyhow::{Context, Result, ensure};
use daemon::{OnError, TaskKind};
use failover::Failover;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb as pb;

/// An empty folder in the data directory, in place of the store. A running server has locked it.
pub(crate) const FOLDER: &str = "external-store";
const MAINTENANCE: TaskKind = TaskKind { name: "etcd", on_error: OnError::ShutDown };
/// History is kept for at least this time, as by kube-apiserver. etcd keeps all of it by default.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The hash of the key of service-account tokens, which all servers of a cluster share.
const CLUSTER_KEY: &str = "/raftsman/cluster";
/// A key that every cluster has.
const NAMESPACE_KEY: &str = "/registry/namespaces/kube-system";

pub(super) async fn serve(config: &Config, etcd: &EtcdSettings, stages: &Stages) -> Result<()> {
    let data_dir = &config.data_dir;
    ensure!(!data_dir.join("store").exists(), "--etcd-servers: {} has a store of its own", data_dir.display());
    files::claim_data_dir(data_dir)?;
    super::nodes::release_disk_reserve(config);
    files::create_private_folder(&data_dir.join(FOLDER))?;
    let _lock = files::lock(&data_dir.join(FOLDER), || format!("a server is running on {}", data_dir.display()))?;
    let pki = Pki::of_server(data_dir)?;
    let certificates = Certificates::open(config, &pki)?;
    save_first_settings(config)?;
    let reported_api = status::serve(config, None, &stages.api);
    // Without a member of the store, the threads of consensus have no other work.
    let idle = stages.store.runtime().cloned().unwrap_or_else(tokio::runtime::Handle::current);
    let store = Arc::new(Failover::connect(etcd, &idle).await?);
    let (maintained, token) = (Arc::clone(&store), stages.store.token().clone());
    stages.store.spawn(MAINTENANCE, async move {
        tokio::select! {
            error = maintained.follow() => Err(error),
            _ = token.run_until_cancelled(compact(&*maintained)) => Ok(()),
        }
    });
    let is_new = claim(&*store, &pki, data_dir).await.context("cannot use the etcd cluster")?;
    // Only the first server may generate a key for Secrets: an existing cluster can have any number of servers.
    let keys = Keys::open(config, &pki, || if is_new { 1 } else { usize::MAX }, &*store).await?;
    let api = start_api(config, &pki, &certificates, keys, store, stages).await?;
    // The first and only time.
    let _ = reported_api.set(api.clone());
    let root_ca = certificates.root_ca();
    certificates.keep(Running { api: api.clone(), members: None }, None, &stages.api);
    run_clients(config, &pki, root_ca, &api, stages).await?;
    stages.shut_down_with(&api, async {}).await
}

/// Marks an empty etcd cluster as that of these keys. Returns false if it was so already.
async fn claim(store: &dyn Store, pki: &Pki, data_dir: &Path) -> Result<bool> {
    // Looks for an object, because CLUSTER_KEY remains after `etcdctl del /registry --prefix`.
    let namespace = pb::RangeRequest { key: NAMESPACE_KEY.into(), ..Default::default() };
    if store.range(namespace).await?.kvs.is_empty() {
        check_lost_etcd(data_dir)?;
    }
    let own = hex::encode(hash(pki.service_account_key()?.as_bytes()));
    let is_missing = |key: &'static str| pb::Compare {
        key: key.into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let put = pb::PutRequest { key: CLUSTER_KEY.into(), value: own.clone().into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    let compare = vec![is_missing(CLUSTER_KEY), is_missing(NAMESPACE_KEY)];
    // A full etcd rejects a transaction with a put even if its comparisons fail.
    let is_unmarked = store.range(cluster_key()).await?.kvs.is_empty();
    let is_new = is_unmarked && store.txn(pb::TxnRequest { compare, success, failure: Vec::new() }).await?.succeeded;
    let stored = store.range(cluster_key()).await?.kvs.pop();
    let stored = stored.context("it has the objects of a kube-apiserver, which are stored in another format")?;
    ensure!(
        stored.value == own,
        "its servers have other keys: check --etcd-servers. If that is the right cluster, move the folder pki away and copy it from one \
         of them; keep the old folder, because it may have the only keys of another cluster"
    );
    Ok(is_new)
}

fn cluster_key() -> pb::RangeRequest {
    pb::RangeRequest { key: CLUSTER_KEY.into(), ..Default::default() }
}

/// Deletes the history before the revision of one interval ago. Several servers can do so independently.
async fn compact(store: &dyn Store) {
    loop {
        let header = store.range(cluster_key()).await.ok().and_then(|response| response.header);
        tokio::time::sleep(COMPACTION_INTERVAL).await;
        if let Some(header) = header
            && let Err(error) =
                store.compact(pb::CompactionRequest { revision: header.revision, physical: false }).await
            && error != store_client::Error::COMPACTED
        {
            tracing::warn!(%error, "failed to compact etcd; retrying later");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_client::MemoryStore;

    #[tokio::test]
    async fn a_server_recognizes_its_etcd_cluster_when_that_is_full() {
        let (folder, store) = (tempfile::tempdir().unwrap(), MemoryStore::new());
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        assert!(claim(&store, &pki, folder.path()).await.unwrap());
        store.set_full(true);
        assert!(!claim(&store, &pki, folder.path()).await.unwrap());
    }

    #[tokio::test]
    async fn a_used_server_needs_the_objects_of_its_cluster() {
        let (folder, store) = (tempfile::tempdir().unwrap(), MemoryStore::new());
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        let failure = async |store| claim(store, &pki, folder.path()).await.err().map(|error| error.to_string());
        assert_eq!(failure(&store).await, None);
        std::fs::write(crate::kubeconfig::path(folder.path()), "").unwrap();
        let advice = format!("stop-containers --data-dir {}", folder.path().display());
        assert!(failure(&store).await.is_some_and(|message| message.contains(&advice)), "only the marker is left");

        let foreign = MemoryStore::new();
        for store in [&store, &foreign] {
            store.put(pb::PutRequest { key: NAMESPACE_KEY.into(), ..Default::default() }).await.unwrap();
        }
        assert_eq!(failure(&store).await, None);
        assert!(failure(&foreign).await.is_some_and(|message| message.contains("kube-apiserver")));
    }
}
