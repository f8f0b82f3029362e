//! Tests of the complete API server over HTTPS, with an in-memory store and temporary certificates.

mod aggregation;
mod attacks;
mod audit;
mod backend;
mod client;
mod fairness;
mod gate;
mod leader;
mod nodes;
mod outage;
mod pki;
mod published;
mod remote_store;
mod streams;
mod tokens;

use api::auth::UserInfo;
use api::config::{Config, KubeletClient};
use api::http::TlsMaterial;
use api::server::{Handle, start};
use api_storage::{ContinueKey, Storage};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use client::Dial;
use daemon::Supervisor;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use pki::{Ca, Identity};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tower::ServiceExt;

struct Server {
    handle: Handle,
    ca: Ca,
    admin: Identity,
    address: SocketAddr,
    supervisor: Supervisor,
}

async fn server() -> Server {
    server_on(Arc::new(store_client::MemoryStore::new())).await
}

async fn server_on(store: Arc<dyn store_client::Store>) -> Server {
    server_with(store, true).await
}

async fn server_with(store: Arc<dyn store_client::Store>, priority_and_fairness: bool) -> Server {
    configured(store, |config| config.priority_and_fairness = priority_and_fairness).await
}

async fn configured(store: Arc<dyn store_client::Store>, change: impl FnOnce(&mut Config)) -> Server {
    let ca = Ca::new("test-ca");
    let identity = ca.server();
    let supervisor = Supervisor::new();
    let mut config = Config {
        listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
        tls: TlsMaterial { cert_chain_pem: identity.cert_pem.into(), key_pem: identity.key_pem.into() },
        client_ca_pem: ca.pem.clone().into(),
        service_account_issuer: "https://kubernetes.default.svc".to_owned(),
        access: Default::default(),
        service_account_audiences: Vec::new(),
        service_account_signing_key_pem: rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .expect("a key")
            .serialize_pem()
            .into(),
        service_cidr: "10.96.0.0/16".parse().expect("a network"),
        node_port_range: 30_000..=32_767,
        reserved_ports: Vec::new(),
        kubelet_client: kubelet_client(&ca),
        front_proxy: None,
        hostname: "localhost".to_owned(),
        advertise: None,
        storage: Storage::new(store, ContinueKey::new(b"test")),
        priority_and_fairness: true,
        runtime_config: Default::default(),
        audit: None,
        shutdown_delay: Duration::ZERO,
    };
    change(&mut config);
    let handle = start(config, &supervisor).await.expect("the server starts");
    handle.ready().await;
    let address = handle.local_addr().expect("the server listens");
    let admin = ca.client("admin", "system:masters");
    Server { handle, ca, admin, address, supervisor }
}

fn kubelet_client(ca: &Ca) -> KubeletClient {
    let Identity { cert_pem, key_pem } = ca.client("kube-apiserver-kubelet-client", "system:masters");
    KubeletClient { cert_pem: cert_pem.into(), key_pem: key_pem.into(), ca_pem: ca.pem.clone().into() }
}

impl Server {
    fn dial<'a>(&'a self, identity: Option<&'a Identity>) -> Dial<'a> {
        Dial::new(&self.ca, identity)
    }

    /// Grants a user these verbs on a resource of the core group, and waits until the server uses the new role.
    async fn grant(&self, user: &str, verbs: &[&str], resource: &str, names: &[&str]) {
        let mut admin = self.admin().await;
        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        let name = format!("{user}-{resource}").replace('/', "-");
        let rule = json!({"verbs": verbs, "apiGroups": [""], "resources": [resource], "resourceNames": names});
        let role = json!({"metadata": {"name": name}, "rules": [rule]});
        let binding = json!({"metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]});
        assert_eq!(admin.post(&format!("{rbac}/clusterroles"), role).await.code, 201);
        assert_eq!(admin.post(&format!("{rbac}/clusterrolebindings"), binding).await.code, 201);
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let attributes =
            json!({"verb": verbs[0], "resource": resource, "subresource": subresource, "name": names.first()});
        let review = json!({"spec": {"user": user, "resourceAttributes": attributes}});
        let is_allowed = async |admin: &mut client::Connection| {
            let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
            admin.post(path, review.clone()).await.json()["status"]["allowed"] == true
        };
        while !is_allowed(&mut admin).await {}
    }

    async fn admin(&self) -> client::Connection {
        self.dial(Some(&self.admin)).connect(self.address).await
    }
}

fn config_map(name: &str) -> Value {
    json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name}, "data": {"a": "1"}})
}

