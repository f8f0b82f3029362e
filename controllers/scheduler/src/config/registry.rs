//! All plugins, in the order and with the weights of kube-scheduler's default profile.

use super::args::Args;
use crate::framework::ExtensionPoint::{self, *};
use crate::framework::Plugin;
use crate::listers::Listers;
use crate::plugins::*;
use api_client::Poster;
use std::sync::Arc;

pub(super) const PLUGINS: &[Entry] = &[
    entry("SchedulingGates", 0, &[PreEnqueue], |_, _| Arc::new(scheduling_gates::SchedulingGates)),
    entry("PrioritySort", 0, &[QueueSort], |_, _| Arc::new(priority_sort::PrioritySort)),
    entry("Unsupported", 0, &[PreFilter], |_, _| Arc::new(unsupported::Unsupported)),
    entry("NodeUnschedulable", 0, &[Filter], |_, _| Arc::new(node_unschedulable::NodeUnschedulable)),
    entry("NodeName", 0, &[Filter], |_, _| Arc::new(node_name::NodeName)),
    entry("TaintToleration", 3, &[Filter, Score], |_, _| Arc::new(taint_toleration::TaintToleration)),
    entry("NodeAffinity", 2, &[Filter, Score], |args, _| Arc::new(args.node_affinity.clone())),
    entry("NodePorts", 0, &[Filter], |_, _| Arc::new(node_ports::NodePorts)),
    entry("NodeResourcesFit", 1, &[Filter, Score], |args, _| Arc::new(args.fit.clone())),
    entry("VolumeRestrictions", 0, &[Filter], |_, shared| {
        Arc::new(volume_restrictions::VolumeRestrictions(shared.listers()))
    }),
    entry("NodeVolumeLimits", 0, &[Filter], |_, shared| {
        Arc::new(node_volume_limits::NodeVolumeLimits(shared.listers()))
    }),
    entry("VolumeBinding", 1, &[Filter, Score, Reserve, Permit, PreBind, PostBind], |args, shared| {
        Arc::new(volume_binding::VolumeBinding { shared: Arc::clone(&shared.volumes), args: args.volumes.clone() })
    }),
    entry("VolumeZone", 0, &[Filter], |_, shared| Arc::new(volume_zone::VolumeZone(shared.listers()))),
    entry("PodTopologySpread", 2, &[Filter, Score], |args, shared| {
        Arc::new(pod_topology_spread::PodTopologySpread::new(shared.listers(), args.spread.clone()))
    }),
    entry("InterPodAffinity", 2, &[Filter, Score], |args, shared| {
        Arc::new(inter_pod_affinity::InterPodAffinity { listers: shared.listers(), args: args.pod_affinity.clone() })
    }),
    entry("DynamicResources", 2, &[PreEnqueue, Filter, PostFilter, Score, Reserve, PreBind], |_, shared| {
        Arc::new(dynamic_resources::DynamicResources(Arc::clone(&shared.devices)))
    }),
    entry("DefaultPreemption", 0, &[PostFilter], |args, shared| {
        Arc::new(default_preemption::DefaultPreemption { listers: shared.listers(), args: args.preemption.clone() })
    }),
    entry("NodeResourcesBalancedAllocation", 1, &[Score], |args, _| Arc::new(args.balance.clone())),
    entry("ImageLocality", 1, &[Score], |_, _| Arc::new(image_locality::ImageLocality)),
    entry("DefaultBinder", 0, &[Bind], |_, shared| {
        Arc::new(default_binder::DefaultBinder { poster: shared.poster.clone() })
    }),
    entry("NodeDeclaredFeatures", 0, &[Filter], |_, _| Arc::new(node_declared_features::NodeDeclaredFeatures)),
    entry("GangScheduling", 0, &[Permit], |_, _| Arc::new(gang_scheduling::GangScheduling)),
];

type Create = fn(&Args, &Shared) -> Arc<dyn Plugin>;

pub(super) struct Entry {
    pub(super) name: &'static str,
    pub(super) weight: i64,
    /// `Filter` and `Score` include their preparation.
    points: &'static [ExtensionPoint],
    pub(super) create: Create,
}

const fn entry(name: &'static str, weight: i64, points: &'static [ExtensionPoint], create: Create) -> Entry {
    Entry { name, weight, points, create }
}

impl Entry {
    pub(super) fn extends(&self, point: ExtensionPoint) -> bool {
        self.points.iter().any(|own| *own == point || matches!((own, point), (Filter, PreFilter) | (Score, PreScore)))
    }
}

/// State of the plugins of all profiles. Reservations are shared, so that two profiles do not assign the same thing.
pub(crate) struct Shared {
    poster: Poster,
    listers: Arc<Listers>,
    volumes: Arc<volume_binding::Shared>,
    pub(crate) devices: Arc<dynamic_resources::Reservations>,
}

impl Shared {
    pub(crate) fn new(poster: &Poster, listers: &Arc<Listers>) -> Self {
        let client = poster.client();
        let devices = Arc::new(dynamic_resources::Reservations::new(client.clone(), Arc::clone(listers)));
        let volumes = Arc::new(volume_binding::Shared::new(client.clone(), Arc::clone(listers)));
        Self { poster: poster.clone(), listers: Arc::clone(listers), volumes, devices }
    }

    fn listers(&self) -> Arc<Listers> {
        Arc::clone(&self.listers)
    }
}
