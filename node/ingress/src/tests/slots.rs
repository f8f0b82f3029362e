//! The sharing of slots and reusable connections among clients, Services and namespaces.

use super::*;

#[tokio::test]
async fn neither_a_service_nor_an_ipv6_network_takes_all_slots() {
    let forwarder = Forwarder::new(informers(), &Supervisor::new());
    let admit = |network: u16, host: u16, service: &str| {
        forwarder.admit([0x2001, 0xdb8, 0, network, 0, 0, 0, host].into(), &Key::new("n", service))
    };
    let of_network: Vec<_> = (0..2000).filter_map(|host| admit(0, host, "web")).collect();
    assert_eq!(of_network.len(), 1024);
    drop(of_network);
    let hanging: Vec<_> = (0..9000).filter_map(|network| admit(network, 1, "hanging")).collect();
    assert_eq!(hanging.len(), 3072);
    assert!(admit(0, 1, "web").is_some());
}

#[tokio::test]
async fn a_namespace_gets_only_a_part_of_the_reusable_connections() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let (informers, listener) = (informers(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let mut ingresses = Vec::new();
    for namespace in ["busy", "other"] {
        let metadata = json!({"namespace": namespace, "name": "web", "labels": {"kubernetes.io/service-name": "web"}});
        informers.services.apply(from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap());
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [{"addresses": ["127.0.0.1"]}],
            "ports": [{"port": listener.local_addr().unwrap().port()}]});
        informers.slices.apply(from_value(slice).unwrap());
        let ingress = json!({"metadata": metadata, "spec": {"rules": [rule(namespace, "Prefix", "/", "web")]}});
        ingresses.push(from_value(ingress).unwrap());
    }
    let (forwarder, body) = (Forwarder::new(informers, &Supervisor::new()), open_body(&listener, 0).await.0);
    *forwarder.routes.write() = Routes::new(ingresses);
    let send = async |client: u8, host: &str, upgrade: &str| {
        let request = Request::post("/").header("host", host).header("upgrade", upgrade).body(body.clone()).unwrap();
        forwarder.respond(request, Peer { address: [192, 0, 2, client].into(), is_tls: false, port: 80 }).await
    };
    let is_reused = async |host: &str| {
        let (_, mut endpoint) = tokio::join!(send(0, host, ""), respond(&listener, "Content-Length: 0\r\n\r\n"));
        tokio::select! {
            read = endpoint.read_u8() => read.is_ok(),
            response = send(0, host, "") => panic!("unexpected response {}", response.status()),
        }
    };
    // Requests for WebSockets do not count.
    for (upgrade, keeps_reuse) in [("websocket", true), ("", false)] {
        let mut unfinished = Vec::new();
        for client in (1..=4).cycle().take(2100) {
            unfinished
                .push(tokio::join!(send(client, "busy", upgrade), respond(&listener, "Content-Length: 1\r\n\r\n")));
        }
        assert!(is_reused("other").await);
        assert_eq!(is_reused("busy").await, keeps_reuse, "{upgrade:?}");
    }
}

#[tokio::test]
async fn a_few_busy_clients_leave_slots_for_others() {
    // The first case reaches the limit of a Service, the second that of the server.
    for services in [1, 10] {
        let forwarder = Forwarder::new(informers(), &Supervisor::new());
        let admit =
            |host: u8| forwarder.admit([192, 0, 2, host].into(), &Key::new("n", format!("s{}", host % services)));
        let mut slow = Vec::new();
        for host in 0..30 {
            slow.extend(std::iter::from_fn(|| admit(host)));
        }
        assert!(admit(100).is_some(), "{} requests to {services} Services", slow.len());
    }
}

#[tokio::test]
async fn a_request_keeps_its_slots_until_its_response_is_sent() {
    let (large, service) = ("a".repeat(8000), Key::new("n", "gone"));
    for rest in [
        "Content-Length: 1\r\n\r\na".to_owned(),
        format!("Large: {large}\r\nContent-Length: 0\r\n\r\n"),
        format!("Transfer-Encoding: chunked\r\n\r\n0\r\nLarge: {large}\r\n\r\n"),
    ] {
        let (forwarder, response) = forwarded(&rest).await;
        let _others: Vec<_> = std::iter::from_fn(|| forwarder.admit(CLIENT, &service)).collect();
        let (head, mut body) = response.into_parts();
        let unsent = (head, body.frame().await);
        drop(body);
        assert!(forwarder.admit(CLIENT, &service).is_none(), "{rest:.20}");
        drop(unsent);
        assert!(forwarder.admit(CLIENT, &service).is_some(), "{rest:.20}");
    }
}
