//! The mode `nftables`: fixed rules (`base`) that look up frontends and backends in maps (`items`).
//!
//! A changed endpoint changes a few elements, whatever the number of Services. Only frontends with session affinity or source
//! ranges have a chain of their own.

mod base;
pub(crate) mod clients;
mod items;
mod sources;

use crate::command::{Error, run};
use crate::route::{Family, Route};
use crate::table::RouteChange;
use clients::Numbering;
use ipnet::IpNet;
use items::{Assigned, Items};
use sources::SourceSets;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

const TABLE: &str = "raftsman-services";

/// The table of one family.
pub(crate) struct Nftables {
    family: Family,
    /// True if IPVS selects the backends.
    has_ipvs: bool,
    /// Commands that replace the table; `None` after the first script.
    base: Option<String>,
    /// The number of backends with each address in the set `hairpins`.
    hairpins: HashMap<IpAddr, usize>,
    sources: SourceSets,
    numbering: Numbering,
    /// The [`version_chain`] of the last update.
    version: Option<String>,
}

impl Nftables {
    pub(crate) fn new(family: Family, pod_cidr: Option<IpNet>) -> Self {
        Self::with(family, pod_cidr, false)
    }

    /// The table for the mode `ipvs`.
    pub(crate) fn for_ipvs(family: Family, pod_cidr: Option<IpNet>) -> Self {
        Self::with(family, pod_cidr, true)
    }

    fn with(family: Family, pod_cidr: Option<IpNet>, has_ipvs: bool) -> Self {
        let base = removal(&format!("{family} {TABLE}")) + &base::table(family, pod_cidr, has_ipvs);
        Self {
            family,
            has_ipvs,
            base: Some(base),
            hairpins: HashMap::new(),
            sources: SourceSets::default(),
            numbering: Numbering::default(),
            version: None,
        }
    }

    /// Fails unless `nft` is installed and the kernel supports all rules.
    pub(crate) async fn check(mut self) -> Result<(), Error> {
        run("nft --check -f -", &self.script(&[])).await.map(drop)
    }

    /// Applies the changes in one transaction. After an error this value is out of date and must be replaced.
    pub(crate) async fn apply(&mut self, changes: &[RouteChange]) -> Result<(), Error> {
        let mut script = self.script(changes);
        if script.is_empty() {
            return Ok(());
        }
        let version = version_chain(&format!("{} {TABLE}", self.family));
        script += &format!("add chain {version}\n");
        // This fails if the table is an outdated copy.
        script.extend(self.version.replace(version).map(|old| format!("delete chain {old}\n")));
        execute(&script).await
    }

    pub(crate) async fn is_intact(&self) -> bool {
        let Some(version) = &self.version else { return false };
        has_chain(version).await
    }

    fn script(&mut self, changes: &[RouteChange]) -> String {
        let (mut old, mut new) = (Items::new(self.has_ipvs), Items::new(self.has_ipvs));
        let mut had_hairpin = BTreeMap::new();
        for change in changes {
            let (old_numbers, new_numbers) = self.numbering.apply(change);
            // The new route comes first, so that a set that both use stays.
            let sides = [(&mut new, &change.new, new_numbers, 1), (&mut old, &change.old, old_numbers, -1)];
            for (items, route, numbers, step) in sides {
                let Some(route) = route else { continue };
                let filter = route.sources.as_deref().map(|ranges| self.sources.rule(self.family, ranges, step, items));
                items.add_route(change.frontend, route, &Assigned { filter, numbers });
                for ip in local_ips(route) {
                    let count = self.hairpins.entry(ip).or_default();
                    had_hairpin.entry(ip).or_insert(*count > 0);
                    *count = count.saturating_add_signed(step);
                }
            }
        }
        for (ip, had) in had_hairpin {
            if had {
                old.add_hairpin(ip);
            }
            if self.hairpins.get(&ip) == Some(&0) {
                self.hairpins.remove(&ip);
            } else {
                new.add_hairpin(ip);
            }
        }
        self.base.take().unwrap_or_default() + &old.commands_to_become(&new, &format!("{} {TABLE}", self.family))
    }
}

/// The cost of the routes of one Service: 1 per element, and more per chain. Its routes share hairpins and sets of source ranges.
pub(crate) fn cost<'a>(routes: impl Iterator<Item = &'a Route> + Clone) -> usize {
    /// Each chain slows down every later call of `nft`, also for other tables. [`crate::affinity`] limits the chains for affinity.
    const CHAIN_COST: usize = 25;
    let hairpins: HashSet<_> = routes.clone().flat_map(local_ips).collect();
    let ranges: HashSet<_> = routes.clone().flat_map(|route| route.sources.iter().flatten()).collect();
    let own = |route: &Route| {
        let maps = 1 + usize::from(route.external.is_some());
        let chains = if route.sources.is_some() { maps } else { 0 };
        1 + maps + chains * CHAIN_COST + route.all_backends().count()
    };
    // A range has an element for each end.
    routes.map(own).sum::<usize>() + hairpins.len() + 2 * ranges.len()
}

