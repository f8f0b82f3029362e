mod connections;

use crate::forward::Forwarder;
use crate::resolver::Resolver;
use crate::transport::Transport::{self, Tcp, Udp};
use crate::zone::Zone;
use crate::{Informers, Options, start};
use api_client::{Informer, Key};
use daemon::Supervisor;
use serde_json::{Value, from_value, json};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, ResourceRecord, TYPE};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn cluster() -> (Informers, Resolver) {
    let informers =
        Informers { services: Informer::detached(), slices: Informer::detached(), settings: Informer::detached() };
    let alias = |target: &str| json!({"type": "ExternalName", "externalName": target});
    for (name, spec) in [
        ("web", json!({"clusterIPs": ["10.96.0.5", "fd96::5"], "ports": [{"name": "http", "port": 80}]})),
        ("db", json!({"clusterIPs": ["None"]})),
        ("empty", json!({"clusterIPs": ["None"]})),
        ("alias", alias("web.ns.svc.cluster.local.")),
        ("far", alias("web.ns.svc.corp")),
        ("loop", alias("loop.ns.svc.cluster.local")),
    ] {
        informers
            .services
            .apply(from_value(json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec})).unwrap());
    }
    let endpoints = json!([{"addresses": ["10.42.0.2"], "hostname": "db-0"}, {"addresses": ["10.42.0.3"]},
        {"addresses": ["10.42.0.4"], "hostname": "db-2", "conditions": {"ready": false}}]);
    set_endpoints(&informers, endpoints);
    let zone = Zone::new(informers.clone(), &options("169.254.53.53:53".parse().unwrap(), "cluster.local"));
    let forwarder = Forwarder::follow(&informers);
    (informers, Resolver::new(zone, forwarder))
}

pub(crate) fn options(listen: SocketAddr, domain: &str) -> Options {
    Options { listen, domain: domain.to_owned(), resolv_conf: "/dev/null".into() }
}

fn set_endpoints(informers: &Informers, endpoints: Value) {
    let slice = json!({"metadata": {"namespace": "ns", "name": "db-x", "labels": {"kubernetes.io/service-name": "db"}},
        "addressType": "IPv4", "ports": [{"name": "sql", "port": 5432}], "endpoints": endpoints});
    informers.slices.apply(from_value(slice).unwrap());
}

