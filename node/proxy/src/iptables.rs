//! The mode `iptables`: a list of all frontends, and a chain for each of them.
//!
//! A changed endpoint replaces the chains of its Service. The table `nat` cannot drop packets, so those that it has not
//! translated are stopped in the table `filter`.

use crate::command::{Error, run};
use crate::route::{Backend, Family, Frontend, MASQUERADE_MARK, Protocol, Route};
use crate::table::RouteChange;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, RandomState};

/// Prefix of all chains of the proxy.
const PREFIX: &str = "RAFTS-SVC-";
const SERVICES: &str = "RAFTS-SVC-ALL";
const MASQUERADE: &str = "RAFTS-SVC-MASQUERADE";
/// A chain whose only rule identifies the last update. The rule differs if a firewall has loaded an older copy of the rules.
const VERSION: &str = "RAFTS-SVC-VERSION";
/// Cost of a chain, compared with a backend or source range.
const CHAIN_COST: usize = 25;

/// The rules of one family.
pub(crate) struct Iptables {
    family: Family,
    pod_cidr: Option<IpNet>,
    /// The number of updates so far.
    updates: u64,
    /// Random, because a user could otherwise search two frontends whose chains have the same name, which makes all updates fail.
    /// The first update replaces all chains, so the names need not be stable.
    hasher: RandomState,
    /// All frontends, with the target for their packets that are not translated, if there can be such packets.
    frontends: BTreeMap<Frontend, Option<&'static str>>,
}

/// Input of `iptables-restore --noflush` for one table. Declaring a chain creates or empties it.
#[derive(Default)]
struct Script {
    /// True for the chains that stay.
    chains: BTreeMap<String, bool>,
    commands: Vec<String>,
}

impl Iptables {
    pub(crate) fn new(family: Family, pod_cidr: Option<IpNet>) -> Self {
        Self { family, pod_cidr, updates: 0, hasher: RandomState::new(), frontends: BTreeMap::new() }
    }

    /// Applies the changes. After an error this value is out of date and must be replaced.
    pub(crate) async fn apply(&mut self, changes: &[RouteChange]) -> Result<(), Error> {
        let is_installed = self.updates > 0;
        let mut is_list_changed = !is_installed;
        let [mut nat, mut filter] = if is_installed { Default::default() } else { base(self.family).await? };
        if is_installed {
            // This fails if the rules are an outdated copy.
            nat.commands.push(format!("-D {}", self.version_rule()));
        }
        self.updates += 1;
        nat.commands.push(format!("-A {}", self.version_rule()));
        for RouteChange { frontend, old, new } in changes {
            for part in old.as_deref().map(chain_suffixes).unwrap_or_default() {
                nat.chains.insert(self.chain(*frontend, part), false);
            }
            if let Some(route) = new {
                self.add_route(&mut nat, *frontend, route);
                let target = stopping_target(*frontend, route);
                is_list_changed |= self.frontends.insert(*frontend, target) != Some(target);
            } else {
                is_list_changed |= self.frontends.remove(frontend).is_some();
            }
        }
        if is_list_changed {
            let rule = |Frontend { address, protocol }: &Frontend, target: &str| {
                format!("-d {} -p {protocol} --dport {} -j {target}", address.ip(), address.port())
            };
            nat.set(SERVICES, self.frontends.keys().map(|frontend| rule(frontend, &self.chain(*frontend, ""))));
            filter
                .set(SERVICES, self.frontends.iter().filter_map(|(frontend, target)| Some(rule(frontend, (*target)?))));
        }
        restore(self.family, &nat, &filter).await
    }

    pub(crate) async fn is_intact(&self) -> bool {
        let [mut nat, filter] = jumps();
        nat.push(self.version_rule());
        for (table, rules) in [("nat", nat), ("filter", filter)] {
            for rule in rules {
                if run(&format!("{}tables --wait -t {table} -C {rule}", self.family), "").await.is_err() {
                    return false;
                }
            }
        }
        true
    }

    fn version_rule(&self) -> String {
        format!("{VERSION} -m mark --mark {}", self.hasher.hash_one(self.updates) >> 32)
    }

