//! Collects the status of an autoscaler during a sync and writes it, and posts its events.

use api_client::Recorder;
use api_client::events::{Level, condition_message};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};

/// Types of conditions.
pub(super) const ABLE: &str = "AbleToScale";
pub(super) const ACTIVE: &str = "ScalingActive";
pub(super) const LIMITED: &str = "ScalingLimited";
pub(super) const AT_ZERO: &str = "ScaledToZero";

pub(super) struct Report<'a> {
    pub(super) autoscaler: &'a HorizontalPodAutoscaler,
    recorder: &'a Recorder,
    pub(super) status: HorizontalPodAutoscalerStatus,
    pub(super) now: Timestamp,
    /// The autoscaler after an earlier write of this sync.
    written: Option<HorizontalPodAutoscaler>,
}

impl<'a> Report<'a> {
    pub(super) fn new(autoscaler: &'a HorizontalPodAutoscaler, recorder: &'a Recorder, now: Timestamp) -> Self {
        let mut status = autoscaler.status.clone().unwrap_or_default();
        status.observed_generation = autoscaler.metadata.generation;
        Self { autoscaler, recorder, status, now, written: None }
    }

    /// Writes the status if it has changed.
    pub(super) async fn write(&mut self, client: &Client) -> Result<(), kube::Error> {
        let last = self.written.as_ref().unwrap_or(self.autoscaler);
        if last.status.as_ref() != Some(&self.status) {
            let changed = HorizontalPodAutoscaler { status: Some(self.status.clone()), ..last.clone() };
            let api = Api::namespaced(client.clone(), &changed.namespace().unwrap_or_default());
            self.written = Some(api.replace_status(&changed.name_any(), &PostParams::default(), &changed).await?);
        }
        Ok(())
    }

    pub(super) fn set(&mut self, type_: &str, holds: bool, (reason, message): (&str, &str)) {
        let status = if holds { "True" } else { "False" };
        let since = self.stored(type_, status).and_then(|stored| stored.last_transition_time.clone());
        let new = HorizontalPodAutoscalerCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(condition_message(message.to_owned())),
            last_transition_time: since.or(Some(Time(self.now))),
            observed_generation: self.autoscaler.metadata.generation,
        };
        let conditions = self.status.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|condition| condition.type_ == type_) {
            Some(condition) => *condition = new,
            None => conditions.push(new),
        }
    }

    /// Posts a warning, and sets a condition to false with `prefix` before the error.
    pub(super) fn fail(&mut self, type_: &str, reason: &str, prefix: &str, error: &str) {
        self.event(Level::Warning, reason, error);
        self.set(type_, false, (reason, &format!("{prefix}{error}")));
    }

    pub(super) fn event(&self, level: Level, reason: &str, message: &str) {
        self.recorder.event(self.autoscaler, level, reason, message);
    }

    /// The condition from before this sync, if it had this status.
    pub(super) fn stored(&self, type_: &str, status: &str) -> Option<&HorizontalPodAutoscalerCondition> {
        let conditions = self.autoscaler.status.as_ref()?.conditions.as_ref()?;
        conditions.iter().find(|condition| condition.type_ == type_ && condition.status == status)
    }
}
