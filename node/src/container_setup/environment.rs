//! Computes the environment variables of a container. Pure: the objects that they refer to are fetched before
//! ([`super::sources`]).

use super::env_files::FileValues;
use super::fields::{self, Addresses};
use super::services;
use super::sources::{Kind, Sources};
use crate::options::Capacity;
use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, Service};
use std::collections::{BTreeMap, BTreeSet};

/// Longest text after its references are replaced. The kernel accepts no longer argument or variable
/// (`MAX_ARG_STRLEN`).
pub(crate) const TEXT_BYTES_MAX: usize = 128 << 10;
/// Longest environment. The kernel accepts no more for the arguments and the environment of a program together.
pub(super) const ENVIRONMENT_BYTES_MAX: usize = 6 << 20;
/// Memory of a variable besides its name and value. With `envFrom` and prefixes, a small pod can define a million tiny ones.
const VARIABLE_BYTES: usize = size_of::<(String, String)>();
/// Size of an argument besides its text, as the kernel counts it: a pointer and the final zero.
const WORD_BYTES: usize = 9;

/// Names and values of environment variables, in order.
pub type Environment = Vec<(String, String)>;

/// Inputs of [`environment`].
pub struct Inputs<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    /// ConfigMaps and secrets that the container refers to.
    pub sources: &'a Sources,
    pub files: &'a FileValues,
    /// Services whose addresses the container gets.
    pub services: &'a [Service],
    pub addresses: &'a Addresses,
    pub capacity: &'a Capacity,
}

/// ConfigMaps and secrets that a container's environment refers to.
pub fn references(container: &Container) -> BTreeSet<(Kind, String)> {
    let mut wanted = BTreeSet::new();
    for from in container.env_from.iter().flatten() {
        wanted.extend(from.config_map_ref.iter().map(|one| (Kind::ConfigMap, one.name.clone())));
        wanted.extend(from.secret_ref.iter().map(|one| (Kind::Secret, one.name.clone())));
    }
    for from in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        wanted.extend(from.config_map_key_ref.iter().map(|one| (Kind::ConfigMap, one.name.clone())));
        wanted.extend(from.secret_key_ref.iter().map(|one| (Kind::Secret, one.name.clone())));
    }
    wanted
}

/// Returns the variables in this order: `envFrom`, `env`, services. The variables of services replace no others.
///
/// # Errors
/// A required object or key is missing, or the environment is too long. This is the message of
/// `CreateContainerConfigError`.
pub fn environment(inputs: &Inputs<'_>) -> Result<Environment, String> {
    let spec = inputs.pod.spec.as_ref();
    let links = spec.and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let namespace = inputs.pod.metadata.namespace.as_deref().unwrap_or_default();
    let service_variables = services::variables(inputs.services, namespace, links);
    let mut result = Variables::default();
    for from in inputs.container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        let references = from.config_map_ref.iter().map(|one| (Kind::ConfigMap, &one.name, one.optional));
        let references = references.chain(from.secret_ref.iter().map(|one| (Kind::Secret, &one.name, one.optional)));
        for (kind, name, optional) in references {
            for (key, value) in inputs.sources.data(kind, name, optional.unwrap_or(false))?.into_iter().flatten() {
                let name = format!("{prefix}{key}");
                match std::str::from_utf8(value) {
                    Ok(value) if is_name(&name) => result.set(name, value.to_owned())?,
                    _ => result.count(name.len() + value.len())?,
                }
            }
        }
    }
    for variable in inputs.container.env.iter().flatten() {
        if let Some(value) = value(inputs, variable, &mut result, &service_variables)? {
            result.set(variable.name.clone(), value)?;
        }
    }
    for (name, value) in service_variables {
        if !result.values.contains_key(&name) {
            result.set(name, value)?;
        }
    }
    Ok(result.in_order())
}

/// A text became too long when its references were replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("longer than {} bytes after its references were replaced", TEXT_BYTES_MAX)]
pub struct TooLong;

