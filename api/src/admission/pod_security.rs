//! PodSecurity: enforces the Pod Security Standards that the labels of a namespace select, and warns of violations.

use crate::metrics::pod_security::WriteMetrics;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::gotext::quote;
use api_machinery::meta;
use api_machinery::pod_security::{LABEL_PREFIX, Level, Policy, Standard, evaluate};
use api_machinery::status::Status;
use api_machinery::value::{get, items_at, str_or_empty};
use api_storage::{ListOptions, ListRevision, Stored};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Existing pods that are checked when a namespace gets a stricter level; as in kube-apiserver.
const EXISTING_PODS_MAX: usize = 3000;
/// Longest time for these checks; as in kube-apiserver.
const EXISTING_PODS_TIME_MAX: Duration = Duration::from_secs(1);
/// Small pods that are decoded before other requests get their turn.
const TURN_PODS: usize = 20;
/// Subresources that do not change what a pod may do.
const IGNORED: &[&str] = &["binding", "eviction", "status"];

/// Checks a pod, a template of pods or the labels of a namespace. Returns warnings.
///
/// # Errors
/// 403 for a pod that violates the enforced standard, 422 for invalid labels.
pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<Vec<String>, Status> {
    let resource = kind.key();
    if resource == ("", "namespaces") {
        return if cx.subresource.is_none() {
            check_namespace(registry, kind, cx, new, old).await
        } else {
            Ok(Vec::new())
        };
    }
    let is_pod = resource == ("", "pods");
    let template = match resource {
        ("", "pods") => Some(new),
        ("", "podtemplates") => get(new, &["template"]),
        ("", "replicationcontrollers")
        | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => get(new, &["spec", "template"]),
        ("batch", "cronjobs") => get(new, &["spec", "jobTemplate", "spec", "template"]),
        _ => None,
    };
    let Some(template) = template else { return Ok(Vec::new()) };
    let is_ignored = match cx.subresource {
        Some(subresource) => !is_pod || IGNORED.contains(&subresource),
        None => false,
    };
    if is_ignored || (is_pod && old.is_some_and(|old| !has_new_images(new, old))) {
        return Ok(Vec::new());
    }
    let audit = cx.request.and_then(|request| request.audit.as_ref());
    let metrics = WriteMetrics::new(old.is_some(), is_pod, cx.subresource);
    if let Some(reason) = registry.plugins().pod_security.exemption(cx, template) {
        metrics.exemption();
        if let Some(audit) = audit {
            audit.annotate("pod-security.kubernetes.io/exempt", reason);
        }
        return Ok(Vec::new());
    }
    let policy = policy_of(registry, cx.namespace, &metrics).await.inspect_err(|_| metrics.error(true))?;
    if is_pod && let Some(audit) = audit {
        let enforced = policy.map_or(Standard::PRIVILEGED, |policy| policy.enforce);
        audit.annotate("pod-security.kubernetes.io/enforce-policy", enforced.to_string());
    }
    let Some(policy) = policy else {
        if is_pod {
            metrics.evaluation("enforce", Standard::PRIVILEGED, true);
        }
        return Ok(Vec::new());
    };
    let warn = |mode: &str, standard: Standard| {
        let found = evaluate(template, standard)?;
        metrics.evaluation(mode, standard, false);
        Some(format!("would violate PodSecurity {}: {}", quote(&standard.to_string()), found.details))
    };
    // The violation is counted even without an audit log.
    if let Some(text) = warn("audit", policy.audit)
        && let Some(audit) = audit
    {
        audit.annotate("pod-security.kubernetes.io/audit-violations", text);
    }
    if is_pod {
        let violations = evaluate(template, policy.enforce);
        metrics.evaluation("enforce", policy.enforce, violations.is_none());
        if let Some(violations) = violations {
            let why = format!("violates PodSecurity {}: {}", quote(&policy.enforce.to_string()), violations.details);
            return Err(Status::forbidden(kind.resource(), super::name_of(new), why));
        }
    }
    Ok(warn("warn", policy.warn).into_iter().collect())
}

/// The policy of a namespace; `None` if it has no labels for one.
async fn policy_of(registry: &Registry, name: &str, metrics: &WriteMetrics<'_>) -> Result<Option<Policy>, Status> {
    let Some(namespaces) = registry.kinds().stored("", "namespaces") else { return Ok(None) };
    let store = namespaces.store()?;
    let namespace = match store.cached_object(None, name) {
        Some(cached) => cached,
        None => {
            let read = super::cluster_object(registry, "namespaces", name).await;
            read.map_err(|_| Status::internal_error(format_args!("failed to lookup namespace {}", quote(name))))?
        }
    };
    let is_labelled = namespace.labels().any(|(key, _)| key.starts_with(LABEL_PREFIX));
    let config = &registry.plugins().pod_security;
    if !is_labelled && !config.has_defaults() {
        return Ok(None);
    }
    let (policy, errors) = Policy::of(|key| namespace.label(key), |key| config.default_of(key));
    if !errors.is_empty() {
        metrics.error(false);
    }
    Ok(Some(policy))
}

/// True if an update can change what the pod may do: it has other containers or images.
fn has_new_images(new: &Value, old: &Value) -> bool {
    ["containers", "initContainers", "ephemeralContainers"].into_iter().any(|list| {
        let images = |pod| items_at(pod, &["spec", list]).iter().map(|container| str_or_empty(container, &["image"]));
        !images(new).eq(images(old))
    })
}

