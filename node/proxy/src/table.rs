//! The routes of all Services. Resolves conflicts between them and reports the differences after each change. Pure.

use crate::route::{Backend, Frontend, Origin, Route};
use api_client::Key;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The routes of a frontend before and after a change.
#[derive(Clone, Debug)]
pub(crate) struct RouteChange {
    pub(crate) frontend: Frontend,
    pub(crate) old: Option<Arc<Route>>,
    pub(crate) new: Option<Arc<Route>>,
}

#[derive(Default)]
pub(crate) struct Table {
    /// The claims of each Service.
    frontends: HashMap<Key, Vec<(Frontend, Origin)>>,
    /// Several Services can claim a frontend, since the API server does not allocate external addresses.
    /// The claim with the lowest origin and Service key wins.
    claims: BTreeMap<Frontend, BTreeMap<(Origin, Key), Arc<Route>>>,
    /// The routes at the last call of `take_changes`, for the frontends that were set since then.
    before: BTreeMap<Frontend, Option<Arc<Route>>>,
}

impl Table {
    /// Replaces the routes of a Service.
    pub(crate) fn set(&mut self, service: &Key, routes: BTreeMap<Frontend, Route>) {
        for (frontend, origin) in self.frontends.remove(service).unwrap_or_default() {
            self.remember_old_route(frontend);
            let claims = self.claims.entry(frontend).or_default();
            claims.remove(&(origin, service.clone()));
            if claims.is_empty() {
                self.claims.remove(&frontend);
            }
        }
        if !routes.is_empty() {
            let claimed = routes.iter().map(|(frontend, route)| (*frontend, route.origin.clone()));
            self.frontends.insert(service.clone(), claimed.collect());
        }
        for (frontend, mut route) in routes {
            if let Some(old) = self.remember_old_route(frontend) {
                route.backends = keep_positions(&old.backends, &route.backends);
                let external = old.external.as_deref().unwrap_or_default();
                route.external = route.external.map(|new| keep_positions(external, &new));
            }
            self.claims.entry(frontend).or_default().insert((route.origin.clone(), service.clone()), Arc::new(route));
        }
    }

    pub(crate) fn take_changes(&mut self) -> Vec<RouteChange> {
        let before = std::mem::take(&mut self.before).into_iter();
        let changes = before.map(|(frontend, old)| RouteChange { frontend, old, new: self.get(frontend) });
        changes.filter(|change| change.old != change.new).collect()
    }

    /// All routes, as changes of an empty table.
    pub(crate) fn all(&self) -> Vec<RouteChange> {
        self.claims.keys().map(|&frontend| RouteChange { frontend, old: None, new: self.get(frontend) }).collect()
    }

    fn get(&self, frontend: Frontend) -> Option<Arc<Route>> {
        self.claims.get(&frontend)?.values().next().cloned()
    }

    /// Saves and returns the route as of the last `take_changes`. Call this before changing the claims of a frontend.
    fn remember_old_route(&mut self, frontend: Frontend) -> Option<Arc<Route>> {
        let current = self.get(frontend);
        self.before.entry(frontend).or_insert(current).clone()
    }
}

impl RouteChange {
    /// The change as it appears to a mechanism that serves only some routes.
    pub(crate) fn only(&self, is_served: impl Fn(&Route) -> bool) -> Option<Self> {
        let [old, new] = [&self.old, &self.new].map(|route| route.clone().filter(|route| is_served(route)));
        (old.is_some() || new.is_some()).then_some(Self { frontend: self.frontend, old, new })
    }
}

/// Orders `new` so that most backends have the same position as in `old`. A position is a key of a map in the kernel.
fn keep_positions(old: &[Backend], new: &[Backend]) -> Vec<Backend> {
    let wanted: HashSet<_> = new.iter().collect();
    let staying: HashSet<_> = old.iter().take(new.len()).filter(|backend| wanted.contains(backend)).collect();
    let mut moving = new.iter().filter(|backend| !staying.contains(backend));
    let at = |position: usize| old.get(position).filter(|backend| staying.contains(backend)).or_else(|| moving.next());
    (0..new.len()).filter_map(at).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::Protocol;

    #[test]
    fn an_external_address_cannot_take_over_a_cluster_address() {
        let frontend = Frontend { address: "10.96.0.1:443".parse().unwrap(), protocol: Protocol::Tcp };
        let mut table = Table::default();
        let mut set = |name: &str, origin: Option<Origin>| {
            let route = origin.map(|origin| (frontend, Route { origin, ..Route::default() }));
            table.set(&Key::new("n", name), route.into_iter().collect());
            table.take_changes().iter().map(|change| Some(change.new.as_ref()?.origin.clone())).collect::<Vec<_>>()
        };
        assert_eq!(set("victim", Some(Origin::ClusterIp)), [Some(Origin::ClusterIp)]);
        assert_eq!(set("attacker", Some(Origin::ExternalIp)), []);
        assert_eq!(set("victim", None), [Some(Origin::ExternalIp)]);
        assert_eq!(set("attacker", None), [None]);
        assert!(table.claims.is_empty() && table.frontends.is_empty());
    }

    #[test]
    fn very_many_services_can_claim_one_address() {
        let frontend = Frontend { address: "192.0.2.1:80".parse().unwrap(), protocol: Protocol::Tcp };
        let mut table = Table::default();
        // This takes quadratic time if each call reads all claims.
        for number in (0..100_000).rev() {
            let route = Route { origin: Origin::ExternalIp, affinity_seconds: Some(number), ..Route::default() };
            table.set(&Key::new("n", format!("{number:06}")), [(frontend, route)].into());
        }
        table.set(&Key::new("n", "000000"), BTreeMap::new());
        assert_eq!(table.get(frontend).unwrap().affinity_seconds, Some(1));
    }
}
