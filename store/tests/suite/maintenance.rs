//! etcd's Maintenance service and gRPC's health service.

use crate::channel::*;
use crate::support::*;
use store::start;
use store_types::etcdserverpb as pb;

const HASH: &str = "/etcdserverpb.Maintenance/Hash";
const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";

/// gRPC's message for a check and its response.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheck {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthStatus {
    #[prost(int32, tag = "1")]
    status: i32,
}

// proves: ST-28
#[tokio::test]
async fn all_members_return_the_same_hash_of_a_revision() {
    let cluster = Cluster::start(|config| config.listen_client_urls = vec!["http://127.0.0.1:0".into()]).await;
    let store = cluster.client(cluster.leader().await);
    let mut last = 0;
    for round in 0..30 {
        last = put_at(&store, &format!("k{}", round % 7), &round.to_string()).await;
    }
    let compacted = last - 10;
    store.compact(pb::CompactionRequest { revision: compacted, physical: true }).await.unwrap();
    let mut seen = Vec::new();
    for index in 0..3 {
        let channel = connect(cluster.member(index)).await;
        eventually("the member has compacted", || async {
            (cluster.member(index).status().compacted_revision == compacted).then_some(())
        })
        .await;
        for revision in [compacted, last] {
            let request = pb::HashKvRequest { revision };
            let hash: pb::HashKvResponse = unary(&channel, HASH_KV, request).await.unwrap();
            assert_eq!((hash.hash_revision, hash.compact_revision), (revision, compacted));
            assert_eq!(hash.header.unwrap().revision, last);
            seen.push((revision, hash.hash));
        }
        let past = unary::<_, pb::HashKvResponse>(&channel, HASH_KV, pb::HashKvRequest { revision: 2 }).await;
        assert_eq!(past.unwrap_err().message(), "etcdserver: mvcc: required revision has been compacted");
    }
    assert_ne!(seen[0].1, seen[1].1);
    assert!(seen.chunks(2).all(|member| member == &seen[..2]), "{seen:?}");
}

// proves: ST-28
#[tokio::test]
async fn the_hash_of_the_database_covers_keys_and_leases_and_is_the_same_on_all_members() {
    let cluster = Cluster::start(|config| config.listen_client_urls = vec!["http://127.0.0.1:0".into()]).await;
    let common_hash = async |revision: i64| {
        let mut hashes = Vec::new();
        for index in 0..3 {
            // Waits until the member has applied all writes.
            cluster.client(index).range(get("k")).await.unwrap();
            let channel = connect(cluster.member(index)).await;
            let response: pb::HashResponse = unary(&channel, HASH, pb::HashRequest {}).await.unwrap();
            assert_eq!(response.header.unwrap().revision, revision);
            hashes.push(response.hash);
        }
        assert_eq!(hashes, [hashes[0]; 3]);
        hashes[0]
    };
    let store = cluster.client(cluster.leader().await);
    let first = common_hash(put_at(&store, "k", "1").await).await;
    let revision = put_at(&store, "k", "2").await;
    let second = common_hash(revision).await;
    assert_ne!(first, second);
    store.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 1 }).await.unwrap();
    assert_ne!(common_hash(revision).await, second);
}

// proves: ST-29
#[tokio::test]
async fn the_status_has_all_fields_of_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    put_at(&member.client(), "k", "1").await;
    let status = member.client().status(pb::StatusRequest {}).await.unwrap();
    let own = member.status();
    assert_eq!((status.leader, status.raft_term), (own.identity.member_id, own.term));
    assert_eq!((status.raft_index, status.raft_applied_index), (own.applied_index, own.applied_index));
    assert_eq!((status.is_learner, status.storage_version.as_str(), status.db_size_quota), (false, "3.5.0", -1));
    assert_eq!((status.errors, status.downgrade_info), (Vec::new(), Some(pb::DowngradeInfo::default())));
    assert!(status.db_size > 0 && status.db_size_in_use > 0);
    member.shut_down().await;
}

// proves: ST-34
#[tokio::test]
async fn the_health_service_knows_the_whole_server_only() {
    const CHECK: &str = "/grpc.health.v1.Health/Check";
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let channel = connect(&member).await;
    let healthy: HealthStatus = unary(&channel, CHECK, HealthCheck::default()).await.unwrap();
    assert_eq!(healthy.status, 1);
    let other = HealthCheck { service: "etcdserverpb.KV".into() };
    let unknown = unary::<_, HealthStatus>(&channel, CHECK, other).await.unwrap_err();
    assert_eq!((unknown.code(), unknown.message()), (tonic::Code::NotFound, "unknown service"));
    member.shut_down().await;
}