async fn check_namespace(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<Vec<String>, Status> {
    let of = |namespace: &Value| {
        Policy::of(|key| str_in(namespace, key), |key| registry.plugins().pod_security.default_of(key))
    };
    let (policy, errors) = of(new);
    let before = old.map(of);
    let old_errors = before.as_ref().and_then(|(_, errors)| errors.aggregate());
    if !errors.is_empty() && errors.aggregate() != old_errors {
        return Err(kind.invalid(meta::name(new), &errors));
    }
    let enforce = policy.enforce;
    let needs_no_check = before.as_ref().is_some_and(|(Policy { enforce: old, .. }, _)| {
        enforce.level == Level::Privileged || (enforce.version == old.version && enforce.level <= old.level)
    });
    if needs_no_check {
        return Ok(Vec::new());
    }
    if registry.plugins().pod_security.exempts_namespace(meta::name(new)) {
        let is_default = policy == of(&Value::Null).0;
        return Ok(ignored_labels(new, policy).filter(|_| !is_default).into_iter().collect());
    }
    if old.is_some() { check_existing(registry, cx, meta::name(new), enforce).await } else { Ok(Vec::new()) }
}

/// The warning for an exempt namespace whose labels select a standard.
fn ignored_labels(namespace: &Value, policy: Policy) -> Option<String> {
    let is_labelled = |mode: &str| {
        ["", "-version"].iter().any(|suffix| str_in(namespace, &format!("{LABEL_PREFIX}{mode}{suffix}")).is_some())
    };
    let ignored: Vec<String> = [("enforce", policy.enforce), ("audit", policy.audit), ("warn", policy.warn)]
        .into_iter()
        .filter(|(mode, standard)| standard.level != Level::Privileged && is_labelled(mode))
        .map(|(mode, standard)| format!("{mode}={standard}"))
        .collect();
    let (name, ignored) = (quote(meta::name(namespace)), ignored.join(", "));
    (!ignored.is_empty())
        .then(|| format!("namespace {name} is exempt from Pod Security, and the policy ({ignored}) will be ignored"))
}

fn str_in<'a>(namespace: &'a Value, label: &str) -> Option<&'a str> {
    get(namespace, &["metadata", "labels", label])?.as_str()
}

/// Warnings for the pods in a namespace that violate a standard.
async fn check_existing(
    registry: &Registry,
    cx: &Cx<'_>,
    namespace: &str,
    standard: Standard,
) -> Result<Vec<String>, Status> {
    let Some(kind) = registry.kinds().stored("", "pods") else { return Ok(Vec::new()) };
    let options =
        ListOptions { namespace: Some(namespace.to_owned()), revision: ListRevision::Any, ..ListOptions::default() };
    let pods = kind.store()?.list(options).await.map_err(|error| kind.status(&error, ""))?.items;
    let mut total = pods.len();
    let deadline = Instant::now() + EXISTING_PODS_TIME_MAX;
    let (mut found, mut checked) = (Findings::default(), 0);
    // One pod of each controller comes first, because the others are usually equal.
    let (mut owners, mut others) = (HashSet::new(), Vec::new());
    for (index, pod) in pods.iter().enumerate() {
        if checked == EXISTING_PODS_MAX || Instant::now() >= deadline {
            break;
        }
        wait_to_decode(registry, cx, pod, index).await;
        let object = pod.decode().map_err(|error| kind.status(&error, pod.name()))?;
        if registry.plugins().pod_security.exempts_runtime(&object) {
            total -= 1;
            continue;
        }
        if controller(&object).is_some_and(|uid| !owners.insert(uid.to_owned())) {
            others.push(pod);
            continue;
        }
        found.check(pod, &object, standard);
        checked += 1;
    }
    for (index, pod) in others.into_iter().enumerate() {
        if checked == EXISTING_PODS_MAX || Instant::now() >= deadline {
            break;
        }
        wait_to_decode(registry, cx, pod, index).await;
        found.check(pod, &pod.decode().map_err(|error| kind.status(&error, pod.name()))?, standard);
        checked += 1;
    }
    Ok(found.warnings(namespace, standard, checked, total))
}

async fn wait_to_decode(registry: &Registry, cx: &Cx<'_>, pod: &Stored, index: usize) {
    if (index + 1).is_multiple_of(TURN_PODS) {
        tokio::task::yield_now().await;
    }
    registry.wait_to_parse(cx.user, pod).await;
}

fn controller(pod: &Value) -> Option<&str> {
    let owners = items_at(pod, &["metadata", "ownerReferences"]);
    owners.iter().find(|owner| owner["controller"] == true).map(|owner| str_or_empty(owner, &["uid"]))
}

/// The first pod by name and the number of pods with the same violations.
#[derive(Default)]
struct Findings(BTreeMap<String, (String, usize)>);

impl Findings {
    fn check(&mut self, pod: &Arc<Stored>, object: &Value, standard: Standard) {
        let Some(violations) = evaluate(object, standard) else { return };
        let (first, count) = self.0.entry(violations.reasons).or_insert_with(|| (pod.name().to_owned(), 0));
        if pod.name() < first.as_str() {
            *first = pod.name().to_owned();
        }
        *count += 1;
    }

    fn warnings(self, namespace: &str, standard: Standard, checked: usize, total: usize) -> Vec<String> {
        let mut warnings = Vec::new();
        if checked < total {
            warnings.push(format!(
                "new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"
            ));
        }
        if !self.0.is_empty() {
            let (namespace, standard) = (quote(namespace), quote(&standard.to_string()));
            warnings.push(format!(
                "existing pods in namespace {namespace} violate the new PodSecurity enforce level {standard}"
            ));
        }
        let text = |(reasons, (first, count)): (String, (String, usize))| match count {
            1 => format!("{first}: {reasons}"),
            2 => format!("{first} (and 1 other pod): {reasons}"),
            _ => format!("{first} (and {} other pods): {reasons}", count - 1),
        };
        let mut pods: Vec<String> = self.0.into_iter().map(text).collect();
        pods.sort();
        warnings.extend(pods);
        warnings
    }
}
