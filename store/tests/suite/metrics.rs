//! Metrics and health of a member, over plain HTTP.

use crate::channel::*;
use crate::support::*;
use store::{Config, Member, start};
use store_types::etcdserverpb as pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const QUOTA_BYTES: u32 = 1 << 30;

async fn serve(data_dir: &std::path::Path) -> Member {
    let urls = vec!["http://127.0.0.1:0".to_owned()];
    let config = Config {
        listen_client_urls: urls.clone(),
        listen_metrics_urls: urls,
        quota_bytes: QUOTA_BYTES.into(),
        ..single(data_dir)
    };
    start(config, &daemon::Supervisor::new()).await.unwrap()
}

/// Status line and body.
pub(crate) async fn request(address: std::net::SocketAddr, method: &str, path: &str) -> (String, String) {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let message = format!("{method} {path} HTTP/1.1\r\nHost: store\r\nConnection: close\r\n\r\n");
    connection.write_all(message.as_bytes()).await.unwrap();
    let mut reply = String::new();
    tokio::time::timeout(LIMIT, connection.read_to_string(&mut reply)).await.expect("no response in time").unwrap();
    let (head, body) = reply.split_once("\r\n\r\n").unwrap();
    (head.lines().next().unwrap().to_owned(), body.to_owned())
}

/// The value of a series without labels.
pub(crate) fn value(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("{name} is missing in\n{metrics}")).parse().unwrap()
}

// proves: ST-38
#[tokio::test]
async fn metrics_have_etcds_names_and_current_values() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let client = member.client_addresses()[0];
    let (status, before) = request(client, "GET", "/metrics").await;
    assert_eq!(status, "HTTP/1.1 200 OK");
    for (name, expected) in [
        ("etcd_server_has_leader", 1.0),
        ("etcd_server_is_leader", 1.0),
        ("etcd_server_leader_changes_seen_total", 1.0),
        ("etcd_server_proposals_pending", 0.0),
        ("etcd_server_quota_backend_bytes", f64::from(QUOTA_BYTES)),
        ("etcd_server_proposals_failed_total", 0.0),
        ("etcd_debugging_mvcc_watcher_total", 0.0),
        ("etcd_debugging_mvcc_watch_stream_total", 0.0),
        ("etcd_debugging_mvcc_current_revision", 1.0),
    ] {
        assert_eq!(value(&before, name), expected, "{name}");
    }

    let store = member.client();
    let mut watch = store.watch(watch_all(0)).await.unwrap();
    let mut unread = store.watch(watch_all(0)).await.unwrap();
    next(&mut watch).await;
    next(&mut unread).await;
    for count in 0..3 {
        put_at(&store, &format!("k{count}"), "value").await;
    }
    revisions_until(&mut watch, 4).await;
    // The stream is polled once more, and finds nothing to read.
    assert!(futures::poll!(futures::StreamExt::next(&mut watch)).is_pending());
    // The other listener serves the same.
    let (_, after) = request(member.metrics_addresses()[0], "GET", "/metrics").await;
    for (name, at_least) in [
        ("etcd_disk_wal_fsync_duration_seconds_count", 3.0),
        ("etcd_disk_backend_commit_duration_seconds_count", 3.0),
        ("etcd_server_proposals_committed_total", 3.0),
        ("etcd_server_proposals_applied_total", 3.0),
    ] {
        let growth = value(&after, name) - value(&before, name);
        assert!(growth >= at_least, "{name} grew by {growth}");
    }
    assert!(value(&after, "etcd_mvcc_db_total_size_in_bytes") > 0.0);
    assert!(value(&after, "process_resident_memory_bytes") > 1e6);
    assert_eq!(value(&after, "etcd_debugging_mvcc_keys_total"), 3.0);
    assert_eq!(value(&after, "etcd_debugging_mvcc_watcher_total"), 2.0);
    assert_eq!(value(&after, "etcd_debugging_mvcc_slow_watcher_total"), 1.0);
    assert!(after.contains("# TYPE etcd_disk_wal_fsync_duration_seconds histogram"));
    member.shut_down().await;
}

