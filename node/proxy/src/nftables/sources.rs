//! Shares one set among all frontends with the same source ranges. Pure.
//!
//! The time to load sets is quadratic in their number, and the firewall and all Services wait for it.

use super::items::Items;
use super::set;
use crate::route::Family;
use ipnet::IpNet;
use std::collections::HashMap;

#[derive(Default)]
pub(super) struct SourceSets {
    /// The name of each set, and the number of routes that use it.
    sets: HashMap<Vec<IpNet>, (String, usize)>,
    created: u64,
}

impl SourceSets {
    /// Returns the rule that drops other sources. `step` is 1 for a new route and -1 for an old one. `items` gets the set with
    /// its first new route and with its last old one, so that it is added and deleted once.
    pub(super) fn rule(&mut self, ip: Family, ranges: &[IpNet], step: isize, items: &mut Items) -> String {
        match ranges {
            [] => return "drop".to_owned(),
            [range] => return format!("{ip} saddr != {range} drop"),
            _ => {}
        }
        let (name, routes) = self.sets.entry(ranges.to_vec()).or_insert_with(|| {
            self.created += 1;
            (format!("sources-{}", self.created), 0)
        });
        let is_new = *routes == 0;
        *routes = routes.saturating_add_signed(step);
        if is_new || *routes == 0 {
            let elements = set(ranges.iter()).unwrap_or_default();
            items.add_set(name.clone(), format!("{{ typeof {ip} saddr; flags interval; elements = {elements}; }}"));
        }
        let rule = format!("{ip} saddr != @{name} drop");
        if *routes == 0 {
            self.sets.remove(ranges);
        }
        rule
    }
}
