//! Applies the lists `enabled` and `disabled` of a profile to the default plugins.

use super::registry::{Entry, PLUGINS};
use super::require;
use crate::framework::ExtensionPoint;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Names and weights of the plugins at every extension point.
pub(super) type Enabled = BTreeMap<ExtensionPoint, Vec<(&'static str, i64)>>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Selection {
    /// Applies to all points of each plugin. The lists of single points override it.
    multi_point: Set,
    // No plugin extends the points for pod groups, but generated files list them.
    placement_generate: Set,
    placement_score: Set,
    pod_group_post_filter: Set,
    #[serde(flatten)]
    points: BTreeMap<ExtensionPoint, Set>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Set {
    enabled: Vec<Named>,
    disabled: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
    #[serde(default)]
    weight: u32,
}

impl Selection {
    pub(super) fn resolve(&self) -> Result<Enabled, String> {
        let for_groups = [&self.placement_generate, &self.placement_score, &self.pod_group_post_filter];
        require(
            for_groups.iter().all(|set| set.enabled.is_empty()),
            "plugins for placementGenerate, placementScore and podGroupPostFilter are not supported",
        )?;
        let everywhere = self.multi_point.apply(PLUGINS.iter().map(|entry| (entry, entry.weight)).collect())?;
        let mut enabled = Enabled::new();
        for point in ExtensionPoint::ALL {
            let inherited = everywhere.iter().copied().filter(|(entry, _)| entry.extends(point)).collect();
            let plugins = self.points.get(&point).unwrap_or(&Set::default()).apply(inherited)?;
            if let Some((entry, _)) = plugins.iter().find(|(entry, _)| !entry.extends(point)) {
                return Err(format!("plugin {:?} does not extend {point:?}", entry.name));
            }
            let is_vital = matches!(point, ExtensionPoint::QueueSort | ExtensionPoint::Bind);
            require(!is_vital || !plugins.is_empty(), &format!("{point:?} needs a plugin"))?;
            enabled.insert(point, plugins.into_iter().map(|(entry, weight)| (entry.name, weight)).collect());
        }
        // A filter without its preparation would accept every node.
        for filter in enabled[&ExtensionPoint::Filter].clone() {
            let prepared = enabled.entry(ExtensionPoint::PreFilter).or_default();
            if prepared.iter().all(|(name, _)| *name != filter.0) {
                prepared.push(filter);
            }
        }
        Ok(enabled)
    }
}

impl Set {
    fn apply(&self, mut plugins: Vec<(&'static Entry, i64)>) -> Result<Vec<(&'static Entry, i64)>, String> {
        plugins.retain(|(entry, _)| !self.disabled.iter().any(|one| one.name == "*" || one.name == entry.name));
        for Named { name, weight } in &self.enabled {
            let entry = PLUGINS.iter().find(|entry| entry.name == name);
            let new = (entry.ok_or_else(|| format!("plugin {name:?} does not exist"))?, i64::from(*weight).max(1));
            match plugins.iter_mut().find(|(entry, _)| entry.name == name) {
                Some(present) => *present = new,
                None => plugins.push(new),
            }
        }
        Ok(plugins)
    }
}