/// Replaces `$(NAME)` with the value from `lookup`. `$$` becomes a single `$`, and unknown names stay as they are.
///
/// # Errors
/// The result is too long. Without a limit, ten short variables that repeat one another could fill the memory.
pub fn expand(text: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<String, TooLong> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    // No reference begins after the last bracket. Without this check, a text of many `$(` would be searched to its end for
    // each of them.
    let last_bracket = text.rfind(')').unwrap_or(0);
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(next) = after.strip_prefix('$') {
            out.push('$');
            rest = next;
        } else if text.len() - after.len() < last_bracket
            && let Some((name, next)) = after.strip_prefix('(').and_then(|inner| inner.split_once(')'))
        {
            match lookup(name) {
                Some(value) if out.len() + value.len() > TEXT_BYTES_MAX => return Err(TooLong),
                Some(value) => out.push_str(&value),
                None => out.push_str(&format!("$({name})")),
            }
            rest = next;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Calls [`expand`] for each word of a command.
///
/// # Errors
/// One word is too long, or all together are longer than `bytes_max`.
pub(crate) fn expand_command<'a>(
    words: impl IntoIterator<Item = &'a mut String>,
    bytes_max: usize,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<(), String> {
    let mut bytes = 0;
    for word in words {
        *word = expand(word, &lookup).map_err(|error| format!("an argument of the command is {error}"))?;
        bytes += WORD_BYTES + word.len();
        if bytes > bytes_max {
            return Err(format!("the command is longer than {bytes_max} bytes after its references were replaced"));
        }
    }
    Ok(())
}

#[derive(Default)]
struct Variables {
    order: Vec<String>,
    values: BTreeMap<String, String>,
    /// Memory of all variables so far, including those that were replaced or skipped. It also limits the work.
    bytes: usize,
}

impl Variables {
    fn count(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes += VARIABLE_BYTES + bytes;
        if self.bytes > ENVIRONMENT_BYTES_MAX {
            return Err(format!("the environment is longer than {ENVIRONMENT_BYTES_MAX} bytes"));
        }
        Ok(())
    }

    fn set(&mut self, name: String, value: String) -> Result<(), String> {
        self.count(name.len() + value.len())?;
        if self.values.insert(name.clone(), value).is_none() {
            self.order.push(name);
        }
        Ok(())
    }

    fn in_order(mut self) -> Environment {
        let values = &mut self.values;
        self.order.into_iter().filter_map(|name| values.remove_entry(&name)).collect()
    }
}

/// Computes the value of a variable; `None` if the variable is optional and its source is missing.
fn value(
    inputs: &Inputs<'_>,
    variable: &EnvVar,
    known: &mut Variables,
    service_variables: &BTreeMap<String, String>,
) -> Result<Option<String>, String> {
    let Some(from) = &variable.value_from else {
        let text = variable.value.as_deref().unwrap_or_default();
        let lookup = |name: &str| known.values.get(name).or_else(|| service_variables.get(name)).cloned();
        let expanded = expand(text, lookup).map_err(|error| format!("the value of {} is {error}", variable.name))?;
        return Ok(Some(expanded));
    };
    let namespace = inputs.pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(field) = &from.field_ref {
        return fields::field(inputs.pod, inputs.addresses, &field.field_path).map(Some);
    }
    if let Some(resource) = &from.resource_field_ref {
        return fields::resource(inputs.pod, &inputs.container.name, resource, inputs.capacity).map(Some);
    }
    if let Some(selector) = &from.file_key_ref {
        return Ok(inputs.files.get(selector).cloned());
    }
    let (kind, name, key, optional) = match (&from.config_map_key_ref, &from.secret_key_ref) {
        (Some(one), _) => (Kind::ConfigMap, &one.name, &one.key, one.optional),
        (None, Some(one)) => (Kind::Secret, &one.name, &one.key, one.optional),
        (None, None) => return Err(format!("environment variable {:?} has an unknown source", variable.name)),
    };
    let optional = optional.unwrap_or(false);
    let bytes = inputs.sources.data(kind, name, optional)?.and_then(|data| data.get(key));
    match bytes.and_then(|bytes| std::str::from_utf8(bytes).ok()) {
        Some(text) => Ok(Some(text.to_owned())),
        None if !optional && bytes.is_some() => {
            Err(format!("the value of key {key} in {} {namespace}/{name} is not UTF-8", kind.name()))
        }
        None if !optional => Err(format!("couldn't find key {key} in {} {namespace}/{name}", kind.name())),
        // A skipped value counts for the limit, because the check for UTF-8 may have read all of it.
        None => known.count(bytes.map_or(0, Vec::len)).map(|()| None),
    }
}

/// True if `name` consists of printable ASCII characters without `=`.
fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| (0x20..0x7f).contains(&byte) && byte != b'=')
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn sources() -> Sources {
        let config = serde_json::from_value(json!({"data": {"k": "v", "l": "w"}})).unwrap();
        let secret = serde_json::from_value(json!({"data": {"pw": "aHVudGVyMg=="}})).unwrap();
        let mut sources = Sources::default();
        sources.insert_config_map("cm", Some(config));
        sources.insert_config_map("gone", None);
        sources.insert_secret("s", Some(secret));
        sources.insert_secret("gone", None);
        sources.insert_secret(
            "binary",
            Some(serde_json::from_value(json!({"data": {"k": "////".repeat(10_000)}})).unwrap()),
        );
        sources
    }

    fn run(container: Value) -> Result<String, String> {
        let mut container = container;
        container["name"] = json!("c");
        let pod: Pod = serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "ns"}, "spec": {"containers": [container.clone()]}}),
        )
        .unwrap();
        let services: Vec<Service> = serde_json::from_value(json!([{"metadata": {"name": "kubernetes", "namespace":
            "default"}, "spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 443, "name": "https"}]}}]))
        .unwrap();
        let capacity = Capacity { milli_cpu: 1, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 1 };
        let variables = environment(&Inputs {
            pod: &pod,
            container: &serde_json::from_value(container).unwrap(),
            sources: &sources(),
            files: &FileValues::default(),
            services: &services,
            addresses: &Addresses { host_ips: vec!["1.1.1.1".into()], pod_ips: vec!["2.2.2.2".into()] },
            capacity: &capacity,
        })?;
        let own = variables.iter().filter(|(name, _)| !name.starts_with("KUBERNETES_"));
        Ok(own.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn variables_come_from_all_sources_and_later_ones_win() {
        let config = json!({"configMapKeyRef": {"name": "cm", "key": "k"}});
        let secret = json!({"secretKeyRef": {"name": "s", "key": "pw"}});
        let ip = json!({"fieldRef": {"fieldPath": "status.podIP"}});
        for (container, want) in [
            (
                json!({"env": [{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)-$$(A)-$(X)-$"}]}),
                "A=1 B=1-$(A)-$(X)-$",
            ),
            (json!({"env": [{"name": "A", "valueFrom": config}, {"name": "B", "valueFrom": secret}]}), "A=v B=hunter2"),
            (json!({"env": [{"name": "A", "valueFrom": ip}]}), "A=2.2.2.2"),
            (json!({"env": [{"name": "A", "value": "$(KUBERNETES_SERVICE_HOST)"}]}), "A=10.0.0.1"),
            (
                json!({"envFrom": [{"prefix": "P_", "configMapRef": {"name": "cm"}}], "env": [{"name": "P_k", "value": "x"}]}),
                "P_k=x P_l=w",
            ),
            (json!({"envFrom": [{"secretRef": {"name": "gone", "optional": true}}]}), ""),
            (
                json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "no", "optional": true}}}]}),
                "",
            ),
        ] {
            assert_eq!(run(container.clone()).unwrap(), want, "{container}");
        }
    }

    #[test]
    fn variables_that_repeat_one_another_are_limited() {
        let eight = |name: String| format!("$({name})").repeat(8);
        let mut env = vec![json!({"name": "V0", "value": "x".repeat(8)})];
        env.extend((1..9).map(|level| json!({"name": format!("V{level}"), "value": eight(format!("V{}", level - 1))})));
        let error = run(json!({ "env": env })).expect_err("134 MB from 500 bytes");
        assert_eq!(error, "the value of V5 is longer than 131072 bytes after its references were replaced");
        let long = json!({"name": "L", "value": "x".repeat(100_000)});
        let same = (0..100).map(|number| json!({"name": format!("N{number}"), "value": "$(L)"}));
        let error = run(json!({"env": std::iter::once(long).chain(same).collect::<Vec<_>>()})).expect_err("10 MB");
        assert_eq!(error, "the environment is longer than 6291456 bytes");
    }

    #[test]
    fn references_that_do_not_end_are_kept_and_take_linear_time() {
        assert_eq!(expand("$(A)$(B$(", |name| (name == "A").then(|| "1".to_owned())).unwrap(), "1$(B$(");
        let (text, began) = ("$(".repeat(2_000_000), std::time::Instant::now());
        assert_eq!(expand(&text, |_| None).as_ref(), Ok(&text));
        assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    }

    #[test]
    fn missing_objects_and_keys_are_reported_as_by_the_kubelet() {
        for (container, want) in [
            (json!({"envFrom": [{"configMapRef": {"name": "gone"}}]}), "configmap \"gone\" not found"),
            (
                json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "gone", "key": "k"}}}]}),
                "secret \"gone\" not found",
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "no"}}}]}),
                "couldn't find key no in ConfigMap ns/cm",
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "no"}}}]}),
                "couldn't find key no in Secret ns/s",
            ),
        ] {
            assert_eq!(run(container.clone()).unwrap_err(), want, "{container}");
        }
    }

    #[test]
    fn values_that_are_skipped_count_for_the_limit() {
        let run = |count| run(json!({"envFrom": vec![json!({"secretRef": {"name": "binary"}}); count]}));
        assert_eq!(run(1).unwrap(), "");
        assert!(run(1000).is_err());
    }

    #[test]
    fn tiny_variables_count_with_the_memory_that_they_occupy() {
        let mut variables = Variables::default();
        let accepted =
            (0..200_000).take_while(|number| variables.set(number.to_string(), String::new()).is_ok()).count();
        assert!((100_000..150_000).contains(&accepted), "{accepted}");
    }

    #[test]
    fn optional_keys_that_are_not_text_count_for_the_limit() {
        let variable =
            json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": "binary", "key": "k", "optional": true}}});
        let run = |count: usize| run(json!({"env": vec![variable.clone(); count]}));
        assert_eq!(run(1).unwrap(), "");
        assert!(run(1000).is_err());
    }

    #[test]
    fn the_error_for_a_binary_value_names_its_cause() {
        let variable = json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": "binary", "key": "k"}}});
        let error = run(json!({"env": [variable]})).unwrap_err();
        assert_eq!(error, "the value of key k in Secret ns/binary is not UTF-8");
    }
}
