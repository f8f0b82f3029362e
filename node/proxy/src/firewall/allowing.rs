//! Translates the rules of policies, which allow connections, into rules and sets of nftables. Pure.
//!
//! The time to load a table into the kernel grows with the square of the number of sets, and is far longer for anonymous sets. So
//! the sets have names, rules share equal sets, and each namespace has a limit.

use crate::nftables::set;
use crate::route::{Family, Protocol};
use api_client::isolation::{Policy, Rule};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Limit for the cost of one namespace. A rule costs 1. Further rules are left out, but their pods stay isolated.
const COST_MAX: usize = 10_000;
/// Cost of a set without its elements.
const SET_COST: usize = 10;
/// Number of elements that cost as much as a rule.
const ELEMENTS_PER_COST: usize = 20;

#[derive(Default)]
pub(super) struct Builder {
    pub(super) declarations: String,
    pub(super) from_pod: String,
    pub(super) to_pod: String,
    /// The number in the name of each declared set, by its elements.
    numbers: HashMap<String, usize>,
    /// Cost of the current namespace.
    cost: usize,
    /// Addresses that policies of several namespaces select. They stay isolated, without allow rules, until the agent has reported
    /// their sandbox.
    contested: HashSet<IpAddr>,
}

impl Builder {
    pub(super) fn new(policies: &[Arc<Policy>]) -> Self {
        let mut first: HashMap<IpAddr, &str> = HashMap::new();
        let mut contested = HashSet::new();
        for policy in policies {
            let namespace = policy.namespace.as_str();
            for address in policy.pods.values().flatten() {
                if *first.entry(*address).or_insert(namespace) != namespace {
                    contested.insert(*address);
                }
            }
        }
        Self { contested, ..Self::default() }
    }

    /// Adds all policies of one namespace. Returns false if rules are left out because of [`COST_MAX`].
    pub(super) fn add_namespace(&mut self, policies: &[&Policy]) -> bool {
        self.cost = 0;
        for policy in policies {
            let from_pod = self.rules(policy, policy.egress.as_deref().unwrap_or_default(), "saddr", "daddr");
            let to_pod = self.rules(policy, policy.ingress.as_deref().unwrap_or_default(), "daddr", "saddr");
            self.from_pod += &from_pod;
            self.to_pod += &to_pod;
        }
        self.cost <= COST_MAX
    }

    /// `pod` and `peer` are the fields of a packet that have the addresses of the selected pod and of the other side.
    fn rules(&mut self, policy: &Policy, rules: &[Rule], pod: &str, peer: &str) -> String {
        let mut text = String::new();
        if rules.is_empty() || self.cost > COST_MAX {
            return text;
        }
        let own: Vec<IpAddr> =
            policy.pods.values().flatten().copied().filter(|one| !self.contested.contains(one)).collect();
        for ip in Family::ALL {
            if self.cost > COST_MAX {
                break;
            }
            let Some(pods) = self.addresses(ip, own.iter().map(|&one| (one, one))) else {
                continue;
            };
            for rule in rules {
                if self.cost > COST_MAX {
                    break;
                }
                self.cost += 1;
                let conditions = self.conditions(rule, ip, peer);
                text.extend(conditions.map(|conditions| format!("{ip} {pod} {pods}{conditions} return\n")));
            }
        }
        text
    }

    /// Returns `None` if the rule matches no packet of the family.
    fn conditions(&mut self, rule: &Rule, ip: Family, peer: &str) -> Option<String> {
        let mut text = String::new();
        if let Some(peers) = &rule.peers {
            text += &format!(" {ip} {peer} {}", self.addresses(ip, peers.iter().copied())?);
        }
        if let Some(destinations) = &rule.destinations {
            text += &format!(" {ip} daddr {}", self.addresses(ip, destinations.iter().map(|&one| (one, one)))?);
        }
        if let Some(ports) = &rule.ports {
            let protocol = Protocol::parse(Some(&ports.protocol))?;
            if ports.named.is_empty() {
                text += &format!(" {protocol} dport {}", self.operand("inet_service", ports.ranges.iter().copied())?);
            } else {
                text += &self.named_ports(ip, protocol, &ports.named)?;
            }
        }
        Some(text)
    }

    fn addresses(&mut self, ip: Family, ranges: impl Iterator<Item = (IpAddr, IpAddr)>) -> Option<String> {
        self.operand(address_type(ip), ranges.filter(|(first, _)| Family::of(*first) == ip))
    }

    /// The condition for the address and port of the destination; `None` if no port is of the family. A single port needs no set.
    fn named_ports(&mut self, ip: Family, protocol: Protocol, ports: &[SocketAddr]) -> Option<String> {
        let own: BTreeSet<&SocketAddr> = ports.iter().filter(|one| Family::of(one.ip()) == ip).collect();
        if own.len() <= 1 {
            return own.first().map(|one| format!(" {ip} daddr {} {protocol} dport {}", one.ip(), one.port()));
        }
        let elements: Vec<String> = own.iter().map(|one| format!("{} . {}", one.ip(), one.port())).collect();
        let reference = self.shared_set(&format!("type {} . inet_service", address_type(ip)), &elements)?;
        Some(format!(" {ip} daddr . {protocol} dport {reference}"))
    }

    /// A single range or a reference to a set; `None` if there is no range. `kind` is the type of the set.
    fn operand<T: Copy + Display + Ord>(&mut self, kind: &str, ranges: impl Iterator<Item = (T, T)>) -> Option<String> {
        let mut elements = elements(ranges);
        if elements.len() <= 1 {
            return elements.pop();
        }
        self.shared_set(&format!("type {kind}; flags interval"), &elements)
    }

    /// A reference to the set with these elements, which is declared at its first use; `None` if there is no element.
    fn shared_set(&mut self, properties: &str, elements: &[String]) -> Option<String> {
        let next = self.numbers.len();
        let literal = set(elements.iter())?;
        let number = *self.numbers.entry(literal.clone()).or_insert(next);
        if number == next {
            self.cost += SET_COST + elements.len() / ELEMENTS_PER_COST;
            self.declarations += &format!("set s{number} {{ {properties}; elements = {literal}; }}\n");
        }
        Some(format!("@s{number}"))
    }
}

fn address_type(ip: Family) -> &'static str {
    if ip == Family::V4 { "ipv4_addr" } else { "ipv6_addr" }
}

/// Formats ranges. Those that overlap are merged, since `nft` rejects them.
fn elements<T: Copy + Display + Ord>(all: impl Iterator<Item = (T, T)>) -> Vec<String> {
    let mut ranges: Vec<_> = all.filter(|(first, last)| first <= last).collect();
    ranges.sort_unstable();
    ranges.dedup_by(|(first, last), (_, end)| {
        let overlaps = first <= end;
        if overlaps {
            *end = (*end).max(*last);
        }
        overlaps
    });
    ranges
        .iter()
        .map(|(first, last)| if first == last { first.to_string() } else { format!("{first} - {last}") })
        .collect()
}