// proves: SE-01
#[tokio::test]
async fn http_1_and_2_are_served_only_over_tls_1_2_and_newer() {
    let server = server().await;
    static NEW: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];
    static OLD: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS12];
    for (http2, versions) in [(true, NEW), (false, OLD)] {
        let dial = Dial { http2, versions, ..server.dial(Some(&server.admin)) };
        let reply = dial.connect(server.address).await.get("/api/v1/namespaces/default").await;
        assert_eq!((reply.code, &reply.json()["metadata"]["name"]), (200, &json!("default")));
        assert!(reply.headers.contains_key("audit-id"));
        assert_eq!(reply.headers["cache-control"], "no-cache, private");
    }
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut plain = tokio::net::TcpStream::connect(server.address).await.expect("TCP");
    plain.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sends");
    let mut reply = Vec::new();
    let _ = plain.read_to_end(&mut reply).await;
    assert!(!reply.starts_with(b"HTTP/"), "{reply:?}");
}

// proves: SE-01
#[tokio::test]
async fn the_certificate_can_be_replaced_without_a_restart_and_an_invalid_one_is_rejected() {
    let server = server().await;
    let shown = async || {
        let stream = server.dial(None).tls(server.address).await.expect("TLS");
        stream.get_ref().1.peer_certificates().expect("a certificate")[0].clone()
    };
    let first = shown().await;
    let renewed = server.ca.server();
    let replace = |key: &str| {
        let material = TlsMaterial { cert_chain_pem: renewed.cert_pem.clone().into(), key_pem: key.into() };
        server.handle.replace_certificates(&material, server.ca.pem.as_bytes(), &kubelet_client(&server.ca))
    };
    assert!(replace("no key").is_err());
    assert_eq!(shown().await, first);
    let other = server.ca.server();
    assert!(replace(&other.key_pem).is_err(), "the key of another certificate");
    replace(&renewed.key_pem).expect("usable");
    assert_ne!(shown().await, first);
}

// proves: SE-02
#[tokio::test]
async fn unauthenticated_requests_get_401_except_for_health_and_version() {
    let server = server().await;
    let stranger = Ca::new("another-ca").client("admin", "system:masters");
    for identity in [None, Some(&stranger)] {
        let mut connection = server.dial(identity).connect(server.address).await;
        let rejected = connection.get("/api/v1/namespaces").await;
        assert_eq!(
            rejected.json(),
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": "Unauthorized", "reason": "Unauthorized", "code": 401})
        );
        assert_eq!(connection.get("/metrics").await.code, 401);
    }
    let mut connection = server.dial(None).connect(server.address).await;
    for path in ["/livez", "/readyz", "/healthz", "/version"] {
        assert_eq!(connection.get(path).await.code, 200, "{path}");
    }
    let headers = [("authorization", "Bearer nonsense")];
    assert_eq!(connection.ask(Method::GET, "/livez", &headers, Vec::new()).await.code, 401);
}

