//! PodResizeValidator: rejects a resize that the node of the pod can never carry out.

use crate::registry::{Cx, Kind, Registry};
use api_machinery::pod::{Basis, resources};
use api_machinery::quantity::Quantity;
use api_machinery::status::{Cause, Status, reason};
use api_machinery::{amounts, meta, value};
use serde_json::Value;

pub(super) async fn check(registry: &Registry, kind: &Kind, cx: &Cx<'_>, new: &Value) -> Result<(), Status> {
    let name = value::str_or_empty(new, &["spec", "nodeName"]);
    if name.is_empty() {
        return Ok(());
    }
    let forbidden = |why: String| Status::forbidden(kind.resource(), meta::name(new), why);
    let rejected =
        |cause: &str, why| Err(forbidden(why).with_cause(Cause { reason: cause.to_owned(), ..Cause::default() }));
    let node = match super::cluster_object(registry, "nodes", name).await {
        Err(status) if status.reason == reason::NOT_FOUND => return Err(forbidden(format!("node {name:?} not found"))),
        found => found?,
    };
    if let Some(system) = node.label("kubernetes.io/os").filter(|system| *system != "linux") {
        return rejected(
            "UnsupportedPlatform",
            format!("pod resize is only supported on linux nodes, node {name:?} is {system:?}"),
        );
    }
    let node = registry.decode_in_turn(cx.user, &node).await.map_err(Status::internal_error)?;
    let allocatable = amounts::read(&node, &["status", "allocatable"]);
    let mut requests = resources(new, "requests", Basis::Spec);
    amounts::add(&mut requests, &amounts::read(new, &["spec", "overhead"]));
    let lack = |resource: &str, unit: fn(Quantity) -> i64| {
        let [wanted, limit] = [&requests, &allocatable].map(|amounts| amounts.get(resource).copied().map_or(0, unit));
        (wanted > limit).then(|| format!("{resource}, requested: {wanted}, allocatable: {limit}"))
    };
    let lacks: Vec<String> =
        lack("cpu", Quantity::milli_value).into_iter().chain(lack("memory", Quantity::value)).collect();
    if lacks.is_empty() {
        return Ok(());
    }
    rejected("NodeCapacity", format!("node didn't have enough allocatable resources: {}", lacks.join("; ")))
}
