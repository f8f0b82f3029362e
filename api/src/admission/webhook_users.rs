//! The credentials for admission webhooks: the users of the kubeconfig that a WebhookAdmissionConfiguration names.
//!
//! The name of a user selects its webhooks, for example `hook.ns.svc`, `*.example.com:8443` or `*`. All files are read once, at the start.

use super::plugins;
use crate::config::typed;
use crate::outbound::credentials::Credentials;
use api_machinery::value::{items_at, str_or_empty};
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// Longest domain with a port that a wildcard can name. The name of a webhook's Service is not validated and can have megabytes.
const SUFFIX_BYTES_MAX: usize = 260;

#[derive(Debug, Default)]
pub(super) struct Users {
    by_name: HashMap<String, Credentials>,
    /// The user of the current context, for webhooks that no name selects.
    current: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Config {
    #[serde(default)]
    kube_config_file: PathBuf,
}

impl Users {
    pub(super) fn read(settings: Value) -> Result<Self, String> {
        let config: Config = typed(settings, "apiserver.config.k8s.io", "WebhookAdmissionConfiguration")?;
        let path = config.kube_config_file;
        if path.as_os_str().is_empty() {
            return Ok(Self::default());
        }
        if path.is_relative() {
            return Err("kubeConfigFile must be an absolute file path".to_owned());
        }
        let users = plugins::read(&path).and_then(|kubeconfig| Self::new(&kubeconfig, &path));
        users.map_err(|error| format!("{}: {error}", path.display()))
    }

    fn new(kubeconfig: &Value, path: &Path) -> Result<Self, String> {
        let mut read = |file: &str| {
            std::fs::read(path.with_file_name(file)).map_err(|error| format!("failed to read {file}: {error}"))
        };
        let mut by_name = HashMap::new();
        for entry in items_at(kubeconfig, &["users"]) {
            let name = str_or_empty(entry, &["name"]);
            let credentials = Credentials::of_user(&entry["user"], &mut read);
            by_name.insert(name.to_owned(), credentials.map_err(|error| format!("user {name:?}: {error}"))?);
        }
        let contexts = items_at(kubeconfig, &["contexts"]);
        let context = contexts.iter().find(|entry| entry["name"] == kubeconfig["current-context"]);
        Ok(Self { by_name, current: context.and_then(|entry| entry["context"]["user"].as_str()).map(str::to_owned) })
    }

    /// The credentials for a host with an optional port.
    pub(super) fn find(&self, authority: &str) -> Option<&Credentials> {
        names(authority).iter().chain(&self.current).find_map(|name| self.by_name.get(name))
    }
}

/// The names of users that select a server, in kube-apiserver's order. Only for the port 443 a name may omit the port.
fn names(authority: &str) -> Vec<String> {
    let split = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let (host, port) = split.unwrap_or((authority, "443"));
    let without_port = (port == "443").then(|| host.trim_matches(['[', ']']).to_owned());
    let mut found = Vec::new();
    for target in std::iter::once(format!("{host}:{port}")).chain(without_port) {
        found.push(target.clone());
        let suffixes = target.match_indices('.').map(|(at, _)| &target[at..]);
        found.extend(suffixes.filter(|suffix| suffix.len() <= SUFFIX_BYTES_MAX).map(|suffix| format!("*{suffix}")));
    }
    found.push("*".to_owned());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specific_names_come_before_wildcards() {
        for (authority, wanted) in [
            ("a.b.svc:443", "a.b.svc:443 *.b.svc:443 *.svc:443 a.b.svc *.b.svc *.svc *"),
            ("a.io", "a.io:443 *.io:443 a.io *.io *"),
            ("a.io:8443", "a.io:8443 *.io:8443 *"),
            ("[::1]", "[::1]:443 ::1 *"),
        ] {
            assert_eq!(names(authority).join(" "), wanted);
        }
    }

    #[test]
    fn the_names_for_a_host_with_many_dots_need_linear_memory() {
        let authority = format!("{}ns.svc:443", "a.".repeat(5_000));
        let found = names(&authority);
        assert!(found.iter().map(String::len).sum::<usize>() < 10 * authority.len());
        assert!(found.iter().any(|name| name == "*.ns.svc"));
    }
}