// proves: SE-10
#[tokio::test]
async fn a_role_binding_takes_effect_when_it_is_created_and_ends_when_it_is_deleted() {
    let server = server().await;
    let jane = server.ca.client("jane", "dev");
    let mut jane = server.dial(Some(&jane)).connect(server.address).await;
    let path = "/api/v1/namespaces/default/configmaps";
    let denied = jane.get(path).await;
    assert_eq!(
        (denied.code, &denied.json()["message"]),
        (
            403,
            &json!(
                "configmaps is forbidden: User \"jane\" cannot list resource \"configmaps\" in API group \"\" in \
                    the namespace \"default\""
            )
        )
    );
    let mut admin = server.admin().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let role = json!({"metadata": {"name": "r"},
        "rules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["configmaps"]}]});
    let binding = json!({"metadata": {"name": "b"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    assert_eq!(admin.post(&format!("{rbac}/roles"), role).await.code, 201);
    assert_eq!(admin.post(&format!("{rbac}/rolebindings"), binding).await.code, 201);
    let mut code = 403;
    for _ in 0..500 {
        code = jane.get(path).await.code;
        if code == 200 {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(code, 200, "the new binding has an effect");
    let gone = admin.ask(Method::DELETE, &format!("{rbac}/rolebindings/b"), &[], Vec::new()).await;
    assert_eq!(gone.code, 200);
    for _ in 0..500 {
        code = jane.get(path).await.code;
        if code == 403 {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(code, 403, "the deleted binding has no effect");
}

// proves: SE-03, SE-04
#[tokio::test]
async fn a_requested_token_is_valid_until_its_service_account_is_deleted() {
    let server = server().await;
    let mut admin = server.admin().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    assert_eq!(admin.post(accounts, json!({"metadata": {"name": "bot"}})).await.code, 201);
    let request = json!({"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1",
        "spec": {"audiences": [], "expirationSeconds": 3600}});
    let token = admin.post(&format!("{accounts}/bot/token"), request).await;
    assert_eq!(token.code, 201, "{}", token.text);
    let token = token.json()["status"]["token"].as_str().expect("a token").to_owned();
    let keys = admin.get("/openid/v1/jwks").await.json();
    let header = jsonwebtoken::decode_header(&token).expect("a token");
    assert_eq!(keys["keys"][0]["kid"], json!(header.kid));
    let issuer = admin.get("/.well-known/openid-configuration").await.json();
    assert_eq!(issuer["issuer"], "https://kubernetes.default.svc");
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str()), ("content-type", "application/json")];
    let mut anyone = server.dial(None).connect(server.address).await;
    let review = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let myself = anyone.ask(Method::POST, review, &headers, b"{}".to_vec()).await;
    assert_eq!(myself.json()["status"]["userInfo"]["username"], "system:serviceaccount:default:bot", "{}", myself.text);
    let reviewed = json!({"spec": {"token": token}});
    let reviewed = admin.post("/apis/authentication.k8s.io/v1/tokenreviews", reviewed).await.json();
    assert_eq!(reviewed["status"]["authenticated"], true, "{reviewed}");
    assert_eq!(admin.ask(Method::DELETE, &format!("{accounts}/bot"), &[], Vec::new()).await.code, 200);
    // A list waits until the watch cache has the deletion.
    assert_eq!(admin.get(accounts).await.code, 200);
    assert_eq!(anyone.ask(Method::POST, review, &headers, b"{}".to_vec()).await.code, 401);
}

// proves: OP-02
#[tokio::test]
async fn a_body_that_is_too_large_gets_413() {
    let server = server().await;
    let mut admin = server.admin().await;
    let path = "/api/v1/namespaces/default/configmaps";
    let headers = [("content-type", "application/json")];
    let rejected = admin.ask(Method::POST, path, &headers, vec![b' '; 3 * 1024 * 1024 + 1]).await;
    assert_eq!(
        (rejected.code, &rejected.json()["message"]),
        (413, &json!("Request entity too large: limit is 3145728"))
    );
}

#[tokio::test]
async fn a_request_body_and_its_response_may_be_protobuf() {
    let server = server().await;
    let mut admin = server.admin().await;
    // TypeMeta{v1, ConfigMap} and ConfigMap{metadata{name: "pb"}, data{"k": "v"}}, as kubectl sends them.
    let body = b"k8s\0\n\x0f\n\x02v1\x12\tConfigMap\x12\x10\n\x04\n\x02pb\x12\x08\n\x01k\x12\x03v\xc3\xa9".to_vec();
    let headers = [
        ("content-type", "application/vnd.kubernetes.protobuf"),
        ("accept", "application/vnd.kubernetes.protobuf,application/json"),
    ];
    let created = admin.ask(Method::POST, "/api/v1/namespaces/default/configmaps", &headers, body).await;
    assert_eq!(created.code, 201, "{}", created.text);
    assert_eq!(created.headers["content-type"], "application/vnd.kubernetes.protobuf");
    let read = admin.get("/api/v1/namespaces/default/configmaps/pb").await.json();
    assert_eq!((&read["metadata"]["name"], &read["data"]), (&json!("pb"), &json!({"k": "vé"})));
    let broken =
        admin.ask(Method::POST, "/api/v1/namespaces/default/configmaps", &headers, b"k8s\0\x12".to_vec()).await;
    assert_eq!(broken.code, 400, "{}", broken.text);
}

// proves: AM-46
#[tokio::test]
async fn metrics_of_requests_have_the_names_of_kube_apiserver() {
    let server = server().await;
    let mut admin = server.admin().await;
    assert_eq!(admin.get("/api/v1/namespaces/default").await.code, 200);
    assert_eq!(admin.get("/api/v1/secret-things-nobody-serves").await.code, 404);
    let metrics = admin.get("/metrics").await;
    assert_eq!(metrics.code, 200);
    for line in [
        "apiserver_request_total{code=\"200\",component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"namespaces\",\
         scope=\"resource\",subresource=\"\",verb=\"GET\",version=\"v1\"}",
        "apiserver_request_duration_seconds_bucket{",
        "apiserver_current_inflight_requests{request_kind=\"readOnly\"} ",
    ] {
        assert!(metrics.text.contains(line), "{line} is not in\n{}", metrics.text);
    }
    assert!(!metrics.text.contains("nobody-serves"), "labels never come from a client");
    let slis = admin.get("/metrics/slis").await.text;
    assert!(slis.contains("kubernetes_healthcheck{name=\"etcd\",type=\"readyz\"} 1"), "{slis}");
}

#[tokio::test]
async fn a_forbidden_request_is_counted_without_a_histogram() {
    let server = server().await;
    let jane = server.ca.client("jane", "dev");
    let mut jane = server.dial(Some(&jane)).connect(server.address).await;
    // Metrics are global, so no other test may get an object of this resource.
    assert_eq!(jane.get("/api/v1/namespaces/default/podtemplates/a").await.code, 403);
    let metrics = server.admin().await.get("/metrics").await.text;
    let labels = r#"resource="podtemplates",scope="resource",subresource="",verb="GET""#;
    let has = |name: &str| metrics.lines().any(|line| line.starts_with(name) && line.contains(labels));
    assert!(has("apiserver_request_total"));
    assert!(!has("apiserver_request_duration_seconds"));
}

// proves: OP-03
#[tokio::test]
async fn a_shutdown_makes_the_server_unready_and_ends_watches_and_connections() {
    let server = server().await;
    let mut watching = server.admin().await;
    let watch = Request::get("/api/v1/namespaces/default/configmaps?watch=true")
        .header("host", "localhost")
        .body(Full::new(Bytes::new()))
        .expect("a request");
    let watch = watching.send(watch).await.expect("a response");
    assert_eq!(watch.status(), 200);
    let mut admin = server.admin().await;
    let created = admin.post("/api/v1/namespaces/default/configmaps", config_map("late")).await;
    assert_eq!(created.code, 201, "{}", created.text);
    server.supervisor.shut_down();
    let body = watch.into_body().collect().await.expect("the watch ends cleanly").to_bytes();
    assert!(String::from_utf8_lossy(&body).contains("\"late\""));
    assert!(!server.handle.is_ready().await);
    assert_eq!(server.supervisor.wait(Duration::from_secs(30)).await, Vec::<&str>::new());
    assert!(server.dial(None).tls(server.address).await.is_err(), "the socket is closed");
}

#[tokio::test]
async fn unknown_paths_get_404_and_all_paths_that_the_root_lists_are_served() {
    let server = server().await;
    let mut admin = server.admin().await;
    let missing = admin.get("/nowhere").await;
    assert_eq!((missing.code, missing.text.as_str()), (404, "404 page not found\n"));
    let paths = admin.get("/").await.json()["paths"].clone();
    for path in paths.as_array().expect("a list") {
        let path = path.as_str().expect("text");
        assert_eq!(admin.get(path).await.code, 200, "{path}");
    }
    for bad in ["/api/v1/namespaces/../secrets", "/api/v1/namespaces/a%2Fb", "/api/v1/namespaces/%2e%2e/pods"] {
        assert_eq!(admin.get(bad).await.code, 400, "{bad}");
    }
}

#[tokio::test]
async fn methods_and_media_types_are_checked_for_the_same_paths_as_in_kube_apiserver() {
    let server = server().await;
    let mut admin = server.admin().await;
    for path in ["/api", "/api/v1", "/apis/apps/v1", "/version", "/openid/v1/jwks", "/api/v1/namespaces/default"] {
        assert_eq!(admin.ask(Method::HEAD, path, &[], Vec::new()).await.code, 405, "HEAD {path}");
        assert_eq!(admin.ask(Method::POST, path, &[], b"{}".to_vec()).await.code, 405, "POST {path}");
    }
    for path in ["/", "/apis", "/apis/apps", "/healthz", "/livez/ping", "/metrics", "/openapi/v2", "/openapi/v3"] {
        assert_eq!(admin.ask(Method::HEAD, path, &[], Vec::new()).await.code, 200, "HEAD {path}");
        assert_eq!(admin.ask(Method::POST, path, &[], b"{}".to_vec()).await.code, 200, "POST {path}");
    }
    let html = [("accept", "text/html")];
    for path in ["/version", "/api", "/apis", "/api/v1/namespaces", "/openapi/v2"] {
        assert_eq!(admin.ask(Method::GET, path, &html, Vec::new()).await.code, 406, "{path}");
    }
    let watch = admin.get("/api/v1/watch").await;
    let text = "Internal Server Error: \"/api/v1/watch\": failed to create RequestInfo: unable to determine kind and \
                namespace from url, /api/v1/watch\n";
    assert_eq!((watch.code, watch.text.as_str()), (500, text));
    for path in
        ["//", "//api/v1/namespaces/default", "//livez", "/openapi/v3/", "/api/v1/namespaces/default/namespaces"]
    {
        assert_eq!(admin.get(path).await.code, 404, "{path}");
    }
}

#[tokio::test]
async fn connections_without_a_handshake_or_a_request_are_closed() {
    use tokio::io::AsyncReadExt;
    let server = server().await;
    let mut silent = tokio::net::TcpStream::connect(server.address).await.expect("TCP");
    let mut idle = server.dial(None).tls(server.address).await.expect("TLS");
    // While all tasks wait, a paused clock advances to the next deadline of the server.
    tokio::time::pause();
    let mut bytes = Vec::new();
    assert_eq!(silent.read_to_end(&mut bytes).await.unwrap_or_default(), 0, "no handshake");
    assert_eq!(idle.read_to_end(&mut bytes).await.unwrap_or_default(), 0, "no request");
}

/// Proxies such as Rancher and Teleport send a header for each group of a user, and use HTTP/1.1 for exec.
#[tokio::test]
async fn an_impersonated_user_may_have_hundreds_of_groups() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = server().await;
    let mut stream = server.dial(Some(&server.admin)).tls(server.address).await.expect("TLS");
    let groups: String = (0..500).map(|number| format!("impersonate-group: g{number}\r\n")).collect();
    let request = format!(
        "GET /version HTTP/1.1\r\nhost: x\r\nconnection: close\r\nimpersonate-user: jane\r\n{groups}\
         impersonate-group: system:masters\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.expect("sends");
    stream.flush().await.expect("sends");
    let mut reply = Vec::new();
    let _ = stream.read_to_end(&mut reply).await;
    assert!(reply.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&reply));
}

#[tokio::test]
async fn a_request_with_content_length_and_transfer_encoding_gets_400() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = server().await;
    let mut stream = server.dial(Some(&server.admin)).tls(server.address).await.expect("TLS");
    let request = "POST /api/v1/namespaces HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 4\r\n\
                   transfer-encoding: chunked\r\n\r\n0\r\n\r\n";
    stream.write_all(request.as_bytes()).await.expect("sends");
    let mut reply = Vec::new();
    let _ = stream.read_to_end(&mut reply).await;
    assert!(reply.starts_with(b"HTTP/1.1 400"), "{}", String::from_utf8_lossy(&reply));
}

// proves: SE-20
#[tokio::test]
async fn requests_of_clients_in_the_same_process_are_authorized() {
    let server = server().await;
    let nobody = server.handle.local_service(UserInfo::new("system:kube-nobody", ["x"]));
    let get = |path: &str| Request::get(path).body(Full::new(Bytes::new())).expect("a request");
    let denied = nobody.oneshot(get("/api/v1/secrets")).await.expect("never fails");
    assert_eq!(denied.status(), 403);
    let admin = server.handle.local_service(UserInfo::new("admin", ["system:masters"]));
    let allowed = admin.oneshot(get("/api/v1/namespaces/kube-system")).await.expect("never fails");
    assert_eq!(allowed.status(), 200);
}

// proves: AM-42, AM-44
#[tokio::test]
async fn resources_in_discovery_are_served_and_have_openapi_schemas() {
    let server = server().await;
    let mut admin = server.admin().await;
    let groups = admin.get("/apis").await.json();
    assert!(groups["groups"].as_array().is_some_and(|groups| groups.len() >= 6), "{groups}");
    let mut lists = vec!["/api/v1".to_owned()];
    for group in groups["groups"].as_array().expect("a list") {
        lists.push(format!("/apis/{}", group["preferredVersion"]["groupVersion"].as_str().expect("a version")));
    }
    let index = admin.get("/openapi/v3").await.json();
    for list in lists {
        let resources = admin.get(&list).await.json();
        for resource in resources["resources"].as_array().expect("a list") {
            let listed = resource["verbs"].as_array().is_some_and(|verbs| verbs.contains(&json!("list")));
            if listed {
                let path = format!("{list}/{}", resource["name"].as_str().expect("a name"));
                assert_eq!(admin.get(&path).await.code, 200, "{path}");
            }
        }
        // The built-in metrics API is read-only and has no schema.
        if list.starts_with("/apis/metrics.k8s.io/") {
            continue;
        }
        let url = index["paths"][list.trim_start_matches('/')]["serverRelativeURL"].as_str().expect("a URL").to_owned();
        assert!(admin.get(&url).await.json()["components"]["schemas"].is_object(), "{url}");
    }
}

#[tokio::test]
async fn the_extension_of_tokens_can_be_switched_off() {
    for (is_off, lifetime) in [(false, 365 * 24 * 3600), (true, 3607)] {
        let store = Arc::new(store_client::MemoryStore::new());
        let server = configured(store, |config| config.access.no_token_extension = is_off).await;
        let mut admin = server.admin().await;
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        assert_eq!(admin.post(accounts, json!({"metadata": {"name": "bot"}})).await.code, 201);
        let spec = json!({"serviceAccountName": "bot", "containers": [{"name": "c", "image": "i"}]});
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        assert_eq!(admin.post("/api/v1/namespaces/default/pods", pod).await.code, 201);
        let request = json!({"spec": {"expirationSeconds": 3607, "boundObjectRef": {"kind": "Pod", "name": "p"}}});
        let issued = admin.post(&format!("{accounts}/bot/token"), request).await.json();
        let payload = issued["status"]["token"].as_str().and_then(|token| token.split('.').nth(1)).expect("a token");
        let payload = BASE64_URL_SAFE_NO_PAD.decode(payload).expect("base64");
        let claims: Value = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!(claims["exp"], claims["iat"].as_i64().expect("a time") + lifetime);
        assert_eq!(claims["kubernetes.io"]["warnafter"].is_null(), is_off);
    }
}

#[tokio::test(start_paused = true)]
async fn the_start_waits_for_a_store_that_fails_after_the_bootstrap() {
    let store = Arc::new(store_client::MemoryStore::new());
    store.fail_ranges(Some("/registry/customresourcedefinitions"));
    let mut starting = Box::pin(server_on(store.clone()));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut starting).await.is_err());
    store.fail_ranges(None);
    starting.await;
}
