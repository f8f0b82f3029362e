//! Reads the output of `ipvsadm --list --numeric`. Pure.

use super::servers::{Servers, State, VirtualServer};
use crate::route::{Family, Frontend, Protocol};
use std::collections::HashSet;
use std::net::SocketAddr;

#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) servers: Servers,
    /// The real servers that have connections, including those that are being opened or closed.
    pub(super) used: HashSet<(Frontend, SocketAddr)>,
}

impl Listing {
    /// Leaves out the other family, and virtual servers for packet marks.
    pub(super) fn parse(text: &str, family: Family) -> Self {
        let mut listing = Self::default();
        let mut current = None;
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["->", address, method, weight, active, inactive] => {
                    let (Some(frontend), Ok(address)) = (current, address.parse()) else { continue };
                    let state = match (method, weight) {
                        ("Masq", "1") => State::Active,
                        ("Masq", "0") => State::Draining,
                        _ => State::Foreign,
                    };
                    listing.servers.0.entry(frontend).or_default().real_servers.insert(address, state);
                    if [active, inactive] != ["0"; 2] {
                        listing.used.insert((frontend, address));
                    }
                }
                [protocol, address, ref settings @ ..] => {
                    current = frontend(protocol, address).filter(|found| Family::of(found.address.ip()) == family);
                    listing.servers.0.extend(current.map(|frontend| (frontend, virtual_server(settings))));
                }
                _ => {}
            }
        }
        listing
    }
}

fn frontend(protocol: &str, address: &str) -> Option<Frontend> {
    Some(Frontend { address: address.parse().ok()?, protocol: Protocol::parse(Some(protocol))? })
}

fn virtual_server(settings: &[&str]) -> VirtualServer {
    let (is_ours, affinity_seconds) = match settings {
        ["rr", "(flag-3)"] => (true, None),
        ["rr", "(flag-3)", "persistent", seconds] => (true, seconds.parse().ok()),
        _ => (false, None),
    };
    VirtualServer { is_ours, affinity_seconds, ..VirtualServer::default() }
}
