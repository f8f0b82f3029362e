//! Plans the rollback that the annotation [`ROLLBACK_TO`] requests. `kubectl rollout undo` changes the template itself instead.

use super::template::{ROLLBACK_TO, has_template, restore, revision};
use crate::objects::{name, number_annotation};
use api_client::events::Level;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use std::sync::Arc;

const NOT_FOUND: &str = "DeploymentRollbackRevisionNotFound";

/// The Deployment without the request, and the event that reports the result.
#[derive(Debug)]
pub struct Rollback {
    pub deployment: Deployment,
    pub level: Level,
    pub reason: &'static str,
    pub message: String,
}

/// Returns `None` if the annotation is missing or is not a number.
pub fn plan(deployment: &Deployment, new: Option<&Arc<ReplicaSet>>, old: &[Arc<ReplicaSet>]) -> Option<Rollback> {
    let wanted = match number_annotation(&deployment.metadata, ROLLBACK_TO)? {
        0 => old.iter().map(|set| revision(&set.metadata)).fold(0, i64::max),
        number => number,
    };
    let (name, mut changed) = (name(&deployment.metadata), deployment.clone());
    changed.metadata.annotations.get_or_insert_default().remove(ROLLBACK_TO);
    let (level, reason, message) = match old.iter().chain(new).find(|set| revision(&set.metadata) == wanted) {
        _ if wanted == 0 => (Level::Warning, NOT_FOUND, "Unable to find last revision.".to_owned()),
        None => (Level::Warning, NOT_FOUND, "Unable to find the revision to rollback to.".to_owned()),
        Some(set) if has_template(deployment, set) => {
            let message = format!("The rollback revision contains the same template as current deployment {name:?}");
            (Level::Warning, "DeploymentRollbackTemplateUnchanged", message)
        }
        Some(set) => {
            restore(&mut changed, set);
            (Level::Normal, "DeploymentRollback", format!("Rolled back deployment {name:?} to revision {wanted}"))
        }
    };
    Some(Rollback { deployment: changed, level, reason, message })
}
