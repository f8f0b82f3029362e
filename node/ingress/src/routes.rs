//! Finds the Service for a host and path, and the Secret for a host. Pure. In a conflict the oldest Ingress wins.

use api_client::{Informer, Key};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass, ServiceBackendPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The class that needs no IngressClass, and the controller that other classes can name.
const CLASS: &str = "raftsman";
const CONTROLLER: &str = "raftsman.io/ingress";
/// Maximum number of rules, paths and TLS hosts of a namespace. The Ingress that exceeds it and all newer ones are left out.
/// A host of 8 bytes can take 500 bytes here, and each change rebuilds all routes.
const NAMESPACE_ENTRIES_MAX: usize = 100_000;
/// A longer path counts as several entries, because it is stored twice and compared with each request for its host. The API server
/// limits the length of hosts, but not that of paths.
const ENTRY_PATH_BYTES_MAX: usize = 128;

/// True if the Ingress has one of this proxy's classes, or none while no other controller is the default.
pub fn is_served(ingress: &Ingress, classes: &Informer<IngressClass>) -> bool {
    // If the kind is switched off, the default is unknown.
    let (are_known, classes) = (classes.is_kind_served(), classes.index());
    let is_ours =
        |class: &IngressClass| class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER);
    let is_default = |class: &IngressClass| {
        annotation(&class.metadata, "ingressclass.kubernetes.io/is-default-class") == Some("true")
    };
    let named = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    match named.or(annotation(&ingress.metadata, "kubernetes.io/ingress.class")) {
        Some(name) => classes.get(&Key::new("", name)).map_or(name == CLASS, |class| is_ours(&class)),
        None => are_known && classes.list().iter().all(|class| !is_default(class) || is_ours(class)),
    }
}

/// The keys are host names, wildcards such as `*.example.com`, or empty for all hosts.
#[derive(Default)]
pub(crate) struct Routes {
    hosts: HashMap<String, Host>,
    pub(crate) secrets: HashMap<String, Key>,
}

#[derive(Default)]
struct Host {
    /// The first one that matches applies.
    paths: Vec<Path>,
    default: Option<Target>,
}

impl Host {
    /// The rule for the path as some backends read it: Tomcat removes `;x` from each segment, and Node.js reads `\` as `/`.
    /// `None` if the path has no `;` or backslash, or no rule matches.
    fn rule_for_lenient_backends(&self, path: &str) -> Option<&Path> {
        const BACKSLASHES: [&str; 3] = ["\\", "%5c", "%5C"];
        if !path.contains(';') && !BACKSLASHES.iter().any(|backslash| path.contains(backslash)) {
            return None;
        }
        let names: Vec<&str> =
            path.split('/').map(|part| part.split_once(';').map_or(part, |(name, _)| name)).collect();
        let plain = BACKSLASHES.iter().fold(names.join("/"), |path, backslash| path.replace(backslash, "/"));
        let plain = normalize(&plain);
        self.paths.iter().find(|rule| !rule.is_literal() && is_match(&plain, &rule.normalized, rule.is_exact))
    }
}

struct Path {
    /// A prefix has no final slash.
    path: String,
    normalized: Vec<u8>,
    is_exact: bool,
    target: Target,
}

impl Path {
    /// The higher rank wins. Rules of the same rank that match one request are spellings of the same path.
    fn rank(&self) -> (bool, usize) {
        (self.is_exact, self.normalized.len())
    }

    /// True if the path has a final slash only after normalization, such as `/a/.`. Such a rule applies only to its own spelling,
    /// and leaves `/a/` to the other rules.
    fn is_literal(&self) -> bool {
        self.normalized.ends_with(b"/") && !self.path.ends_with('/')
    }
}

/// A port of a Service. The name is empty for a backend that is another kind of resource.
#[derive(Clone, PartialEq)]
pub(crate) struct Target {
    pub(crate) service: Key,
    pub(crate) port: ServiceBackendPort,
}

impl Routes {
    pub(crate) fn new(mut ingresses: Vec<Arc<Ingress>>) -> Self {
        ingresses.sort_by_key(|ingress| ingress.metadata.creation_timestamp.clone());
        let mut routes = Self::default();
        let mut by_namespace: HashMap<&str, usize> = HashMap::new();
        for ingress in &ingresses {
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let entries = by_namespace.entry(namespace).or_default();
            if *entries > NAMESPACE_ENTRIES_MAX {
                continue;
            }
            *entries += count_entries(ingress);
            if *entries <= NAMESPACE_ENTRIES_MAX {
                routes.add(ingress);
            } else {
                tracing::warn!(namespace, "too many hosts and paths in a namespace; ignoring its newest Ingresses");
            }
        }
        for host in routes.hosts.values_mut() {
            host.paths.sort_by_key(|path| Reverse(path.rank()));
        }
        routes
    }

