//! Annotations of pods and pod templates that have been replaced by fields, and others with a special meaning.

use crate::resources::check;
use crate::resources::value::{child, existing_mut, items_mut, list, pairs, remove, set, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::{Value, json};
use std::cell::LazyCell;
use std::collections::HashSet;

/// Marks mirror pods: API objects that represent static pods of a node.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
/// Determines the pods that a ReplicaSet deletes first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// Prefix of the annotation with the AppArmor profile of a container; the container's name follows.
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(crate) const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Prefix of the annotation with the seccomp profile of a container; the container's name follows.
pub(crate) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Prefix of the names of profiles that are files on the node.
const LOCAL: &str = "localhost/";
/// Obsolete annotations with init containers, which kube-apiserver drops too.
const INIT_CONTAINERS: [&str; 4] = [
    "pod.alpha.kubernetes.io/init-containers",
    "pod.alpha.kubernetes.io/init-container-statuses",
    "pod.beta.kubernetes.io/init-containers",
    "pod.beta.kubernetes.io/init-container-statuses",
];
const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Removes obsolete annotations of a pod or template.
pub(crate) fn drop_obsolete(object: &mut Value) {
    let Some(metadata) = existing_mut(object, "metadata") else { return };
    let Some(annotations) = existing_mut(metadata, "annotations").and_then(Value::as_object_mut) else { return };
    annotations.retain(|name, _| !INIT_CONTAINERS.contains(&name.as_str()));
    if annotations.is_empty() {
        remove(metadata, "annotations");
    }
}

/// Validates the annotations of a pod or template. `stored` is the metadata of a pod before an update, or null. If its deletion cost
/// is invalid, as in an imported pod, the cost is not validated.
pub(crate) fn validate(metadata: &Value, stored: &Value, spec: &Value, path: &Path, errors: &mut ErrorList) {
    let annotation = |name: &str| metadata["annotations"][name].as_str();
    if let Some(value) = annotation(MIRROR).filter(|_| text(spec, "nodeName").is_empty()) {
        let text = "must set spec.nodeName if mirror pod annotation is set";
        errors.push(Error::invalid(&path.key(MIRROR), value, text));
    }
    if let Some(cost) = annotation(DELETION_COST)
        && !is_deletion_cost(cost)
        && stored["annotations"][DELETION_COST].as_str().is_none_or(is_deletion_cost)
    {
        errors.push(Error::invalid(&path.key(DELETION_COST), cost, "must be a 32bit integer"));
    }
    if let Some(profile) = annotation(SECCOMP) {
        validate_seccomp(profile, &path.child(SECCOMP), errors);
    }
    for (name, profile) in texts(metadata).filter(|(name, _)| name.starts_with(SECCOMP_CONTAINER)) {
        validate_seccomp(profile, &path.child(name.to_owned()), errors);
    }
    let containers = LazyCell::new(|| container_names(spec));
    for (name, profile) in texts(metadata) {
        let Some(container) = name.strip_prefix(APP_ARMOR) else { continue };
        if !containers.contains(container) {
            errors.push(Error::invalid(&path.key(name), container, "container not found"));
        }
        if !matches!(profile, "" | "runtime/default" | "unconfined") && !profile.starts_with(LOCAL) {
            let text = format!("invalid AppArmor profile name: {profile:?}");
            errors.push(Error::invalid(&path.key(name), profile, text));
        }
    }
}

fn is_deletion_cost(text: &str) -> bool {
    text == "0" || (!text.starts_with(['+', '0']) && text.parse::<i32>().is_ok())
}

fn texts(metadata: &Value) -> impl Iterator<Item = (&str, &str)> {
    pairs(metadata, "annotations").filter_map(|(name, value)| Some((name, value.as_str()?)))
}

/// The names of the containers of all types.
fn container_names(spec: &Value) -> HashSet<&str> {
    CONTAINERS.iter().flat_map(|key| list(spec, key)).map(|container| text(container, "name")).collect()
}

fn validate_seccomp(profile: &str, path: &Path, errors: &mut ErrorList) {
    match profile.strip_prefix(LOCAL) {
        Some(local) => check::descending_path(local, path, errors),
        None if matches!(profile, "runtime/default" | "docker/default" | "unconfined") => {}
        None => errors.push(Error::invalid(path, profile, "must be a valid seccomp profile")),
    }
}

/// Copies the AppArmor profiles in the annotations of a new pod to its containers, unless their field is set.
pub(crate) fn apply_app_armor(pod: &mut Value) {
    if !has_profiles(pod) || text(&pod["spec"]["os"], "name") == "windows" {
        return;
    }
    let Value::Object(mut annotations) = pod["metadata"]["annotations"].clone() else { return };
    let of_pod = pod["spec"]["securityContext"]["appArmorProfile"].clone();
    let Some(spec) = existing_mut(pod, "spec") else { return };
    for key in CONTAINERS {
        for container in items_mut(spec, key) {
            // Removed, so that a long profile is not copied to thousands of containers with the same name.
            let named = annotations.remove(&format!("{APP_ARMOR}{}", text(container, "name")));
            let named = named.as_ref().and_then(Value::as_str);
            let Some(profile) = named.and_then(app_armor_profile).filter(|profile| *profile != of_pod) else {
                continue;
            };
            if !container["securityContext"]["appArmorProfile"].is_null() {
                continue;
            }
            if let Some(context) = child(container, "securityContext") {
                set(context, "appArmorProfile", profile);
            }
        }
    }
}

/// True if a pod or template has annotations for seccomp or AppArmor. Few have, and it saves a lookup for each container.
pub(crate) fn has_profiles(pod: &Value) -> bool {
    let is_profile = |name: &str| name == SECCOMP || name.starts_with(SECCOMP_CONTAINER) || name.starts_with(APP_ARMOR);
    pairs(&pod["metadata"], "annotations").any(|(name, _)| is_profile(name))
}

fn app_armor_profile(annotation: &str) -> Option<Value> {
    match (annotation, annotation.strip_prefix(LOCAL)) {
        ("runtime/default", _) => Some(json!({"type": "RuntimeDefault"})),
        ("unconfined", _) => Some(json!({"type": "Unconfined"})),
        (_, Some(local)) if !local.is_empty() && local.trim() == local => {
            Some(json!({"type": "Localhost", "localhostProfile": local}))
        }
        _ => None,
    }
}

/// Validates that the annotations and fields of a new pod or a template have the same seccomp and AppArmor profiles. `path` is that
/// of the spec.
pub(crate) fn validate_profiles(pod: &Value, path: &Path, errors: &mut ErrorList) {
    let (annotations, spec) = (&pod["metadata"]["annotations"], &pod["spec"]);
    if !has_profiles(pod) {
        return;
    }
    let field = |owner: &Path, name: &'static str| owner.child("securityContext").child(name);
    let containers = |prefix: &'static str| {
        let all = CONTAINERS.into_iter().flat_map(|key| list(spec, key).iter().enumerate().map(move |one| (key, one)));
        all.filter_map(move |(key, (index, container))| {
            let annotation = annotations[format!("{prefix}{}", text(container, "name"))].as_str()?;
            Some((annotation, container, path.child(key).index(index)))
        })
    };
    let of_pod = annotations[SECCOMP].as_str().map(|annotation| (annotation, spec, path.clone()));
    for (annotation, owner, path) in of_pod.into_iter().chain(containers(SECCOMP_CONTAINER)) {
        let annotation = if annotation == "docker/default" { "runtime/default" } else { annotation };
        let profile = &owner["securityContext"]["seccompProfile"];
        errors.extend(mismatch("seccomp", annotation, profile, &field(&path, "seccompProfile")));
    }
    if text(&spec["os"], "name") == "windows" {
        return;
    }
    for (annotation, container, path) in containers(APP_ARMOR) {
        // Thousands of containers with the same name would each compare a long annotation with the profile of the pod.
        if errors.is_full() {
            return;
        }
        let own = &container["securityContext"]["appArmorProfile"];
        let profile = if own.is_null() { &spec["securityContext"]["appArmorProfile"] } else { own };
        errors.extend(mismatch("apparmor", annotation, profile, &field(&path, "appArmorProfile")));
    }
}

