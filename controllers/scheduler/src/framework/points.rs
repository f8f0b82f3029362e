//! Runs the plugins of a profile at each extension point and measures the duration of each point.

use super::ExtensionPoint::{self, Bind, PostBind, PostFilter, PreBind, PreEnqueue, PreFilter, Reserve};
use super::{Cycle, CycleState, Failure, Permit, PluginRejection, Profile, Rejection, Remedy, Step, Unschedulable};
use crate::metrics::Point;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

/// Permission that a plugin has not given yet.
pub struct Waiting {
    pub(crate) plugin: &'static str,
    step: Step<'static>,
}

impl Profile {
    /// Checks that the pod may be queued.
    ///
    /// # Errors
    /// The first rejection.
    pub fn pre_enqueue(&self, pod: &PodInfo) -> Result<(), PluginRejection> {
        self.first_rejection(PreEnqueue, |plugin| plugin.pre_enqueue(pod))
    }

    /// Rejects the pod for all nodes, or prepares data for the filters.
    ///
    /// # Errors
    /// The first rejection.
    pub fn pre_filter(
        &self,
        state: &mut CycleState,
        pod: &PodInfo,
        snapshot: &Snapshot,
    ) -> Result<(), PluginRejection> {
        let point = Point::start(self, PreFilter);
        point.end_with(self.first_rejection(PreFilter, |plugin| plugin.pre_filter(state, pod, snapshot)))
    }

    /// Runs `PostFilter` until a plugin has a remedy, and adds the messages to `rejected`.
    pub fn post_filter(&self, cycle: &Cycle, rejected: &mut Unschedulable) -> Remedy {
        let point = Point::start(self, PostFilter);
        let (mut messages, mut remedy) = (Vec::new(), Remedy::None);
        for plugin in self.plugins(PostFilter) {
            let (message, own) = plugin.post_filter(cycle, rejected);
            messages.extend(Some(message).filter(|message| !message.is_empty()));
            match own {
                Remedy::None => {}
                Remedy::ClearNomination => remedy = own,
                Remedy::Preempt(_) | Remedy::Repair(_) => {
                    remedy = own;
                    break;
                }
            }
        }
        point.end(if matches!(remedy, Remedy::Preempt(_)) { "Success" } else { "Unschedulable" });
        rejected.post_filter_message = messages.join(", ");
        remedy
    }

    /// Runs `Reserve` of all plugins. A rejection releases what was reserved.
    ///
    /// # Errors
    /// The first rejection.
    pub fn reserve(&self, pod: &PodInfo, node: &str) -> Result<(), PluginRejection> {
        let point = Point::start(self, Reserve);
        let outcome = point.end_with(self.first_rejection(Reserve, |plugin| plugin.reserve(pod, node)));
        if outcome.is_err() {
            self.unreserve(pod, node);
        }
        outcome
    }

    /// Runs `Unreserve` of all plugins, in reverse order.
    pub fn unreserve(&self, pod: &PodInfo, node: &str) {
        let point = Point::unreserve(self);
        self.plugins(Reserve).rev().for_each(|plugin| plugin.unreserve(pod, node));
        point.end("Success");
    }

    /// Runs `Permit` of all plugins. Returns the permissions that are not given yet.
    ///
    /// # Errors
    /// The first rejection.
    pub fn permit(&self, pod: &PodInfo, node: &str) -> Result<Vec<Waiting>, PluginRejection> {
        let point = Point::start(self, ExtensionPoint::Permit);
        let mut waiting = Vec::new();
        for plugin in self.plugins(ExtensionPoint::Permit) {
            match plugin.permit(pod, node) {
                Ok(Permit::Allow) => {}
                Ok(Permit::Wait(step)) => waiting.push(Waiting { plugin: plugin.name(), step }),
                Err(rejection) => return point.end_with(Err((plugin.name(), rejection))),
            }
        }
        point.end(if waiting.is_empty() { "Success" } else { "Wait" });
        Ok(waiting)
    }

    /// Waits for the remaining permissions.
    ///
    /// # Errors
    /// The first failure.
    pub async fn permitted(&self, waiting: Vec<Waiting>) -> Result<(), Failure> {
        for Waiting { plugin, step } in waiting {
            step.await.map_err(|failure| failure.at(PreBind, plugin))?;
        }
        Ok(())
    }

    /// Runs `PreBind` of all plugins, `Bind` until one plugin binds the pod, and `PostBind` of all plugins.
    ///
    /// # Errors
    /// The first failure. The pod may still have been bound.
    pub async fn bind(&self, pod: &PodInfo, node: &str) -> Result<(), Failure> {
        let point = Point::start(self, PreBind);
        for plugin in self.plugins(PreBind) {
            if let Err(failure) = plugin.pre_bind(pod, node).await {
                point.end("Error");
                return Err(failure.at(PreBind, plugin.name()));
            }
        }
        point.end("Success");
        let point = Point::start(self, Bind);
        let Some((plugin, step)) = self.plugins(Bind).find_map(|plugin| Some((plugin.name(), plugin.bind(pod, node)?)))
        else {
            point.end("Skip");
            return Err(Failure::new("no plugin of the profile can bind pods"));
        };
        if let Err(failure) = step.await {
            point.end("Error");
            return Err(failure.at(Bind, plugin));
        }
        point.end("Success");
        let point = Point::start(self, PostBind);
        self.plugins(PostBind).for_each(|plugin| plugin.post_bind(pod, node));
        point.end("Success");
        Ok(())
    }

    pub(super) fn first_rejection(
        &self,
        point: ExtensionPoint,
        mut ask: impl FnMut(&dyn super::Plugin) -> Result<(), Rejection>,
    ) -> Result<(), PluginRejection> {
        for plugin in self.plugins(point) {
            ask(plugin.as_ref()).map_err(|rejection| (plugin.name(), rejection))?;
        }
        Ok(())
    }
}
