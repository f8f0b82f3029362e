//! Checks which handlers of the container runtime support user namespaces, and reports their features. Pure.

use k8s_openapi::api::core::v1::{Node, NodeRuntimeHandler};
use node_cri::Handler;
use serde_json::{Value, json};

/// Fails with the kubelet's message unless the handler of this name supports user namespaces, or without a name, any handler.
/// An old runtime reports no handlers, and would ignore the request for a user namespace.
pub(crate) fn require_support(handlers: &[Handler], name: Option<&str>) -> Result<(), String> {
    if handlers.iter().any(|one| one.has_user_namespaces && name.is_none_or(|name| one.name == name)) {
        return Ok(());
    }
    let subject = match name {
        None | Some("") => "runtime".to_owned(),
        Some(name) => format!("RuntimeClass handler {name:?}"),
    };
    let unknown = name.filter(|name| !handlers.is_empty() && handlers.iter().all(|one| one.name != *name));
    let cause = unknown.map(|name| format!(": the handler {name:?} is not known")).unwrap_or_default();
    Err(format!("can't set `spec.hostUsers: false`, {subject} does not support user namespaces{cause}"))
}

/// Returns `runtimeHandlers` for a patch of the node's status, unless the node already has them.
pub(crate) fn changed(handlers: &[Handler], current: Option<&Node>) -> Option<Value> {
    let stored = current.and_then(|node| node.status.as_ref()?.runtime_handlers.as_deref()).unwrap_or_default();
    if stored.len() == handlers.len() && stored.iter().zip(handlers).all(|(old, new)| is_same(old, new)) {
        return None;
    }
    let entry = |one: &Handler| {
        let features = json!({
            "recursiveReadOnlyMounts": one.has_recursive_read_only,
            "userNamespaces": one.has_user_namespaces,
        });
        json!({ "name": one.name, "features": features })
    };
    Some(if handlers.is_empty() { Value::Null } else { handlers.iter().map(entry).collect() })
}

fn is_same(old: &NodeRuntimeHandler, new: &Handler) -> bool {
    let features = old.features.clone().unwrap_or_default();
    old.name.as_deref().unwrap_or_default() == new.name
        && features.user_namespaces.unwrap_or(false) == new.has_user_namespaces
        && features.recursive_read_only_mounts.unwrap_or(false) == new.has_recursive_read_only
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handlers() -> Vec<Handler> {
        let handler = |name: &str, has_user_namespaces| Handler {
            name: name.to_owned(),
            has_user_namespaces,
            ..Handler::default()
        };
        vec![handler("", true), handler("vm", false)]
    }

    #[test]
    fn a_handler_without_support_is_rejected_with_the_kubelets_message() {
        assert_eq!(require_support(&handlers(), Some("")), Ok(()));
        assert_eq!(require_support(&handlers(), None), Ok(()));
        for (handlers, name, subject, cause) in [
            (Vec::new(), Some(""), "runtime", ""),
            (Vec::new(), None, "runtime", ""),
            (handlers(), Some("vm"), "RuntimeClass handler \"vm\"", ""),
            (handlers(), Some("x"), "RuntimeClass handler \"x\"", ": the handler \"x\" is not known"),
        ] {
            let message =
                format!("can't set `spec.hostUsers: false`, {subject} does not support user namespaces{cause}");
            assert_eq!(require_support(&handlers, name), Err(message));
        }
    }

    #[test]
    fn handlers_are_reported_only_if_they_have_changed() {
        assert_eq!(changed(&[], None), None);
        let first = changed(&handlers(), None).unwrap();
        assert_eq!(
            first[0],
            json!({"name": "", "features": {"recursiveReadOnlyMounts": false, "userNamespaces": true}})
        );
        let node: Node = serde_json::from_value(json!({"status": {"runtimeHandlers": first}})).unwrap();
        assert_eq!(changed(&handlers(), Some(&node)), None);
        assert!(changed(&handlers()[..1], Some(&node)).is_some());
        assert_eq!(changed(&[], Some(&node)), Some(Value::Null));
    }
}
