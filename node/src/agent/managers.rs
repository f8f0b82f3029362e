//! Starts the parts of the agent that manage the resources of a real machine.

use super::StartError;
use crate::cgroups::Cgroups;
use crate::image_gc::Collector;
use crate::options::Options;
use crate::pods::worker::Shared;
use crate::stats::Samples;
use crate::tasks::spawn;
use crate::{eviction, shutdown};
use daemon::{OnError, Supervisor, TaskKind};
use node_cri::Runtime;
use std::sync::Arc;

const STATISTICS: TaskKind = TaskKind { name: "node statistics", on_error: OnError::Log };
const IMAGES: TaskKind = TaskKind { name: "image garbage collection", on_error: OnError::Log };
const PULLS: TaskKind = TaskKind { name: "abandoned pulls", on_error: OnError::Log };
const EVICTION: TaskKind = TaskKind { name: "eviction", on_error: OnError::Log };
const CSI: TaskKind = TaskKind { name: "CSI drivers", on_error: OnError::Log };
const HARDWARE: TaskKind = TaskKind { name: "node hardware", on_error: OnError::Log };
const SHUTDOWN: TaskKind = TaskKind { name: "node shutdown", on_error: OnError::Log };

/// Creates the cgroups of the node. If the machine does not allow that, pods run without them.
pub(super) async fn cgroups(options: &Options, runtime: &dyn Runtime) -> Result<Option<Cgroups>, StartError> {
    let Some(real) = options.real.as_ref().filter(|real| real.kubelet.cgroups_per_qos) else { return Ok(None) };
    let driver = runtime.cgroup_driver().await?.unwrap_or(real.kubelet.cgroup_driver);
    let created = Cgroups::create(real, &options.capacity, driver).await;
    if let Err(error) = &created {
        tracing::warn!(%error, "failed to create cgroups: only containers are limited, and pods have no statistics");
    }
    Ok(created.ok())
}

pub(super) fn start(shared: &Arc<Shared>, samples: Samples, supervisor: &Supervisor) {
    let Some(real) = &shared.options.real else { return };
    let node = Arc::clone(shared);
    spawn(supervisor, STATISTICS, move || samples.clone().collect(Arc::clone(&node)));
    let images = Arc::new(Collector::new(Arc::clone(shared), real.kubelet.image_gc.clone()));
    let (node, collector) = (Arc::clone(shared), Arc::clone(&images));
    spawn(supervisor, IMAGES, move || Arc::clone(&collector).run());
    spawn(supervisor, EVICTION, move || eviction::run(Arc::clone(&node), Arc::clone(&images)));
    let node = Arc::clone(shared);
    spawn(supervisor, SHUTDOWN, move || shutdown::run(Arc::clone(&node)));
    let node = Arc::clone(shared);
    spawn(supervisor, HARDWARE, move || hardware(Arc::clone(&node)));
    let node = Arc::clone(shared);
    spawn(supervisor, CSI, move || csi(Arc::clone(&node)));
    let node = Arc::clone(shared);
    spawn(supervisor, PULLS, move || settle_pulls(Arc::clone(&node)));
}

async fn settle_pulls(shared: Arc<Shared>) {
    let Some(setup) = &shared.setup else { return };
    setup.pulled.keep_settling(shared.runtime.as_ref()).await;
}

/// Registers CSI drivers, unstages their volumes, and passes the volumes in use to the heartbeat.
async fn csi(shared: Arc<Shared>) {
    let Some(setup) = &shared.setup else { return };
    let mut in_use = setup.csi.in_use();
    in_use.mark_changed();
    let report = async {
        while in_use.changed().await.is_ok() {
            let names = in_use.borrow_and_update().clone();
            shared.state.send_modify(|state| state.volumes_in_use = Some(names));
        }
    };
    tokio::join!(report, setup.csi.run(&setup.hardware));
}

async fn hardware(shared: Arc<Shared>) {
    let Some(setup) = &shared.setup else { return };
    setup.hardware.run(&shared.state, shared.runtime.as_ref()).await;
}