/// `@` stands for the domain of the namespace, here and in responses.
fn query(name: &str, kind: TYPE) -> Vec<u8> {
    let name = name.replace('@', ".ns.svc.cluster.local");
    let mut query = Packet::new_query(7);
    query.questions.push(Question::new(Name::new_unchecked(&name), kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().unwrap()
}

/// The sorted records of the response, or its code if it has none.
async fn ask(resolver: &Resolver, name: &str, kind: TYPE, transport: Transport) -> String {
    let message = resolver.respond(&query(name, kind), transport, CLIENT).await.unwrap();
    let response = Packet::parse(&message).unwrap();
    let show = |record: &ResourceRecord| match &record.rdata {
        RData::A(data) => Ipv4Addr::from(data.address).to_string(),
        RData::AAAA(data) => Ipv6Addr::from(data.address).to_string(),
        RData::SRV(data) => format!("{}:{}", data.target, data.port),
        RData::CNAME(data) => data.0.to_string(),
        RData::PTR(data) => data.0.to_string(),
        other => format!("{:?}", other.type_code()),
    };
    let mut records: Vec<_> = response.answers.iter().map(show).collect();
    records.sort();
    if records.is_empty() {
        format!("{:?}", response.rcode())
    } else {
        records.join(" ").replace(".ns.svc.cluster.local", "@")
    }
}

// proves: NW-10, AD-07
#[tokio::test]
async fn services_endpoints_and_pods_have_the_records_of_the_specification() {
    let (informers, resolver) = cluster();
    let reverse_v6 = format!("5.{}6.9.d.f.ip6.arpa", "0.".repeat(27));
    for (name, kind, wanted) in [
        ("WeB@", TYPE::A, "10.96.0.5"),
        ("web@", TYPE::AAAA, "fd96::5"),
        ("web@", TYPE::MX, "NoError"),
        ("_http._tcp.web@", TYPE::SRV, "web@:80"),
        ("_http._udp.web@", TYPE::SRV, "NameError"),
        ("5.0.96.10.in-addr.arpa", TYPE::PTR, "web@"),
        (&reverse_v6, TYPE::PTR, "web@"),
        ("db@", TYPE::A, "10.42.0.2 10.42.0.3"),
        ("db@", TYPE::AAAA, "NoError"),
        ("db@", TYPE::SRV, "10-42-0-3.db@:5432 db-0.db@:5432"),
        ("_sql._tcp.db@", TYPE::SRV, "10-42-0-3.db@:5432 db-0.db@:5432"),
        ("db-0.db@", TYPE::A, "10.42.0.2"),
        ("10-42-0-3.db@", TYPE::A, "10.42.0.3"),
        ("db-2.db@", TYPE::A, "NameError"),
        ("2.0.42.10.in-addr.arpa", TYPE::PTR, "db-0.db@"),
        ("empty@", TYPE::A, "NameError"),
        ("example.org@", TYPE::A, "NameError"),
        ("ns.svc.cluster.local", TYPE::A, "NoError"),
        ("intranet.svc.cluster.local", TYPE::A, "NameError"),
        ("alias@", TYPE::A, "10.96.0.5 web@"),
        ("alias@", TYPE::CNAME, "web@"),
        ("loop@", TYPE::A, "ServerFailure"),
        ("10-42-0-9.ns.pod.cluster.local", TYPE::A, "10.42.0.9"),
        ("fd42--9.ns.pod.cluster.local", TYPE::AAAA, "fd42::9"),
        ("kube-dns.kube-system.svc.cluster.local", TYPE::A, "169.254.53.53"),
        ("dns-version.cluster.local", TYPE::TXT, "TXT"),
        ("mycluster.local", TYPE::A, "ServerFailure"),
    ] {
        assert_eq!(ask(&resolver, name, kind, Udp).await, wanted, "{name} {kind:?}");
    }
    informers.services.delete(&Key::new("ns", "web"));
    assert_eq!(ask(&resolver, "web@", TYPE::A, Udp).await, "NameError");
}

// proves: NW-08
#[tokio::test]
async fn the_pods_of_a_headless_service_have_records_of_both_families() {
    let (informers, resolver) = cluster();
    let slice = json!({"metadata": {"namespace": "ns", "name": "db-y", "labels": {"kubernetes.io/service-name": "db"}},
        "addressType": "IPv6", "ports": [{"name": "sql", "port": 5432}],
        "endpoints": [{"addresses": ["fd42::2"], "hostname": "db-0"}]});
    informers.slices.apply(from_value(slice).unwrap());
    let reverse = format!("2.{}2.4.d.f.ip6.arpa", "0.".repeat(27));
    for (name, kind, wanted) in [
        ("db@", TYPE::AAAA, "fd42::2"),
        ("db-0.db@", TYPE::A, "10.42.0.2"),
        ("db-0.db@", TYPE::AAAA, "fd42::2"),
        ("db@", TYPE::SRV, "10-42-0-3.db@:5432 db-0.db@:5432"),
        (&reverse, TYPE::PTR, "db-0.db@"),
    ] {
        assert_eq!(ask(&resolver, name, kind, Udp).await, wanted, "{name} {kind:?}");
    }
}

#[tokio::test]
async fn stub_domains_are_forwarded_to_a_server_that_responds() {
    let (informers, resolver) = cluster();
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let (listen, supervisor) = (SocketAddr::from(([127, a | 128, b, c], 15353)), Supervisor::new());
    start(cluster().0, options(listen, "corp"), &supervisor).await.unwrap();
    let stubs = json!({"corp": ["127.0.0.1:1", listen]}).to_string();
    informers.settings.apply(from_value(json!({"data": {"stubDomains": stubs}})).unwrap());
    for transport in [Tcp, Udp] {
        assert_eq!(ask(&resolver, "web.ns.svc.corp", TYPE::A, transport).await, "10.96.0.5");
        assert_eq!(ask(&resolver, "far@", TYPE::A, transport).await, "10.96.0.5 web.ns.svc.corp");
        assert_eq!(ask(&resolver, "nothing.corp", TYPE::A, transport).await, "NameError");
    }
}

#[tokio::test]
async fn a_long_response_is_truncated_over_udp_only() {
    let (informers, resolver) = cluster();
    set_endpoints(&informers, (0..200).map(|host| json!({"addresses": [format!("10.42.0.{host}")]})).collect());
    let message = resolver.respond(&query("db@", TYPE::A), Udp, CLIENT).await.unwrap();
    assert!((400..=512).contains(&message.len()) && Packet::parse(&message).unwrap().has_flags(PacketFlag::TRUNCATION));
    assert_eq!(ask(&resolver, "db@", TYPE::A, Tcp).await.split(' ').count(), 200);
}

/// The records are shuffled, so a high port shows that all of them were built.
#[tokio::test]
async fn a_query_builds_few_more_records_than_fit_into_its_response() {
    let (informers, resolver) = cluster();
    let port = |number: u16| ["TCP", "UDP", "SCTP"].map(|protocol| json!({"port": number, "protocol": protocol}));
    let ports: Vec<Value> = (1..=1000).flat_map(port).collect();
    let spec = json!({"clusterIPs": ["10.96.0.5"], "ports": ports});
    informers
        .services
        .apply(from_value(json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec})).unwrap());
    let slice = json!({"metadata": {"namespace": "ns", "name": "db-x", "labels": {"kubernetes.io/service-name": "db"}},
        "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["10.42.0.2"]}]});
    informers.slices.apply(from_value(slice).unwrap());
    for name in ["web@", "db@"] {
        let message = resolver.respond(&query(name, TYPE::SRV), Udp, CLIENT).await.unwrap();
        let response = Packet::parse(&message).unwrap();
        assert!(response.has_flags(PacketFlag::TRUNCATION) && !response.answers.is_empty(), "{name}");
        let is_low = |record: &ResourceRecord| matches!(&record.rdata, RData::SRV(data) if data.port < 50);
        assert!(response.answers.iter().all(is_low), "{name}");
        assert_eq!(ask(&resolver, name, TYPE::SRV, Tcp).await.split(' ').count(), 1000, "{name}");
    }
}

#[tokio::test]
async fn queries_of_unknown_types_are_resolved() {
    use simple_dns::RCODE::{NameError, NoError, ServerFailure};
    let (_, resolver) = cluster();
    // Forwarding fails, because there is no server.
    for (name, code) in [("web@", NoError), ("nothing@", NameError), ("example.com", ServerFailure)] {
        let message = query(name, TYPE::Unknown(65_280));
        let response = resolver.respond(&message, Udp, CLIENT).await.unwrap();
        assert_eq!(simple_dns::header_buffer::rcode(&response).unwrap(), code, "{name}");
        assert!(response[12..].starts_with(&message[12..]), "the response must repeat the question");
    }
}

#[tokio::test]
async fn damaged_queries_get_a_valid_response_or_none() {
    let (_, resolver) = cluster();
    let valid = query("_http._tcp.web@", TYPE::SRV);
    for position in 0..valid.len() {
        for damage in [&[][..], &[0], &[1], &[0xff], b".", &[0xc0, 12], &[0xc0, 0]] {
            let rest = valid.get(position + damage.len()..).filter(|_| !damage.is_empty()).unwrap_or_default();
            if let Some(response) = resolver.respond(&[&valid[..position], damage, rest].concat(), Udp, CLIENT).await {
                assert!(Packet::parse(&response).is_ok());
                assert_eq!(resolver.respond(&response, Udp, CLIENT).await, None);
            }
        }
    }
}

#[tokio::test]
async fn other_tasks_run_between_queries_over_tcp() {
    use std::io::Write;
    const CONNECTIONS: usize = 16;
    let (informers, resolver) = cluster();
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let (listen, supervisor) = (SocketAddr::from(([127, a | 128, b, c], 15354)), Supervisor::new());
    let message = query("web@", TYPE::A);
    let response_bytes = 2 + resolver.respond(&message, Tcp, CLIENT).await.unwrap().len();
    let queries = [&(message.len() as u16).to_be_bytes()[..], &message[..]].concat().repeat(CONNECTIONS);
    start(informers, options(listen, "cluster.local"), &supervisor).await.unwrap();
    let clients = [(); CONNECTIONS].map(|()| {
        let mut client = std::net::TcpStream::connect(listen).unwrap();
        client.write_all(&queries).unwrap();
        client.set_nonblocking(true).unwrap();
        client
    });
    let mut received_bytes: usize = 0;
    while received_bytes == 0 {
        tokio::task::yield_now().await;
        received_bytes = clients.iter().map(|client| client.peek(&mut [0; 4096]).unwrap_or(0)).sum();
    }
    assert!(received_bytes < CONNECTIONS * response_bytes, "{received_bytes}");
}

#[test]
fn endpoints_that_share_an_address_cause_few_reverse_records() {
    let (informers, resolver) = cluster();
    let endpoint = |host: u32| json!({"addresses": ["10.42.0.2"], "hostname": format!("h{host}")});
    for (endpoints, wanted) in [(1000, 33), (2, 2), (0, 0)] {
        informers.slices.delete(&Key::new("ns", "db-x"));
        set_endpoints(&informers, (0..endpoints).map(endpoint).collect());
        let found = match resolver.zone.lookup("2.0.42.10.in-addr.arpa", false, 33) {
            crate::zone::Lookup::Found(records) => records.len(),
            _ => 0,
        };
        assert_eq!(found, wanted);
    }
}

/// The server of a stub domain sees the order in which the queries are processed.
#[tokio::test]
async fn a_query_over_udp_overtakes_the_flood_of_another_client() {
    const FLOOD: usize = 100;
    let (informers, _) = cluster();
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let (listen, supervisor) = (SocketAddr::from(([127, a | 128, b, c], 15355)), Supervisor::new());
    let stub = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    start(informers.clone(), options(listen, "cluster.local"), &supervisor).await.unwrap();
    let stubs = json!({"corp": [stub.local_addr().unwrap()]}).to_string();
    informers.settings.apply(from_value(json!({"data": {"stubDomains": stubs}})).unwrap());
    let [flooder, other] = ["127.0.0.2:0", "127.0.0.3:0"].map(|address| std::net::UdpSocket::bind(address).unwrap());
    for _ in 0..FLOOD {
        flooder.send_to(&query("flood.corp", TYPE::A), listen).unwrap();
    }
    let wanted = query("other.corp", TYPE::A);
    other.send_to(&wanted, listen).unwrap();
    let (mut buffer, mut first) = ([0_u8; 512], Vec::new());
    for _ in 0..FLOOD / 2 {
        let (length, _) = stub.recv_from(&mut buffer).await.unwrap();
        first.push(buffer[..length].to_vec());
    }
    assert!(first.contains(&wanted));
}

/// Each slice has one ready endpoint, so the records show how many slices were examined.
#[tokio::test]
async fn a_query_examines_a_limited_number_of_ports_and_unready_endpoints() {
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    let unready = json!({"addresses": [], "conditions": {"ready": false}});
    for (endpoints, ports) in [(999, 0), (0, 999)] {
        let (informers, resolver) = cluster();
        let template = json!({"metadata": {"namespace": "ns", "labels": {"kubernetes.io/service-name": "empty"}},
            "addressType": "IPv4", "ports": vec![json!({"port": 1}); ports], "endpoints": vec![&unready; endpoints]});
        let template: EndpointSlice = from_value(template).unwrap();
        for host in 0..70_u8 {
            let (mut slice, ready) = (template.clone(), json!({"addresses": [format!("10.42.1.{host}")]}));
            slice.metadata.name = Some(host.to_string());
            slice.endpoints.get_or_insert_default().push(from_value(ready).unwrap());
            informers.slices.apply(slice);
        }
        assert_eq!(ask(&resolver, "empty@", TYPE::A, Tcp).await.split(' ').count(), 65);
    }
}

#[tokio::test]
async fn other_tasks_run_between_long_responses_for_an_external_name() {
    const CLIENTS: usize = 16;
    let informers = cluster().0;
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let (listen, supervisor) = (SocketAddr::from(([127, a | 128, b, c], 15359)), Supervisor::new());
    start(informers.clone(), options(listen, "cluster.local"), &supervisor).await.unwrap();
    let upstream = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let stubs = json!({"corp": [upstream.local_addr().unwrap()]}).to_string();
    informers.settings.apply(from_value(json!({"data": {"stubDomains": stubs}})).unwrap());
    let clients = [(); CLIENTS].map(|()| {
        let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        client.send_to(&query("far@", TYPE::A), listen).unwrap();
        client.set_nonblocking(true).unwrap();
        client
    });
    let (mut responses, mut buffer) = (Vec::new(), [0_u8; 512]);
    for _ in 0..CLIENTS {
        let sender = upstream.recv_from(&mut buffer).await.unwrap().1;
        let mut response = Packet::new_reply(u16::from_be_bytes([buffer[0], buffer[1]]));
        let address = RData::A(Ipv4Addr::LOCALHOST.into());
        response.answers = vec![ResourceRecord::new(Name::new_unchecked("web.ns.svc.corp"), CLASS::IN, 5, address); 50];
        responses.push((response.build_bytes_vec().unwrap(), sender));
    }
    // All responses arrive before the server runs again.
    let upstream = upstream.into_std().unwrap();
    for (response, sender) in responses {
        upstream.send_to(&response, sender).unwrap();
    }
    let mut served = 0;
    while served == 0 {
        tokio::task::yield_now().await;
        served = clients.iter().filter(|client| client.peek_from(&mut [0; 512]).is_ok()).count();
    }
    assert!(served < CLIENTS, "{served}");
}

#[test]
fn a_query_does_not_keep_its_decoded_records() {
    use simple_dns::rdata::{OPT, OPTCode};
    let (long, plain) = (["a"; 127].join("."), query("example.org", TYPE::A));
    let record = ResourceRecord::new(Name::new_unchecked(&long), CLASS::IN, 5, RData::A(Ipv4Addr::LOCALHOST.into()));
    let mut sent = Packet::parse(&plain).unwrap();
    for section in [&mut sent.answers, &mut sent.name_servers, &mut sent.additional_records] {
        section.resize(15, record.clone());
    }
    let opt_codes = vec![OPTCode { code: 10, data: vec![0_u8; 8].into() }];
    *sent.opt_mut() = Some(OPT { opt_codes, udp_packet_size: 1400, version: 0, flags: 0 });
    let message = sent.build_bytes_vec_compressed().unwrap();
    let kept = crate::resolver::parse_query(&message).unwrap();
    assert_eq!([&kept.answers, &kept.name_servers, &kept.additional_records].map(Vec::capacity), [0; 3]);
    assert_eq!(kept.opt().map(|edns| (edns.udp_packet_size, edns.opt_codes.capacity())), Some((1400, 0)));
}

#[test]
fn a_response_for_an_external_name_is_limited_in_records_and_labels() {
    let long = ["a"; 127].join(".");
    for (owner, records, is_accepted) in
        [("web.example.org", 250, true), ("a", 300, false), (long.as_str(), 200, false)]
    {
        let (mut response, address) = (Packet::new_reply(7), RData::A(Ipv4Addr::LOCALHOST.into()));
        response.answers = vec![ResourceRecord::new(Name::new_unchecked(owner), CLASS::IN, 5, address); records];
        let message = response.build_bytes_vec_compressed().unwrap();
        assert_eq!(crate::resolver::parse_foreign(&message).is_some(), is_accepted, "{records}");
    }
}

#[tokio::test]
async fn endpoints_do_not_hide_the_reverse_record_of_a_cluster_address() {
    let (informers, resolver) = cluster();
    for number in 0..16 {
        let name = format!("s{number}");
        let slice = json!({"metadata": {"namespace": "a", "name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.96.0.5"], "hostname": "h"}]});
        informers.slices.apply(from_value(slice).unwrap());
    }
    assert_eq!(ask(&resolver, "5.0.96.10.in-addr.arpa", TYPE::PTR, Udp).await, "web@");
}
