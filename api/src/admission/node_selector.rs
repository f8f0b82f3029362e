//! PodNodeSelector: adds the node selector of a namespace to its pods, and limits the selectors that they may have.

use crate::registry::{Cx, Kind, Registry};
use api_machinery::status::Status;
use api_machinery::{meta, value};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Config {
    /// The allowed labels by namespace, and `clusterDefaultNodeSelector` for namespaces without the annotation.
    #[serde(rename = "podNodeSelectorPluginConfig")]
    selectors: BTreeMap<String, String>,
}

pub(super) async fn create(registry: &Registry, kind: &Kind, cx: &Cx<'_>, pod: &mut Value) -> Result<(), Status> {
    let namespace = super::cluster_object(registry, "namespaces", cx.namespace).await?;
    let namespace = registry.decode_in_turn(cx.user, &namespace).await.map_err(Status::internal_error)?;
    let configured = |key: &str| registry.plugins().node_selectors.selectors.get(key).map_or("", String::as_str);
    let forbidden = |pod: &Value, why: &str| Err(Status::forbidden(kind.resource(), super::name_of(pod), why));
    for (key, wanted) in
        labels(meta::annotation(&namespace, ANNOTATION).unwrap_or(configured("clusterDefaultNodeSelector")))?
    {
        value::set_default(pod, &["spec", "nodeSelector", key], wanted);
        if pod["spec"]["nodeSelector"][key] != wanted {
            return forbidden(pod, "pod node label selector conflicts with its namespace node label selector");
        }
    }
    let allowed = labels(configured(cx.namespace))?;
    let mut own = value::map_at(pod, &["spec", "nodeSelector"]).into_iter().flatten();
    if !allowed.is_empty() && own.any(|(key, value)| allowed.get(key.as_str()).copied() != value.as_str()) {
        return forbidden(pod, "pod node label selector labels conflict with its namespace whitelist");
    }
    Ok(())
}

fn labels(selector: &str) -> Result<BTreeMap<&str, &str>, Status> {
    let pairs =
        selector.split_terminator(',').map(|pair| pair.split_once('=').map(|(key, value)| (key.trim(), value.trim())));
    pairs.collect::<Option<_>>().ok_or_else(|| Status::internal_error(format_args!("invalid selector: {selector}")))
}
