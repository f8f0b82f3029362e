//! Data that a server publishes about itself: health checks, client CA, Lease, endpoints and the keys of tokens.

use super::{Ca, Dial, TlsMaterial, Value, json, kubelet_client, server};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

// proves: AM-45
#[tokio::test]
async fn verbose_health_responses_list_all_checks() {
    let server = server().await;
    let mut anyone = server.dial(None).connect(server.address).await;
    let hooks = "[+]poststarthook/start-system-namespaces-controller ok\n\
                 [+]poststarthook/start-cluster-authentication-info-controller ok\n\
                 [+]poststarthook/start-kube-apiserver-identity-lease-controller ok\n\
                 [+]poststarthook/start-kube-apiserver-identity-lease-garbage-collector ok\n\
                 [+]poststarthook/start-legacy-token-tracking-controller ok\n\
                 [+]poststarthook/start-service-ip-repair-controllers ok\n\
                 [+]poststarthook/rbac/bootstrap-roles ok\n\
                 [+]poststarthook/scheduling/bootstrap-system-priority-classes ok\n\
                 [+]poststarthook/priority-and-fairness-config-producer ok\n\
                 [+]poststarthook/bootstrap-controller ok\n\
                 [+]poststarthook/start-kubernetes-service-cidr-controller ok\n";
    assert_eq!(
        anyone.get("/readyz?verbose").await.text,
        format!("[+]ping ok\n[+]etcd ok\n[+]etcd-readiness ok\n{hooks}[+]shutdown ok\nreadyz check passed\n")
    );
    assert_eq!(anyone.get("/livez?verbose").await.text, format!("[+]ping ok\n[+]etcd ok\n{hooks}livez check passed\n"));
    let root = server.admin().await.get("/").await.json();
    let paths: Vec<&str> = root["paths"].as_array().expect("paths").iter().filter_map(Value::as_str).collect();
    let of_health = |path: &&&str| ["/healthz", "/livez", "/readyz"].iter().any(|root| path.starts_with(root));
    assert_eq!(paths.iter().filter(of_health).count(), 3 + 13 + 13 + 15);
    let mut admin = server.admin().await;
    for path in paths.iter().filter(of_health) {
        assert_eq!(admin.get(path).await.text, "ok", "{path}");
        assert_eq!(admin.get(&format!("{path}/")).await.code, 404, "{path}/");
        let is_of_one_check = path[1..].contains('/');
        assert_eq!(anyone.get(path).await.code, if is_of_one_check { 403 } else { 200 }, "{path}");
    }
}

#[tokio::test]
async fn a_server_publishes_its_client_ca_and_has_a_lease() {
    let server = server().await;
    let mut admin = server.admin().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let map = admin.get(path).await.json();
    let published = map["data"]["client-ca-file"].as_str().expect("a certificate");
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    assert_eq!(der(published), der(&server.ca.pem));

    let leases = admin.get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases").await.json();
    let lease = &leases["items"][0];
    let labels = json!({"apiserver.kubernetes.io/identity": "kube-apiserver", "kubernetes.io/hostname": "localhost"});
    assert_eq!(lease["metadata"]["labels"], labels);
    assert_eq!(lease["metadata"]["name"], "apiserver-l2yubf4cvcl5c7a3wrubrwqdve");
    assert_eq!(lease["spec"]["leaseDurationSeconds"], 3600);
}

#[tokio::test]
async fn the_kubernetes_service_has_no_endpoint_for_a_server_on_loopback() {
    let server = server().await;
    let mut admin = server.admin().await;
    let endpoints = admin.get("/api/v1/namespaces/default/endpoints/kubernetes").await;
    assert_eq!((endpoints.code, endpoints.json().get("subsets")), (200, None));
    let slice = admin.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes").await;
    assert_eq!((slice.code, &slice.json()["endpoints"]), (200, &Value::Null));
}

// proves: SE-03
#[tokio::test]
async fn the_keys_of_tokens_are_published_with_the_field_order_of_kube_apiserver() {
    let server = server().await;
    let mut admin = server.admin().await;
    let keys = admin.get("/openid/v1/jwks").await.text;
    let at = |name: &str| keys.find(&format!("\"{name}\":")).unwrap_or_else(|| panic!("no {name} in {keys}"));
    let order = ["keys", "use", "kty", "kid", "crv", "alg", "x", "y"].map(at);
    assert!(order.is_sorted(), "{keys}");
    let configuration = admin.get("/.well-known/openid-configuration").await.json();
    assert_eq!(configuration["jwks_uri"], format!("https://{}/openid/v1/jwks", server.address));
}

// proves: SE-19
#[tokio::test]
async fn the_client_ca_is_replaced_while_clients_of_both_are_served() {
    let server = server().await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let new = Ca::new("new-ca");
    let (old_client, new_client) = (server.ca.client("a", "system:masters"), new.client("b", "system:masters"));
    let mut open = server.dial(Some(&old_client)).connect(server.address).await;
    assert_eq!(open.get(path).await.code, 200);
    let mut watching = server.dial(Some(&old_client)).connect(server.address).await;
    let request = http::Request::get("/api/v1/namespaces?watch=true").header("host", "localhost");
    let watch = watching.send(request.body(Default::default()).expect("a request")).await.expect("a response");
    assert_eq!(watch.status(), 200);
    let both = server.ca.pem.clone() + &new.pem;
    for (serving, trusted, codes) in
        [(&server.ca, &both, [200, 200]), (&new, &both, [200, 200]), (&new, &new.pem, [401, 200])]
    {
        let identity = serving.server();
        let material = TlsMaterial { cert_chain_pem: identity.cert_pem.into(), key_pem: identity.key_pem.into() };
        server.handle.replace_certificates(&material, trusted.as_bytes(), &kubelet_client(&new)).expect("usable");
        for (client, code) in [&old_client, &new_client].into_iter().zip(codes) {
            let mut connection = Dial::new(serving, Some(client)).connect(server.address).await;
            assert_eq!(connection.get(path).await.code, code);
        }
        let request = http::Request::get(format!("https://localhost{path}")).body(Default::default());
        match open.send(request.expect("a request")).await {
            Ok(response) => assert_eq!(response.status(), codes[0], "an open connection"),
            Err(error) => assert_eq!(codes[0], 401, "the connection of a trusted client was closed: {error}"),
        }
    }
    let events = http_body_util::BodyExt::collect(watch.into_body());
    let ended = tokio::time::timeout(std::time::Duration::from_secs(60), events).await;
    assert!(ended.is_ok(), "the watch of a client of the old CA continues");
}
