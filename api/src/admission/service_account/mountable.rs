//! Limits the Secrets that a pod may use to those that its service account lists, if an annotation of the account demands it.
//! As in kube-apiserver, this applies to Secret volumes, environment variables and image pull secrets, not to other volumes.

use crate::resources::core::service_account::ENFORCE_MOUNTABLE_SECRETS;
use api_machinery::{meta, value};
use serde_json::Value;
use std::collections::HashSet;

/// True if the account limits the Secrets of its pods.
pub(super) fn is_enforced(account: &Value) -> bool {
    // The texts that Go's `strconv.ParseBool` accepts as true.
    let annotation = meta::annotation(account, ENFORCE_MOUNTABLE_SECRETS);
    matches!(annotation, Some("1" | "t" | "T" | "true" | "TRUE" | "True"))
}

/// Checks the Secrets of a new pod. The error is kube-apiserver's message.
pub(super) fn check_pod(pod: &Value, account: &Value) -> Result<(), String> {
    let (mountable, owner) = (names(account, "secrets"), meta::name(account));
    for volume in value::items_at(pod, &["spec", "volumes"]) {
        let Some(source) = value::get(volume, &["secret"]) else { continue };
        let name = value::str_or_empty(source, &["secretName"]);
        if !mountable.contains(name) {
            return Err(format!(
                "volume with secret.secretName=\"{name}\" is not allowed because service account {owner} does not reference \
                 that secret"
            ));
        }
    }
    check_containers("init container", pod, "initContainers", account)?;
    check_containers("container", pod, "containers", account)?;
    let pull_secrets = names(account, "imagePullSecrets");
    for (index, secret) in value::items_at(pod, &["spec", "imagePullSecrets"]).iter().enumerate() {
        let name = value::str_or_empty(secret, &["name"]);
        if !pull_secrets.contains(name) {
            return Err(format!(
                "imagePullSecrets[{index}].name=\"{name}\" is not allowed because service account {owner} does not reference \
                 that imagePullSecret"
            ));
        }
    }
    Ok(())
}

/// Checks the environment variables of the containers in one of a pod's lists. `kind` names them in the error.
pub(super) fn check_containers(kind: &str, pod: &Value, list: &str, account: &Value) -> Result<(), String> {
    let (mountable, owner) = (names(account, "secrets"), meta::name(account));
    for container in value::items_at(pod, &["spec", list]) {
        let reject = |name: &str, user: String| {
            Err(format!(
                "{kind} {} with {user} referencing secret.secretName=\"{name}\" is not allowed because service account \
                 {owner} does not reference that secret",
                value::str_or_empty(container, &["name"])
            ))
        };
        for variable in value::items_at(container, &["env"]) {
            let Some(source) = value::get(variable, &["valueFrom", "secretKeyRef"]) else { continue };
            let name = value::str_or_empty(source, &["name"]);
            if !mountable.contains(name) {
                return reject(name, format!("envVar {}", value::str_or_empty(variable, &["name"])));
            }
        }
        for source in value::items_at(container, &["envFrom"]) {
            let Some(source) = value::get(source, &["secretRef"]) else { continue };
            let name = value::str_or_empty(source, &["name"]);
            if !mountable.contains(name) {
                return reject(name, "envFrom".to_owned());
            }
        }
    }
    Ok(())
}

fn names<'a>(account: &'a Value, list: &str) -> HashSet<&'a str> {
    value::items_at(account, &[list]).iter().map(|secret| value::str_or_empty(secret, &["name"])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    // proves: EX-17
    #[test]
    fn a_pod_may_only_use_the_secrets_of_its_account() {
        let account =
            json!({"metadata": {"name": "a"}, "secrets": [{"name": "s"}], "imagePullSecrets": [{"name": "p"}]});
        let env = |secret: &str| json!([{"name": "E", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}]);
        let env_from = |secret: &str| json!([{"secretRef": {"name": secret}}]);
        let pod = |volume: &str, container: Value, pull: &str| {
            json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": volume}}, {"name": "e", "emptyDir": {}}],
                "initContainers": [container], "containers": [container], "imagePullSecrets": [{"name": pull}]}})
        };
        let good = json!({"name": "c", "env": env("s"), "envFrom": env_from("s")});
        assert_eq!(check_pod(&pod("s", good.clone(), "p"), &account), Ok(()));
        let because = "is not allowed because service account a does not reference that";
        for (pod, want) in [
            (pod("x", good.clone(), "p"), format!("volume with secret.secretName=\"x\" {because} secret")),
            (
                pod("s", json!({"name": "c", "env": env("x")}), "p"),
                format!("init container c with envVar E referencing secret.secretName=\"x\" {because} secret"),
            ),
            (
                pod("s", json!({"name": "c", "envFrom": env_from("x")}), "p"),
                format!("init container c with envFrom referencing secret.secretName=\"x\" {because} secret"),
            ),
            (pod("s", good, "s"), format!("imagePullSecrets[0].name=\"s\" {because} imagePullSecret")),
        ] {
            assert_eq!(check_pod(&pod, &account), Err(want));
        }
    }

    #[test]
    fn the_annotation_is_read_as_by_go() {
        let account = |text: &str| json!({"metadata": {"annotations": {ENFORCE_MOUNTABLE_SECRETS: text}}});
        assert!(["1", "t", "true", "True"].iter().all(|text| is_enforced(&account(text))));
        assert!(!["0", "false", "yes", "tRUE", ""].iter().any(|text| is_enforced(&account(text))));
        assert!(!is_enforced(&json!({"metadata": {}})));
    }
}