    /// The chain of a frontend checks the source if that is restricted. Chain `A` is for allowed clients, `E` for external ones.
    fn add_route(&self, nat: &mut Script, frontend: Frontend, route: &Route) {
        let mut allowed = self.chain(frontend, "");
        if let Some(sources) = &route.sources {
            let first = std::mem::replace(&mut allowed, self.chain(frontend, "A"));
            nat.set(&first, sources.iter().map(|source| format!("-s {source} -g {allowed}")));
        }
        let not_pod = self.pod_cidr.map(|pods| format!("! -s {pods}"));
        let mut rules = Vec::new();
        if let Some(backends) = &route.external {
            let (external, not_pod) = (self.chain(frontend, "E"), not_pod.as_deref().unwrap_or_default());
            rules.push(format!("{not_pod} -m addrtype ! --src-type LOCAL -g {external}"));
            nat.set(&external, translations(frontend, route, backends));
        }
        let mark = |clients: &str| format!("{clients} -j MARK --or-mark {MASQUERADE_MARK}");
        if route.masquerades_pods() {
            rules.push(mark(""));
        } else {
            rules.push(mark(not_pod.as_deref().unwrap_or("-m addrtype --src-type LOCAL")));
            // A backend can be sent to itself, and would drop packets from its own address.
            let local = route.backends.iter().filter(|backend| backend.may_be_local);
            rules.extend(local.map(|backend| mark(&format!("-s {}", backend.address.ip()))));
        }
        nat.set(&allowed, rules.into_iter().chain(translations(frontend, route, &route.backends)));
    }

    fn chain(&self, frontend: Frontend, part: &str) -> String {
        name(&self.hasher, frontend) + part
    }
}

/// The cost of a route, counted against [`crate::cost::NAMESPACE_MAX`]. [`crate::affinity`] limits the rules for affinity.
pub(crate) fn cost(route: &Route) -> usize {
    let hairpins = route.backends.iter().filter(|backend| backend.may_be_local && !route.masquerades_pods()).count();
    let sources = route.sources.as_ref().map_or(0, Vec::len);
    chain_suffixes(route).len() * CHAIN_COST + route.all_backends().count() + hairpins + sources
}

pub(crate) async fn is_available() -> bool {
    run("iptables --wait -t nat -S OUTPUT", "").await.is_ok()
}

pub(crate) async fn remove(family: Family) -> Result<(), Error> {
    let [nat, filter] = removal(family).await?;
    restore(family, &nat, &filter).await
}

/// Scripts for `nat` and `filter` that remove all chains of the proxy, and the jumps to them.
async fn removal(family: Family) -> Result<[Script; 2], Error> {
    let mut scripts: [Script; 2] = Default::default();
    for (table, script) in ["nat", "filter"].iter().zip(&mut scripts) {
        let listed = run(&format!("{family}tables --wait -t {table} -S"), "").await?;
        for (command, rest) in listed.lines().filter_map(|line| line.split_once(' ')) {
            if command == "-N" && rest.starts_with(PREFIX) {
                script.chains.insert(rest.to_owned(), false);
            } else if command == "-A" && !rest.starts_with(PREFIX) && rest.contains(&format!(" -j {PREFIX}")) {
                script.commands.push(format!("-D {rest}"));
            }
        }
    }
    Ok(scripts)
}

/// Scripts that replace the rules of an earlier run by those that are the same for any set of Services.
async fn base(family: Family) -> Result<[Script; 2], Error> {
    let [mut nat, mut filter] = removal(family).await?;
    let rules = [
        format!("-m mark ! --mark {MASQUERADE_MARK}/{MASQUERADE_MARK} -j RETURN"),
        format!("-j MARK --xor-mark {MASQUERADE_MARK}"),
        "-j MASQUERADE --random-fully".to_owned(),
    ];
    nat.set(MASQUERADE, rules);
    nat.chains.insert(VERSION.to_owned(), true);
    for (script, rules) in [&mut nat, &mut filter].into_iter().zip(jumps()) {
        script.commands.extend(rules.iter().map(|rule| format!("-I {rule}")));
    }
    Ok([nat, filter])
}

/// The rules in the built-in chains of `nat` and `filter`.
fn jumps() -> [Vec<String>; 2] {
    let mut nat = Vec::from(["PREROUTING", "OUTPUT"].map(|hook| format!("{hook} -j {SERVICES}")));
    nat.push(format!("POSTROUTING ! -o lo -j {MASQUERADE}"));
    let jump = |hook| format!("{hook} -m conntrack --ctstate NEW -m conntrack ! --ctstate DNAT -j {SERVICES}");
    [nat, Vec::from(["INPUT", "FORWARD", "OUTPUT"].map(jump))]
}

