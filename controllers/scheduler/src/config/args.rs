//! Arguments of the plugins (`pluginConfig`) and their limits.

use super::{decode, require};
use crate::plugins::node_resources_fit::{NodeResourcesFit, Strategy};
use crate::plugins::pod_topology_spread::{Defaulting, HARD, SOFT};
use crate::plugins::*;
use serde::Deserialize;
use serde_json::{Map, Value};

const TYPE_FIELDS: &[&str] = &["apiVersion", "kind"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PluginConfig {
    name: String,
    #[serde(default)]
    args: Map<String, Value>,
}

#[derive(Clone, Default)]
pub(super) struct Args {
    pub(super) fit: NodeResourcesFit,
    pub(super) balance: balanced_allocation::BalancedAllocation,
    pub(super) node_affinity: node_affinity::NodeAffinity,
    pub(super) pod_affinity: inter_pod_affinity::Args,
    pub(super) spread: pod_topology_spread::Args,
    pub(super) preemption: default_preemption::Args,
    pub(super) volumes: volume_binding::Args,
}

impl Args {
    pub(super) fn read(configs: &[PluginConfig]) -> Result<Self, String> {
        let mut args = Self::default();
        for (index, config) in configs.iter().enumerate() {
            require(configs[..index].iter().all(|other| other.name != config.name), "the plugin is configured twice")
                .and_then(|()| args.set(config))
                .and_then(|()| args.check())
                .map_err(|error| format!("pluginConfig[{index}]: {error}"))?;
        }
        Ok(args)
    }

    fn set(&mut self, config: &PluginConfig) -> Result<(), String> {
        let value = Value::Object(config.args.clone());
        match config.name.as_str() {
            "NodeResourcesFit" => self.fit = decode(value, TYPE_FIELDS)?,
            "NodeResourcesBalancedAllocation" => self.balance = decode(value, TYPE_FIELDS)?,
            "NodeAffinity" => self.node_affinity = decode(value, TYPE_FIELDS)?,
            "InterPodAffinity" => self.pod_affinity = decode(value, TYPE_FIELDS)?,
            "PodTopologySpread" => self.spread = decode(value, TYPE_FIELDS)?,
            "DefaultPreemption" => self.preemption = decode(value, TYPE_FIELDS)?,
            "VolumeBinding" => self.volumes = decode(value, TYPE_FIELDS)?,
            // Its arguments are timeouts, but the search for devices is limited by steps.
            "DynamicResources" => {}
            name => return Err(format!("{name:?} is not a plugin with arguments")),
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let scoring = &self.fit.scoring_strategy;
        let mut resources = scoring.resources.iter().chain(&self.balance.resources);
        require(resources.all(|one| (0..=100).contains(&one.weight)), "resources: a weight must be from 1 to 100")?;
        let shape = &scoring.requested_to_capacity_ratio.shape;
        require(scoring.strategy != Strategy::RequestedToCapacityRatio || !shape.is_empty(), "shape: Required value")?;
        for shape in [shape, &self.volumes.shape] {
            require(
                shape.is_sorted_by(|left, right| left.utilization < right.utilization),
                "shape: utilization must increase",
            )?;
            let is_in_range =
                shape.iter().all(|point| (0..=100).contains(&point.utilization) && (0..=10).contains(&point.score));
            require(is_in_range, "shape: utilization must be from 0 to 100, and score from 0 to 10")?;
        }
        let weight = self.pod_affinity.hard_pod_affinity_weight;
        require((0..=100).contains(&weight), "hardPodAffinityWeight: must be from 0 to 100")?;
        let percent = self.preemption.min_candidate_nodes_percentage;
        require(percent <= 100, "minCandidateNodesPercentage: must be from 0 to 100")?;
        for constraint in &self.spread.default_constraints {
            require(
                self.spread.defaulting_type == Defaulting::List,
                "defaultConstraints: defaultingType must be List",
            )?;
            require(constraint.max_skew > 0, "maxSkew: must be greater than 0")?;
            require(!constraint.topology_key.is_empty(), "topologyKey: Required value")?;
            require(constraint.label_selector.is_none(), "labelSelector: Forbidden: it is derived for each pod")?;
            let is_known = [HARD, SOFT].contains(&constraint.when_unsatisfiable.as_str());
            require(is_known, "whenUnsatisfiable: must be DoNotSchedule or ScheduleAnyway")?;
        }
        Ok(())
    }
}