pub(crate) async fn is_available() -> bool {
    Nftables::new(Family::V4, None).check().await.is_ok()
}

pub(crate) async fn remove(family: Family) -> Result<(), Error> {
    execute(&removal(&format!("{family} {TABLE}"))).await
}

pub(crate) async fn execute(script: &str) -> Result<(), Error> {
    run("nft -f -", script).await.map(drop)
}

/// Commands that remove a table, also if it does not exist.
pub(crate) fn removal(table: &str) -> String {
    format!("add table {table}\ndelete table {table}\n")
}

/// Table and random name of an empty chain that identifies one update. A firewall can load a saved copy of the table, which lacks it.
pub(crate) fn version_chain(table: &str) -> String {
    format!("{table} version-{:o}", RandomState::new().hash_one(table))
}

/// Uses a dry run, because listing a chain reads all elements of its table.
pub(crate) async fn has_chain(chain: &str) -> bool {
    run(&format!("nft --check flush chain {chain}"), "").await.is_ok()
}

/// A set as a literal; `None` if it is empty, which nftables does not allow.
pub(crate) fn set(elements: impl Iterator<Item = impl ToString>) -> Option<String> {
    let elements: Vec<_> = elements.map(|element| element.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

fn local_ips(route: &Route) -> impl Iterator<Item = IpAddr> {
    route.all_backends().filter(|backend| backend.may_be_local).map(|backend| backend.address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{Backend, Frontend, Protocol};
    use crate::table::Table;
    use api_client::Key;

    // proves: NW-09
    #[test]
    fn a_changed_endpoint_changes_only_its_elements() {
        let frontend = Frontend { address: "10.96.0.5:80".parse().unwrap(), protocol: Protocol::Tcp };
        let (mut table, mut rules) = (Table::default(), Nftables::new(Family::V4, None));
        let mut script = |hosts: std::ops::Range<u8>| {
            let backend = |host| Backend { address: ([10, 0, 0, host], 8080).into(), may_be_local: false };
            let route = Route { backends: hosts.map(backend).collect(), ..Route::default() };
            table.set(&Key::default(), [(frontend, route)].into());
            let script = rules.script(&table.take_changes());
            script.replace("element ip raftsman-services ", "").replace("10.96.0.5 . 6 . 80", "F")
        };
        script(0..64);
        assert_eq!(script(0..64), "");
        assert_eq!(script(1..65), "delete backends { F . 0 }\nadd backends { F . 0 : 10.0.0.64 . 8080 }\n");
        assert_eq!(script(2..65), "delete backends { F . 1, F . 63 }\nadd backends { F . 1 : 10.0.0.63 . 8080 }\n");
        assert_eq!(script(2..66), "add backends { F . 63 : 10.0.0.65 . 8080 }\n");
        assert_eq!(
            script(2..67),
            "delete frontends { F }\nadd backends { F . 64 : 10.0.0.66 . 8080 }\nadd frontends { F : goto backends-128 }\n"
        );
    }

    #[test]
    fn session_affinity_adds_no_sets_to_those_of_a_fixed_size() {
        let (mut table, mut rules) = (Table::default(), Nftables::new(Family::V4, None));
        let base = rules.script(&[]);
        assert_eq!(["dynamic", "size 65536; flags dynamic"].map(|text| base.matches(text).count()), [16, 16]);
        let frontend = Frontend { address: "10.96.0.5:80".parse().unwrap(), protocol: Protocol::Tcp };
        let backend = |host: u8| Backend { address: ([10, 0, 0, host], 8080).into(), may_be_local: false };
        let backends = (0..100).map(backend).collect();
        let route = Route { backends, affinity_seconds: Some(60), affinity_set: 7, ..Route::default() };
        table.set(&Key::default(), [(frontend, route)].into());
        let script = rules.script(&table.take_changes());
        assert_eq!(["add set", "update @clients-7 "].map(|text| script.matches(text).count()), [0, 200]);
    }

    #[test]
    fn frontends_share_the_set_of_their_source_ranges() {
        let (mut table, mut rules) = (Table::default(), Nftables::new(Family::V4, None));
        let sources: Vec<IpNet> = vec!["192.0.2.0/24".parse().unwrap(), "198.51.100.0/24".parse().unwrap()];
        let route = Route { sources: Some(sources), ..Route::default() };
        let frontend = |port: u16| Frontend { address: ([10, 0, 0, 1], port).into(), protocol: Protocol::Tcp };
        for (ports, added, deleted) in [(100_u16, 1, 0), (200, 0, 0), (1, 0, 0), (0, 0, 1), (1, 1, 0)] {
            table.set(&Key::default(), (1..=ports).map(|port| (frontend(port), route.clone())).collect());
            let script = rules.script(&table.take_changes());
            assert_eq!(["192.0.2.0/24", "delete set"].map(|text| script.matches(text).count()), [added, deleted]);
        }
    }
}
