//! Translates routes into nftables objects, and computes the commands that change old objects into new ones. Pure.

use super::base::{ALL_CLIENTS, EXTERNAL_CLIENTS, Maps};
use super::clients::{self, Numbers};
use super::set;
use crate::route::{Backend, Frontend, Route};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[derive(Default)]
pub(super) struct Items {
    has_ipvs: bool,
    /// The elements of each map or set. A value is ` : VALUE` in a map, and empty in a set.
    elements: BTreeMap<&'static str, BTreeMap<String, String>>,
    /// Rules by the name of their chain.
    chains: BTreeMap<String, Vec<String>>,
    /// The declaration of each set of source ranges.
    sets: BTreeMap<String, String>,
}

/// The parts of a route's rules that depend on earlier changes.
pub(super) struct Assigned {
    /// The rule for the source ranges.
    pub(super) filter: Option<String>,
    pub(super) numbers: Numbers,
}

impl Items {
    pub(super) fn new(has_ipvs: bool) -> Self {
        Self { has_ipvs, ..Self::default() }
    }

    pub(super) fn add_route(&mut self, frontend: Frontend, route: &Route, assigned: &Assigned) {
        let masquerading = if route.masquerades_pods() { "masquerade-all" } else { "masquerade-except-pods" };
        self.add_element(masquerading, key(frontend), String::new());
        let has_ipvs = self.has_ipvs && !route.bypasses_ipvs;
        // Without a virtual server, clients in the cluster must still reach a backend with the address of the frontend.
        let is_own_backend = || route.backends.iter().any(|backend| backend.address == frontend.address);
        if has_ipvs && !(route.external.as_ref().is_some_and(Vec::is_empty) && is_own_backend()) {
            self.add_element("virtual-servers", key(frontend), String::new());
        }
        let in_ipvs = has_ipvs && route.external.is_none();
        self.add_backends(&ALL_CLIENTS, frontend, route, assigned, &route.backends, in_ipvs);
        if let Some(backends) = &route.external {
            self.add_backends(&EXTERNAL_CLIENTS, frontend, route, assigned, backends, has_ipvs);
        }
    }

    pub(super) fn add_set(&mut self, name: String, declaration: String) {
        self.sets.insert(name, declaration);
    }

    /// Masquerades the connections of a pod to itself, which it would otherwise drop.
    pub(super) fn add_hairpin(&mut self, ip: IpAddr) {
        self.add_element("hairpins", format!("{ip} . {ip}"), String::new());
    }

    /// Returns the commands that change these objects into `new`.
    /// Objects are added before anything refers to them, and deleted when nothing does.
    pub(super) fn commands_to_become(&self, new: &Self, table: &str) -> String {
        let mut script = String::new();
        for (name, declaration) in differing(&new.sets, Some(&self.sets)) {
            script += &format!("add set {table} {name} {declaration}\n");
        }
        for (name, rules) in differing(&new.chains, Some(&self.chains)) {
            script += &format!("add chain {table} {name}\nflush chain {table} {name}\n");
            script.extend(rules.iter().map(|rule| format!("add rule {table} {name} {rule}\n")));
        }
        for (name, elements) in &self.elements {
            let keys = differing(elements, new.elements.get(name)).map(|(key, _)| key);
            script.extend(set(keys).map(|keys| format!("delete element {table} {name} {keys}\n")));
        }
        for (name, elements) in &new.elements {
            let added = differing(elements, self.elements.get(name)).map(|(key, value)| format!("{key}{value}"));
            script.extend(set(added).map(|added| format!("add element {table} {name} {added}\n")));
        }
        for name in self.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            script += &format!("flush chain {table} {name}\ndelete chain {table} {name}\n");
        }
        for name in self.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
            script += &format!("delete set {table} {name}\n");
        }
        script
    }

    /// With `in_ipvs` the virtual server has these backends, and the rules only stop packets.
    fn add_backends(
        &mut self,
        maps: &Maps,
        frontend: Frontend,
        route: &Route,
        assigned: &Assigned,
        backends: &[Backend],
        in_ipvs: bool,
    ) {
        let key = key(frontend);
        let translated = if in_ipvs { &[] } else { backends };
        for (position, Backend { address, .. }) in translated.iter().enumerate() {
            let value = format!(" : {} . {}", address.ip(), address.port());
            self.add_element(maps.backends, format!("{key} . {position}"), value);
        }
        let mut verdict = match backends.len() {
            0 if route.has_endpoints => "drop".to_owned(),
            0 => "goto no-endpoints".to_owned(),
            _ if in_ipvs => "accept".to_owned(),
            count => format!("goto {}-{}", maps.backends, count.next_power_of_two()),
        };
        let mut rules = Vec::from_iter(assigned.filter.clone());
        rules.extend(clients::rules(frontend, route, translated, &assigned.numbers));
        if !rules.is_empty() {
            let chain = format!("{}/{}/{}", maps.frontends, frontend.protocol, name(frontend.address));
            rules.push(std::mem::replace(&mut verdict, format!("goto {chain}")));
            self.chains.insert(chain, rules);
        }
        self.add_element(maps.frontends, key, format!(" : {verdict}"));
    }

    fn add_element(&mut self, map: &'static str, key: String, value: String) {
        self.elements.entry(map).or_default().insert(key, value);
    }
}

/// The map key of a frontend. The protocol is a number, because `nft` reads `/etc/protocols` for each name.
fn key(Frontend { address, protocol }: Frontend) -> String {
    format!("{} . {} . {}", address.ip(), protocol as u8, address.port())
}

/// An address as a part of a name.
fn name(address: SocketAddr) -> String {
    format!("{}/{}", address.ip(), address.port()).replace(':', "_")
}

/// The entries of `one` that `other` does not have, or has with another value.
fn differing<'a, V: PartialEq>(
    one: &'a BTreeMap<String, V>,
    other: Option<&'a BTreeMap<String, V>>,
) -> impl Iterator<Item = (&'a String, &'a V)> {
    one.iter().filter(move |(key, value)| other.and_then(|other| other.get(*key)) != Some(value))
}