// proves: ST-38
#[tokio::test]
async fn calls_are_counted_by_method_and_code_as_grpc_for_go_does() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let channel = connect(&member).await;
    for key in ["a", "b", ""] {
        let _ = unary::<_, pb::PutResponse>(&channel, "/etcdserverpb.KV/Put", put(key, "1")).await;
    }
    let _ = unary::<_, pb::PutResponse>(&channel, "/etcdserverpb.KV/Nothing", put("a", "1")).await;
    let mut watches = Watches::open(&channel, &[]).await.unwrap();
    watches.create(watch_all(0)).await;
    drop(watches);
    let address = member.client_addresses()[0];
    for (series, expected) in [
        (r#"grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#, 3.0),
        (
            r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#,
            2.0,
        ),
        (
            r#"grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#,
            1.0,
        ),
        (
            r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#,
            1.0,
        ),
    ] {
        let (_, metrics) = request(address, "GET", "/metrics").await;
        assert_eq!(value(&metrics, series), expected, "{series}");
        assert!(!metrics.contains("Nothing"));
    }
    eventually("the watch that was left is counted", || async {
        let (_, metrics) = request(address, "GET", "/metrics").await;
        metrics.contains(r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch""#).then_some(())
    })
    .await;
    member.shut_down().await;
}

// proves: ST-38
#[tokio::test]
async fn every_method_of_the_api_has_counters() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let (_, metrics) = request(member.client_addresses()[0], "GET", "/metrics").await;
    let definitions = include_str!("../../types/proto/rpc.proto").lines();
    let methods: Vec<_> = definitions.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next()).collect();
    assert!(methods.contains(&"Range"));
    for method in methods {
        assert!(metrics.contains(&format!("grpc_method=\"{method}\"")), "{method}");
    }
    member.shut_down().await;
}

// proves: ST-38
#[tokio::test]
async fn the_bytes_of_grpc_clients_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let channel = connect(&member).await;
    unary::<_, pb::PutResponse>(&channel, "/etcdserverpb.KV/Put", put("k", &"v".repeat(100_000))).await.unwrap();
    for _ in 0..3 {
        unary::<_, pb::RangeResponse>(&channel, "/etcdserverpb.KV/Range", get("k")).await.unwrap();
    }
    let (_, metrics) = request(member.client_addresses()[0], "GET", "/metrics").await;
    let kilobytes =
        |direction| (value(&metrics, &format!("etcd_network_client_grpc_{direction}_bytes_total")) / 1e3).floor();
    assert_eq!((kilobytes("received"), kilobytes("sent")), (100.0, 300.0));
    member.shut_down().await;
}

// proves: ST-38
#[tokio::test]
async fn traffic_and_failures_are_counted_for_each_member_until_it_is_removed() {
    let cluster = Cluster::start(|config| config.listen_metrics_urls = vec!["http://127.0.0.1:0".into()]).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let scrape = async |index| request(cluster.member(index).metrics_addresses()[0], "GET", "/metrics").await.1;
    let until_at_least = async |index, series: String, minimum: f64| {
        eventually(&series, || async { (value(&scrape(index).await, &series) >= minimum).then_some(()) }).await;
    };
    let to = format!("{{To=\"{:x}\"}}", cluster.id(follower));
    let from = format!("{{From=\"{:x}\"}}", cluster.id(leader));

    put_at(&cluster.client(leader), "k", &"v".repeat(1_000_000)).await;
    until_at_least(leader, format!("etcd_network_peer_sent_bytes_total{to}"), 1e6).await;
    until_at_least(follower, format!("etcd_network_peer_received_bytes_total{from}"), 1e6).await;
    until_at_least(leader, format!("etcd_network_peer_round_trip_time_seconds_count{to}"), 1.0).await;
    assert!(!scrape(leader).await.contains(&from), "a member has no series for itself");

    let failures = format!("etcd_network_peer_sent_failures_total{to}");
    let before = value(&scrape(leader).await, &failures);
    cluster.net.cut(cluster.id(follower));
    until_at_least(leader, failures, before + 1.0).await;

    cluster.member(leader).members().remove(cluster.id(follower)).await.unwrap();
    let id = format!("{:x}", cluster.id(follower));
    eventually("the series are removed", || async { (!scrape(leader).await.contains(&id)).then_some(()) }).await;
}

#[tokio::test]
async fn health_and_version_are_served_as_in_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    for address in [member.client_addresses()[0], member.metrics_addresses()[0]] {
        for (method, path, status, body) in [
            ("GET", "/health", "200 OK", "{\"health\":\"true\",\"reason\":\"\"}"),
            ("GET", "/health?serializable=true", "200 OK", "{\"health\":\"true\",\"reason\":\"\"}"),
            ("GET", "/version", "200 OK", "{\"etcdserver\":\"3.5.13\",\"etcdcluster\":\"3.5.0\"}"),
            ("GET", "/livez", "200 OK", "ok\n"),
            ("GET", "/livez?verbose", "200 OK", "[+]serializable_read ok\nok\n"),
            ("GET", "/readyz/non_learner?verbose", "200 OK", "[+]non_learner ok\nok\n"),
            (
                "GET",
                "/readyz?verbose&exclude=data_corruption",
                "200 OK",
                "[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n",
            ),
            ("GET", "/livez/non_learner", "404 Not Found", "404 page not found\n"),
            ("PUT", "/readyz", "405 Method Not Allowed", "Method Not Allowed\n"),
            ("PUT", "/health", "405 Method Not Allowed", "Method Not Allowed\n"),
            ("GET", "/nothing", "404 Not Found", "404 page not found\n"),
        ] {
            let reply = request(address, method, path).await;
            assert_eq!(reply, (format!("HTTP/1.1 {status}"), body.to_owned()), "{method} {path}");
        }
    }
    member.shut_down().await;
}