    /// Only the rules of the most specific host count, so that a rule for all hosts does not get requests for a known one.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Target> {
        if is_pull_from_localhost(host, path) {
            return None;
        }
        let host = for_host(&self.hosts, host)?;
        let lenient = host.rule_for_lenient_backends(path);
        let normalized = normalize(path);
        // The rank of the best rule that matches only the normalized path.
        let mut misspelled: Option<(bool, usize)> = None;
        for rule in host.paths.iter().filter(|rule| is_match(&normalized, &rule.normalized, rule.is_exact)) {
            if misspelled.is_some_and(|rank| rank != rule.rank()) {
                break;
            }
            // The backend gets the original path and may not normalize it, so both forms must match.
            if is_match(path.as_bytes(), rule.path.as_bytes(), rule.is_exact) {
                let is_bypass = lenient.is_some_and(|other| other.rank() > rule.rank() && other.target != rule.target);
                return (!is_bypass).then_some(&rule.target);
            }
            if !rule.is_literal() {
                misspelled = Some(rule.rank());
            }
        }
        host.default
            .as_ref()
            .filter(|default| misspelled.is_none() && lenient.is_none_or(|other| other.target == **default))
    }

    fn add(&mut self, ingress: &Ingress) {
        let (Some(spec), Some(namespace)) = (&ingress.spec, &ingress.metadata.namespace) else { return };
        let target = |backend: &IngressBackend| {
            let service = backend.service.clone().unwrap_or_default();
            Target { service: Key::new(namespace, service.name), port: service.port.unwrap_or_default() }
        };
        let rules = spec.rules.iter().flatten().map(|rule| (rule.host.clone().unwrap_or_default(), &rule.http));
        for (name, http) in rules.chain([(String::new(), &None)]) {
            let host = self.hosts.entry(name).or_default();
            host.default = host.default.take().or(spec.default_backend.as_ref().map(target));
            for rule in http.iter().flat_map(|http| &http.paths) {
                let (path, is_exact) = (rule.path.as_deref().unwrap_or_default(), rule.path_type == "Exact");
                let path = if is_exact { path } else { path.trim_end_matches('/') }.to_owned();
                let normalized = normalize(&path).into_owned();
                host.paths.push(Path { normalized, path, is_exact, target: target(&rule.backend) });
            }
        }
        let mut secrets = HashMap::new();
        for tls in spec.tls.iter().flatten() {
            let Some(secret) = &tls.secret_name else { continue };
            for host in tls.hosts.clone().filter(|hosts| !hosts.is_empty()).unwrap_or_else(|| vec![String::new()]) {
                secrets.entry(host).or_insert(secret);
            }
        }
        for (host, secret) in &secrets {
            self.secrets.entry(host.clone()).or_insert_with(|| Key::new(namespace, *secret));
        }
        // The hosts of the rules get their own entries, so that a newer Ingress cannot replace a wildcard by a more specific name.
        let of_rules = spec.rules.iter().flatten().filter_map(|rule| rule.host.as_ref());
        for host in of_rules.filter(|host| for_host(&secrets, host).is_some()) {
            if let Some(secret) = for_host(&self.secrets, host).cloned() {
                self.secrets.insert(host.clone(), secret);
            }
        }
    }
}

/// The entry for a host name, for the wildcard of its first label, or for all hosts.
pub(crate) fn for_host<'a, T>(entries: &'a HashMap<String, T>, host: &str) -> Option<&'a T> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let wildcard = || entries.get(&format!("*.{}", host.split_once('.')?.1));
    entries.get(&host).or_else(wildcard).or_else(|| entries.get(""))
}

/// True for a request for the manifest of an image such as `localhost/app`. containerd needs no valid certificate from such a registry,
/// so an Ingress in any namespace could replace an imported image of that name.
fn is_pull_from_localhost(host: &str, path: &str) -> bool {
    let is_loopback = || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback());
    path.starts_with("/v2/")
        && path.contains("/manifests/")
        && (host.eq_ignore_ascii_case("localhost") || is_loopback())
}

fn is_match(path: &[u8], rule: &[u8], is_exact: bool) -> bool {
    path.strip_prefix(rule).is_some_and(|rest| rest.is_empty() || (!is_exact && rest.starts_with(b"/")))
}

/// The path as most backends read it: decoded, and without repeated slashes and `.` segments.
fn normalize(path: &str) -> Cow<'_, [u8]> {
    let decoded: Cow<'_, [u8]> = percent_decode_str(path).into();
    if !decoded.windows(2).any(|pair| matches!(pair, [b'/', b'/' | b'.'])) {
        return decoded;
    }
    let mut normalized = Vec::with_capacity(decoded.len());
    for &byte in decoded.iter() {
        if byte == b'/' && normalized.ends_with(b"/.") {
            normalized.pop();
        } else if byte != b'/' || !normalized.ends_with(b"/") {
            normalized.push(byte);
        }
    }
    if normalized.ends_with(b"/.") {
        normalized.pop();
    }
    Cow::Owned(normalized)
}

/// The number of rules, paths and TLS hosts. A long path counts several times.
fn count_entries(ingress: &Ingress) -> usize {
    let Some(spec) = &ingress.spec else { return 0 };
    let rules = spec.rules.iter().flatten().map(|rule| {
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        1 + paths.map(count_path_entries).sum::<usize>()
    });
    let hosts = spec.tls.iter().flatten().map(|tls| tls.hosts.as_ref().map_or(1, |hosts| hosts.len().max(1)));
    rules.chain(hosts).sum()
}

fn count_path_entries(path: &HTTPIngressPath) -> usize {
    path.path.as_deref().unwrap_or_default().len().div_ceil(ENTRY_PATH_BYTES_MAX).max(1)
}

fn annotation<'a>(object: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    object.annotations.as_ref()?.get(key).map(String::as_str)
}
