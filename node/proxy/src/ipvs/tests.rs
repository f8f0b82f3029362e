use super::listing::Listing;
use super::servers::{Script, Servers};
use crate::route::{Backend, Family, Frontend, Protocol, Route};
use crate::table::RouteChange;

const HEADER: &str = "IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
  -> RemoteAddress:Port           Forward Weight ActiveConn InActConn
";

// proves: NW-03, NW-09
#[test]
fn a_changed_endpoint_changes_only_its_real_server() {
    let mut servers = Servers::default();
    let mut set = |hosts: &[u8]| text(servers.apply(&[change(Protocol::Tcp, Some(route(hosts)))]));
    assert_eq!(set(&[]), "");
    assert_eq!(set(&[1, 2]), "-A tcp -s rr -b flag-3; -a tcp -r 1 -m -w 1; -a tcp -r 2 -m -w 1");
    assert_eq!(set(&[2, 1]), "");
    assert_eq!(set(&[2, 3]), "-a tcp -r 3 -m -w 1; -e tcp -r 1 -m -w 0");
    assert_eq!(set(&[1, 2, 3]), "-e tcp -r 1 -m -w 1");
    assert_eq!(text(servers.apply(&[change(Protocol::Tcp, None)])), "-D tcp");
}

#[test]
fn real_servers_for_udp_are_deleted_at_once() {
    let mut servers = Servers::default();
    let mut set = |hosts: &[u8]| text(servers.apply(&[change(Protocol::Udp, Some(route(hosts)))]));
    set(&[1]);
    assert_eq!(set(&[2]), "-a udp -r 2 -m -w 1; -d udp -r 1");
    assert_eq!(set(&[]), "-D udp");
}

#[test]
fn affinity_and_external_traffic_policy_change_the_virtual_server() {
    let mut servers = Servers::default();
    let mut set = |route| text(servers.apply(&[change(Protocol::Sctp, Some(route))]));
    set(route(&[1, 2]));
    assert_eq!(set(Route { affinity_seconds: Some(60), ..route(&[1, 2]) }), "-E sctp -s rr -b flag-3 -p 60");
    let local = Route { external: Some(route(&[1]).backends), ..route(&[1, 2]) };
    assert_eq!(set(local), "-E sctp -s rr -b flag-3; -e sctp -r 2 -m -w 0");
}

#[test]
fn a_removed_backend_stays_until_it_has_no_connections() {
    let mut servers = Servers::default();
    for hosts in [&[1, 2, 3, 4][..], &[4]] {
        servers.apply(&[change(Protocol::Tcp, Some(route(hosts)))]);
    }
    let busy = listing(
        "TCP  10.96.0.5:80 rr (flag-3)
          -> 10.0.0.1:8080  Masq 0 1 0
          -> 10.0.0.2:8080  Masq 0 0 1
          -> 10.0.0.3:8080  Masq 0 0 0
          -> 10.0.0.4:8080  Masq 1 0 0",
    );
    assert!(servers.are_in(&busy) && servers.are_draining());
    assert_eq!(text(servers.remove_drained(&busy)), "-d tcp -r 3");
    assert_eq!(text(servers.remove_drained(&Listing::default())), "-d tcp -r 1; -d tcp -r 2");
    assert!(!servers.are_draining());
    servers.apply(&[change(Protocol::Tcp, Some(route(&[])))]);
    assert_eq!(text(servers.remove_drained(&Listing::default())), "-D tcp");
}

#[test]
fn a_start_changes_only_what_differs_and_leaves_other_programs_alone() {
    let found = "TCP  10.96.0.5:80 rr (flag-3) persistent 60
          -> 10.0.0.1:8080  Masq  1 0 0
          -> 10.0.0.2:8080  Route 1 0 0
        FWM  7 rr (flag-3)
          -> 10.0.0.3:8080  Masq  1 0 0
        TCP  10.96.0.6:80 rr (flag-3)
        TCP  192.0.2.1:80 rr
          -> 10.0.0.4:8080  Masq  1 0 0
        TCP  [fd96::5]:80 rr (flag-3)
          -> [fd42::2]:8080 Masq  1 0 0
        UDP  10.96.0.5:80 wlc
          -> 10.0.0.1:8080  Masq  5 0 0";
    let sticky = Route { affinity_seconds: Some(60), ..route(&[1, 2]) };
    let all = [change(Protocol::Tcp, Some(sticky)), change(Protocol::Udp, Some(route(&[1])))];
    assert_eq!(
        text(listing(found).servers.take_over(&all)),
        "-D --tcp-service 10.96.0.6:80; -e tcp -r 2 -m -w 1; -E udp -s rr -b flag-3; -e udp -r 1 -m -w 1"
    );
    assert_eq!(text(listing(found).servers.take_over(&[])), "-D tcp; -D --tcp-service 10.96.0.6:80");
    assert_eq!(text(Listing::parse(found, Family::V6).servers.take_over(&[])), "-D --tcp-service [fd96::5]:80");
}

#[test]
fn changes_of_other_programs_are_noticed() {
    let mut servers = Servers::default();
    servers.apply(&[change(Protocol::Tcp, Some(route(&[1])))]);
    let intact = "TCP 10.96.0.5:80 rr (flag-3)\n -> 10.0.0.1:8080 Masq 1 7 7\nTCP 192.0.2.1:80 wlc\n";
    assert!(servers.are_in(&listing(intact)));
    let edits = [(intact, ""), ("rr", "lc"), ("3)", "3) persistent 5"), ("Masq 1", "Masq 0"), ("wlc", "rr (flag-3)")];
    for (from, to) in edits {
        assert!(!servers.are_in(&listing(&intact.replace(from, to))), "{to}");
    }
}

fn route(hosts: &[u8]) -> Route {
    let backend = |host: &u8| Backend { address: ([10, 0, 0, *host], 8080).into(), may_be_local: false };
    Route { backends: hosts.iter().map(backend).collect(), ..Route::default() }
}

fn change(protocol: Protocol, route: Option<Route>) -> RouteChange {
    let frontend = Frontend { address: "10.96.0.5:80".parse().unwrap(), protocol };
    RouteChange { frontend, old: None, new: route.map(Into::into) }
}

fn listing(text: &str) -> Listing {
    Listing::parse(&format!("{HEADER}{text}"), Family::V4)
}

/// The commands in one line, with the protocol for the usual frontend and the number of the host for a backend.
fn text(script: Script) -> String {
    let mut text = (script.removals + &script.updates).replace("10.0.0.", "").replace(":8080", "");
    for protocol in ["tcp", "udp", "sctp"] {
        text = text.replace(&format!("--{protocol}-service 10.96.0.5:80"), protocol);
    }
    text.trim_end().replace('\n', "; ")
}