#[tokio::test]
async fn pages_have_a_content_length_over_http2() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let socket = TcpStream::connect(member.client_addresses()[0]).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    let (response, _) = client.send_request(http::Request::get("http://store/livez").body(()).unwrap(), true).unwrap();
    let response = tokio::select! {
        response = response => response.unwrap(),
        outcome = connection => panic!("the connection has ended: {outcome:?}"),
    };
    assert_eq!(response.headers()["content-length"], "3");
    member.shut_down().await;
}

#[tokio::test]
async fn the_open_port_for_metrics_does_not_serve_http2() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let mut connection = TcpStream::connect(member.metrics_addresses()[0]).await.unwrap();
    connection.write_all(daemon::frames::PREFACE).await.unwrap();
    let first = tokio::time::timeout(LIMIT, connection.read_u8()).await.expect("no response in time");
    assert_ne!(first.ok(), Some(0), "the member has sent the beginning of a frame");
    member.shut_down().await;
}

/// The limit of TLS handshakes uses the same code, but needs more sockets than a test may open.
#[tokio::test]
async fn a_flood_from_one_address_does_not_close_the_connection_of_another() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let address = member.metrics_addresses()[0];
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut honest = socket.connect(address).await.unwrap();
    let mut stalled = Vec::new();
    for _ in 0..128 {
        stalled.push(TcpStream::connect(address).await.unwrap());
    }
    assert_eq!(request(address, "GET", "/livez").await.0, "HTTP/1.1 200 OK");
    honest.write_all(b"GET /livez HTTP/1.1\r\nHost: store\r\n\r\n").await.unwrap();
    let first = tokio::time::timeout(LIMIT, honest.read_u8()).await.expect("no response in time");
    assert_eq!(first.ok(), Some(b'H'));
    drop((honest, stalled));
    member.shut_down().await;
}

#[tokio::test]
async fn the_open_port_for_metrics_closes_the_oldest_of_too_many_connections() {
    let directory = tempfile::tempdir().unwrap();
    let member = serve(directory.path()).await;
    let address = member.metrics_addresses()[0];
    let mut stalled = Vec::new();
    for _ in 0..128 {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(b"GET /livez HTTP/1.1\r\n").await.unwrap();
        stalled.push(connection);
    }
    assert_eq!(request(address, "GET", "/livez").await.0, "HTTP/1.1 200 OK");
    let first = tokio::time::timeout(LIMIT, stalled[0].read_u8()).await.expect("the oldest connection is still open");
    assert!(first.is_err());
    drop(stalled);
    member.shut_down().await;
}

#[tokio::test]
async fn a_member_without_a_quorum_is_healthy_only_for_serializable_reads() {
    let mut cluster = Cluster::start(|config| {
        config.listen_metrics_urls = vec!["http://127.0.0.1:0".into()];
    })
    .await;
    cluster.stop_member(0).await;
    cluster.stop_member(1).await;
    let address = cluster.member(2).metrics_addresses()[0];
    let (status, body) = request(address, "GET", "/health").await;
    assert_eq!(status, "HTTP/1.1 503 Service Unavailable", "{body}");
    assert!(body.starts_with("{\"health\":\"false\",\"reason\":\"RA"), "{body}");
    let (status, _) = request(address, "GET", "/health?serializable=true").await;
    assert_eq!(status, "HTTP/1.1 200 OK");
    let (status, _) = request(address, "GET", "/livez").await;
    assert_eq!(status, "HTTP/1.1 200 OK");
    let (status, body) = request(address, "GET", "/readyz").await;
    assert_eq!(status, "HTTP/1.1 503 Service Unavailable");
    assert!(body.contains("[-]linearizable_read failed: etcdserver: request timed out\n"), "{body}");
    cluster.member(2).shut_down().await;
}

#[tokio::test]
async fn allowed_hosts_restrict_only_the_client_urls() {
    for (host, want) in [("store", "HTTP/1.1 200 OK"), ("other", "HTTP/1.1 421 Misdirected Request")] {
        let directory = tempfile::tempdir().unwrap();
        let urls = vec!["http://127.0.0.1:0".to_owned()];
        let config = Config {
            listen_client_urls: urls.clone(),
            listen_metrics_urls: urls,
            allowed_hosts: vec![host.to_owned()],
            ..single(directory.path())
        };
        let member = start(config, &daemon::Supervisor::new()).await.unwrap();
        assert_eq!(request(member.client_addresses()[0], "GET", "/version").await.0, want);
        assert_eq!(request(member.metrics_addresses()[0], "GET", "/version").await.0, "HTTP/1.1 200 OK");
        member.shut_down().await;
    }
}
