//! Checks that the node can enforce the AppArmor profiles of a pod. Without AppArmor, CRI-O would ignore them.

use crate::pods::observed::containers;
use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::Pod;

/// Rejects a pod that names a profile other than `Unconfined`, unless AppArmor is enabled.
pub(crate) fn rejection(pod: &Pod, is_enabled: bool) -> Option<Rejection> {
    let of_pod = pod.spec.as_ref()?.security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let of_containers = containers(pod).filter_map(|one| one.security_context.as_ref()?.app_armor_profile.as_ref());
    let is_required = of_containers.chain(of_pod).any(|profile| profile.type_ != "Unconfined");
    (is_required && !is_enabled)
        .then(|| Rejection::new("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn a_pod_with_a_profile_needs_app_armor() {
        let context = |kind: &str| json!({"appArmorProfile": {"type": kind}});
        for (of_pod, of_container, is_rejected) in [
            (Value::Null, Value::Null, false),
            (context("Unconfined"), context("Unconfined"), false),
            (context("RuntimeDefault"), Value::Null, true),
            (context("Unconfined"), context("Localhost"), true),
        ] {
            let spec =
                json!({"securityContext": of_pod, "containers": [{"name": "c", "securityContext": of_container}]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(
                [false, true].map(|is_enabled| rejection(&pod, is_enabled).is_some()),
                [is_rejected, false],
                "{spec}"
            );
        }
    }
}
