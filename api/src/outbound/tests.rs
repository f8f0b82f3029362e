use super::testing::Server;
use super::*;
use serde_json::json;

async fn call(client: &Client, timeout_millis: u64) -> Result<Bytes, Error> {
    let request = Request::post(client.path()).body(Bytes::from("1")).unwrap();
    client.call(None, request, Duration::from_millis(timeout_millis), 100).await
}

#[tokio::test]
async fn calls_share_a_connection() {
    let server = Server::start(|_, body| json!([body])).await;
    let client = Client::of(&server.config("/a"));
    for _ in 0..3 {
        assert_eq!(call(&client, 60_000).await.unwrap(), "[1]");
    }
    let seen = server.take();
    assert!(seen.iter().all(|one| one.port == seen[0].port && one.path == "/a" && one.body == 1));
}

#[tokio::test]
async fn idle_connections_are_not_used_after_a_timeout() {
    let server = Server::start(|_, _| json!(1)).await;
    let client = Client::of(&server.config("/a"));
    tokio::try_join!(call(&client, 60_000), call(&client, 60_000)).unwrap();
    let hanging = Request::post("/hang").body(Bytes::new()).unwrap();
    client.call(None, hanging, Duration::from_millis(10), 100).await.unwrap_err();
    assert!(client.pool.take(&("127.0.0.1".to_owned(), server.port, None)).is_none());
}

#[tokio::test]
async fn a_server_is_overloaded_only_if_calls_wait_although_it_responds() {
    let server = Server::start(|_, _| json!(1)).await;
    let (client, start) = (Client::of(&server.config("/a")), Instant::now());
    let fill = || client.calls.try_acquire_many(CALLS_MAX as u32).unwrap();
    let calls = fill();
    assert!(!client.is_overloaded(start));
    drop(calls);
    call(&client, 60_000).await.unwrap();
    assert!(!client.is_overloaded(start));
    let _calls = fill();
    assert!(client.is_overloaded(start));
    assert!(!client.is_overloaded(Instant::now() + SILENCE_MAX));
}

#[tokio::test]
async fn untrusted_slow_failing_and_verbose_servers_are_errors() {
    let (server, other) = (Server::start(|_, _| json!("x".repeat(100))).await, Server::start(|_, _| json!(1)).await);
    let trusting_other = |url: String| json!({"url": url, "caBundle": other.config("")["caBundle"]});
    for (config, timeout_millis, error) in [
        (trusting_other(server.url("/")), 60_000, "invalid peer certificate"),
        (trusting_other(other.url("/").replace("127.0.0.1", "localhost")), 60_000, "not valid for name"),
        (json!({"url": server.url("/"), "caBundle": "Cg=="}), 60_000, "unable to load root certificates"),
        (server.config("/hang"), 50, "context deadline exceeded"),
        (server.config("/fail"), 60_000, "status code 500"),
        (json!({"url": server.url("/"), "insecureSkipTLSVerify": true}), 60_000, "larger than 100 bytes"),
    ] {
        let found = call(&Client::of(&config), timeout_millis).await.unwrap_err().to_string();
        assert!(found.contains(error), "{found}");
    }
}

#[tokio::test]
async fn a_refused_connection_is_reported_as_by_go() {
    // The socket does not listen, and keeps other tests from using its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    let client = Client::of(&json!({"url": format!("https://{address}/"), "insecureSkipTLSVerify": true}));
    let error = call(&client, 60_000).await.unwrap_err();
    assert_eq!(error.to_string(), format!("dial tcp {address}: connect: connection refused"));
}

#[test]
fn an_unknown_authority_is_reported_as_by_go() {
    use api_streams::tls::CertificateCheck;
    let (own, other) = (testing::Chain::new(), testing::Chain::new());
    let name = ServerName::try_from("127.0.0.1").unwrap();
    // A CA with another name, and one with the same name but another key.
    for ca in [other.root, other.issuer] {
        let roots = daemon::certificates::Roots::parsable([ca]);
        let error = Trust::from(roots).check(&own.leaf, &[], &name, rustls::pki_types::UnixTime::now()).unwrap_err();
        assert_eq!(
            Error::Tls(std::io::Error::other(error)).to_string(),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        );
    }
}

fn addresses(service: &Value, slices: &[Value], port: u16) -> Vec<Address> {
    target::preferred(slices.iter().flat_map(|slice| target::endpoints(service, slice, port)).collect())
}

#[test]
fn a_service_resolves_to_the_ready_endpoints_of_its_port() {
    let service = json!({"spec": {"ports": [{"name": "a", "port": 80, "protocol": "TCP"}, {"name": "b", "port": 443, "protocol": "TCP"}]}});
    let slices = [json!({"ports": [{"name": "a", "port": 8080}, {"name": "b", "port": 8443}], "endpoints": [
        {"addresses": ["10.0.0.1"], "conditions": {"ready": false}}, {"addresses": ["10.0.0.2"], "nodeName": "n"}]})];
    assert_eq!(addresses(&service, &slices, 443), [("10.0.0.2".to_owned(), 8443, Some("n".to_owned()))]);
    assert_eq!(addresses(&service, &slices, 444), []);
}

#[test]
fn terminating_endpoints_and_those_of_the_secondary_family_are_used_last() {
    let service = json!({"spec": {"ipFamilies": ["IPv4", "IPv6"], "ports": [{"port": 443, "protocol": "TCP"}]}});
    let slice = |family: &str, address: &str, conditions: Value| {
        let endpoint = json!({"addresses": [address], "conditions": conditions});
        json!({"addressType": family, "ports": [{"port": 8443}], "endpoints": [endpoint]})
    };
    let slices = [
        slice("IPv4", "10.0.0.3", json!({"ready": false, "serving": false, "terminating": true})),
        slice("IPv4", "10.0.0.2", json!({"ready": false, "serving": true, "terminating": true})),
        slice("IPv6", "fd00::1", json!({"ready": true})),
        slice("IPv4", "10.0.0.1", json!({"ready": true})),
    ];
    for (count, wanted) in [(1, ""), (2, "10.0.0.2"), (3, "fd00::1"), (4, "10.0.0.1")] {
        let found = addresses(&service, &slices[..count], 443);
        assert_eq!(found.into_iter().map(|(address, ..)| address).collect::<Vec<_>>().join(" "), wanted);
    }
}