async fn restore(family: Family, nat: &Script, filter: &Script) -> Result<(), Error> {
    let input = nat.render("nat") + &filter.render("filter");
    run(&format!("{family}tables-restore --wait --noflush"), &input).await.map(drop)
}

/// The suffixes of the chains that [`Iptables::add_route`] creates.
fn chain_suffixes(route: &Route) -> Vec<&'static str> {
    [Some(""), route.sources.is_some().then_some("A"), route.external.is_some().then_some("E")]
        .into_iter()
        .flatten()
        .collect()
}

/// Rules that select a backend: for clients with an affinity, then by chance.
fn translations(frontend: Frontend, route: &Route, backends: &[Backend]) -> Vec<String> {
    let (mut known, mut new) = (Vec::new(), Vec::new());
    for (position, Backend { address, .. }) in backends.iter().enumerate() {
        let translate = format!("-p {} -j DNAT --to-destination {address}", frontend.protocol);
        let mut condition = match backends.len() - position {
            1 => String::new(),
            left => format!("-m statistic --mode random --probability {:.10}", 1.0 / left as f64),
        };
        if let Some(seconds) = route.affinity_seconds {
            // The list keeps its name, and with it its clients, when the process restarts.
            let list = name(&BuildHasherDefault::<DefaultHasher>::default(), (frontend, address));
            let clients = format!("-m recent --name {list}");
            known.push(format!("{clients} --update --seconds {seconds} --reap {translate}"));
            condition += &format!(" {clients} --set");
        }
        new.push(format!("{condition} {translate}"));
    }
    [known, new].concat()
}

fn stopping_target(frontend: Frontend, route: &Route) -> Option<&'static str> {
    if !route.has_endpoints && route.sources.is_none() {
        return Some(if frontend.protocol == Protocol::Tcp { "REJECT --reject-with tcp-reset" } else { "REJECT" });
    }
    let lacks_backends = route.backends.is_empty() || route.external.as_ref().is_some_and(Vec::is_empty);
    (lacks_backends || route.sources.is_some()).then_some("DROP")
}

/// A name of 26 characters. iptables allows 28 for a chain, which leaves space for a suffix.
fn name(hasher: &impl BuildHasher, subject: impl Hash) -> String {
    format!("{PREFIX}{:016x}", hasher.hash_one(subject))
}

impl Script {
    fn set(&mut self, chain: &str, rules: impl IntoIterator<Item = String>) {
        self.chains.insert(chain.to_owned(), true);
        self.commands.extend(rules.into_iter().map(|rule| format!("-A {chain} {rule}")));
    }

    fn render(&self, table: &str) -> String {
        if self.chains.is_empty() {
            return String::new();
        }
        let mut text = format!("*{table}\n");
        text.extend(self.chains.keys().map(|chain| format!(":{chain} - [0:0]\n")));
        text.extend(self.commands.iter().map(|command| format!("{command}\n")));
        text.extend(self.chains.iter().filter(|(_, stays)| !**stays).map(|(chain, _)| format!("-X {chain}\n")));
        text + "COMMIT\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cost_includes_every_rule_of_a_backend() {
        let frontend = Frontend { address: "192.0.2.1:80".parse().unwrap(), protocol: Protocol::Tcp };
        let backend = Backend { address: "10.42.0.2:80".parse().unwrap(), may_be_local: true };
        for origin in [crate::route::Origin::ClusterIp, crate::route::Origin::NodePort] {
            let route = Route { origin, backends: vec![backend], ..Route::default() };
            let mut nat = Script::default();
            Iptables::new(Family::V4, None).add_route(&mut nat, frontend, &route);
            assert_eq!(
                cost(&route),
                CHAIN_COST + nat.commands.iter().filter(|rule| rule.contains("10.42.0.2")).count()
            );
        }
    }

    /// With names that a user can compute, two addresses of a Service can get the same one. All updates would then fail.
    #[test]
    fn the_names_of_chains_cannot_be_predicted() {
        let frontend = Frontend { address: "192.0.2.1:80".parse().unwrap(), protocol: Protocol::Tcp };
        let chains = || {
            let mut nat = Script::default();
            Iptables::new(Family::V4, None).add_route(&mut nat, frontend, &Route::default());
            nat.chains
        };
        assert_ne!(chains(), chains());
    }
}