/// The error for an annotation that names another profile than the field at `path`.
fn mismatch(module: &str, annotation: &str, profile: &Value, path: &Path) -> Option<Error> {
    let local = annotation.strip_prefix(LOCAL);
    let (key, part) = match text(profile, "type") {
        "Unconfined" if annotation != "unconfined" => ("type", "type"),
        "RuntimeDefault" if annotation != "runtime/default" => ("type", "type"),
        "Localhost" if local.is_none() => ("type", "type"),
        "Localhost" if local != profile["localhostProfile"].as_str() => ("localhostProfile", "profile"),
        _ => return None,
    };
    Some(Error::forbidden(&path.child(key), format!("{module} {part} in annotation and field must match")))
}

/// Rejects changes of the mirror pod annotation and of AppArmor annotations.
pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::of(&["metadata", "annotations"]);
    let fixed = |name: &str| match name {
        MIRROR => Some("mirror pod annotation"),
        _ => name.starts_with(APP_ARMOR).then_some("AppArmor annotations"),
    };
    let (new, old) = (&new["metadata"], &old["metadata"]);
    for (name, value) in texts(old) {
        if let Some(what) = fixed(name).filter(|_| new["annotations"][name].as_str() != Some(value)) {
            errors.push(Error::forbidden(&path.key(name), format!("may not remove or update {what}")));
        }
    }
    for (name, _) in texts(new) {
        if let Some(what) = fixed(name).filter(|_| old["annotations"][name].is_null()) {
            errors.push(Error::forbidden(&path.key(name), format!("may not add {what}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::core::pod::Pod;
    use crate::resources::core::pod_template::PodTemplate;
    use crate::resources::testing::{errors_of, messages};

    fn pod(annotations: Value) -> Value {
        json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "c"}]}})
    }

    fn rejections(annotations: Value) -> Vec<String> {
        let (pod, mut errors) = (pod(annotations), ErrorList::new());
        validate(&pod["metadata"], &Value::Null, &pod["spec"], &Path::root("a"), &mut errors);
        messages(errors)
    }

    // proves: AM-33
    #[test]
    fn annotations_with_a_special_meaning_are_validated() {
        assert_eq!(
            rejections(
                json!({MIRROR: "x", DELETION_COST: "01", SECCOMP: "x", format!("{SECCOMP_CONTAINER}z"): "localhost//a",
                format!("{APP_ARMOR}z"): "x"})
            ),
            [
                "a[kubernetes.io/config.mirror]: Invalid value: \"x\": must set spec.nodeName if mirror pod annotation is set",
                "a[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"01\": must be a 32bit integer",
                "a.seccomp.security.alpha.kubernetes.io/pod: Invalid value: \"x\": must be a valid seccomp profile",
                "a.container.seccomp.security.alpha.kubernetes.io/z: Invalid value: \"/a\": must be a relative path",
                "a[container.apparmor.security.beta.kubernetes.io/z]: Invalid value: \"z\": container not found",
                "a[container.apparmor.security.beta.kubernetes.io/z]: Invalid value: \"x\": invalid AppArmor profile \
                 name: \"x\"",
            ]
        );
        let good = json!({DELETION_COST: "-5", SECCOMP: "docker/default", format!("{APP_ARMOR}c"): "localhost/p"});
        assert_eq!(rejections(good), [""; 0]);
    }

    // proves: AM-33
    #[test]
    fn the_app_armor_annotation_sets_the_field_and_is_immutable() {
        let key = format!("{APP_ARMOR}c");
        let context = |annotation: &str| {
            let mut pod = pod(json!({key.as_str(): annotation}));
            apply_app_armor(&mut pod);
            pod["spec"]["containers"][0]["securityContext"]["appArmorProfile"].clone()
        };
        assert_eq!(context("runtime/default"), json!({"type": "RuntimeDefault"}));
        assert_eq!(context("localhost/p"), json!({"type": "Localhost", "localhostProfile": "p"}));
        assert_eq!(context("localhost/"), Value::Null);

        let mut both = pod(json!({key.as_str(): "localhost/p"}));
        let disagreement = |pod: &Value| {
            let mut errors = ErrorList::new();
            validate_profiles(pod, &Path::root("spec"), &mut errors);
            messages(errors)
        };
        let field = "spec.containers[0].securityContext.appArmorProfile";
        both["spec"]["containers"][0]["securityContext"] = json!({"appArmorProfile": {"type": "Unconfined"}});
        assert_eq!(
            disagreement(&both),
            [format!("{field}.type: Forbidden: apparmor type in annotation and field must match")]
        );
        both["spec"]["containers"][0]["securityContext"]["appArmorProfile"] =
            json!({"type": "Localhost", "localhostProfile": "q"});
        assert_eq!(
            disagreement(&both),
            [format!("{field}.localhostProfile: Forbidden: apparmor profile in annotation and field must match")]
        );
        both["spec"]["containers"][0]["securityContext"]["appArmorProfile"]["localhostProfile"] = json!("p");
        assert_eq!(disagreement(&both), [""; 0]);

        let mut errors = ErrorList::new();
        validate_update(&pod(json!({MIRROR: "x"})), &both, &mut errors);
        assert_eq!(
            messages(errors),
            [
                format!("metadata.annotations[{key}]: Forbidden: may not remove or update AppArmor annotations"),
                format!("metadata.annotations[{MIRROR}]: Forbidden: may not add mirror pod annotation"),
            ]
        );
    }

    /// A pod whose spec and container have this security context.
    fn secured(annotations: Value, context: &Value) -> Value {
        json!({"metadata": {"annotations": annotations}, "spec": {"securityContext": context,
            "containers": [{"name": "c", "image": "i", "securityContext": context}]}})
    }

    #[test]
    fn a_seccomp_annotation_must_match_its_field() {
        let local = json!({"type": "Localhost", "localhostProfile": "p"});
        let (other_type, other_profile) =
            ("type: Forbidden: seccomp type", "localhostProfile: Forbidden: seccomp profile");
        for (annotation, profile, error) in [
            ("unconfined", &Value::Null, None),
            ("unconfined", &json!({"type": "Unconfined"}), None),
            ("docker/default", &json!({"type": "RuntimeDefault"}), None),
            ("localhost/p", &local, None),
            ("unconfined", &json!({"type": "RuntimeDefault"}), Some(other_type)),
            ("runtime/default", &json!({"type": "Unconfined"}), Some(other_type)),
            ("runtime/default", &local, Some(other_type)),
            ("localhost/q", &local, Some(other_profile)),
        ] {
            for (key, owner) in [(SECCOMP.to_owned(), "spec"), (format!("{SECCOMP_CONTAINER}c"), "spec.containers[0]")]
            {
                let pod = secured(json!({key: annotation}), &json!({"seccompProfile": profile}));
                let message = |error| {
                    format!("{owner}.securityContext.seccompProfile.{error} in annotation and field must match")
                };
                assert_eq!(errors_of(&Pod, pod), Vec::from_iter(error.map(message)), "{annotation} {profile}");
            }
        }
    }

    #[test]
    fn the_profiles_in_the_annotations_of_a_template_must_match_its_fields() {
        let context =
            json!({"seccompProfile": {"type": "RuntimeDefault"}, "appArmorProfile": {"type": "RuntimeDefault"}});
        let template = secured(json!({SECCOMP: "unconfined", format!("{APP_ARMOR}c"): "unconfined"}), &context);
        assert_eq!(
            errors_of(&PodTemplate, json!({"template": template})),
            [
                "template.spec.securityContext.seccompProfile.type: Forbidden: seccomp type in annotation and field must match",
                "template.spec.containers[0].securityContext.appArmorProfile.type: Forbidden: apparmor type in annotation and \
                 field must match",
            ]
        );
    }

    #[test]
    fn obsolete_init_container_annotations_are_dropped() {
        let mut pod = pod(json!({"pod.alpha.kubernetes.io/init-containers": "x", "a": "b"}));
        drop_obsolete(&mut pod);
        assert_eq!(pod["metadata"]["annotations"], json!({"a": "b"}));
    }

    /// Regression test: each container compared both profiles, which took minutes for these lengths.
    #[test]
    fn long_profiles_are_not_compared_when_the_list_of_errors_is_full() {
        let local = "p".repeat(32 << 20);
        let mut pod = pod(json!({format!("{APP_ARMOR}c"): format!("{LOCAL}{local}")}));
        pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": local}});
        pod["spec"]["containers"] = vec![json!({"name": "c"}); 50_000].into();
        let path = Path::root("spec");
        let mut errors: ErrorList = (0..50_000).map(|index| Error::duplicate(&path.index(index), "c")).collect();
        let before = errors.len();
        validate_profiles(&pod, &path, &mut errors);
        assert_eq!(errors.len(), before);
    }
}
