//! Gets credentials for image registries from plugins (kubelet: `CredentialProviderConfig`).
//!
//! A plugin that fails is logged and skipped, so that the pull is tried with the other credentials or without any.

mod account;
mod cache;
mod config;
mod plugin;

use crate::container_setup::registry;
use account::Account;
use cache::{Cache, Key};
use config::Config;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use node_cri::Credentials;
use parking_lot::Mutex;
use plugin::Logins;
use serde_json::json;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fmt, io};
use tokio::sync::OnceCell;

/// The credential providers of a node, in the order of their configuration.
#[derive(Default)]
pub struct CredentialProviders(Vec<Provider>);

/// Credentials from a plugin.
pub(crate) struct Provided {
    pub(crate) credentials: Credentials,
    /// True if every pod of the node gets them, because they do not depend on a service account.
    pub(crate) is_for_all: bool,
}

/// One run of a plugin. Concurrent pulls of the same image share it.
type Run = OnceCell<Result<Arc<Logins>, String>>;

struct Provider {
    config: Config,
    program: PathBuf,
    cache: Mutex<Cache>,
    runs: Mutex<HashMap<Key, Weak<Run>>>,
}

impl CredentialProviders {
    /// Reads a configuration file, or a folder of them. `programs` is the folder of the plugins.
    ///
    /// # Errors
    /// The configuration is invalid, or a plugin is missing.
    pub fn read(path: &Path, programs: &Path) -> io::Result<Self> {
        let mut providers = Vec::new();
        for config in config::read(path).map_err(io::Error::other)? {
            let program = std::path::absolute(programs)?.join(&config.name);
            if !program.is_file() {
                return Err(io::Error::other(format!("plugin binary executable {} did not exist", program.display())));
            }
            providers.push(Provider { config, program, cache: Mutex::default(), runs: Mutex::default() });
        }
        Ok(Self(providers))
    }

    /// Returns the credentials for an image, in the order in which to try them.
    pub(crate) async fn provide(&self, client: &Client, pod: &Pod, image: &str) -> Vec<Provided> {
        let (repository, mut provided) = (registry::repository(image), Vec::new());
        for provider in &self.0 {
            match provider.provide(client, pod, &repository).await {
                Ok(more) => provided.extend(more),
                Err(error) => {
                    let name = provider.config.name.as_str();
                    tracing::warn!(provider = name, image, %error, "failed to get credentials for an image");
                }
            }
        }
        provided
    }
}

impl fmt::Debug for CredentialProviders {
    /// Omits arguments, environment and cache, which can contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|provider| &provider.program)).finish()
    }
}

impl Provider {
    async fn provide(&self, client: &Client, pod: &Pod, repository: &str) -> Result<Vec<Provided>, String> {
        if !self.config.match_images.iter().any(|pattern| registry::matches_repository(pattern, repository)) {
            return Ok(Vec::new());
        }
        let mut account = None;
        if let Some(attributes) = &self.config.token_attributes {
            account = Account::fetch(client, pod, attributes).await?;
            if account.is_none() && attributes.require_service_account {
                return Ok(Vec::new());
            }
        }
        let scope = account.as_ref().map(|account| account.scope.clone()).unwrap_or_default();
        let key = Key { scope, subject: repository.to_owned() };
        let cached = self.cache.lock().get(&key);
        let logins = match cached {
            Some(logins) => logins,
            None => {
                let run = self.shared_run(&key);
                let outcome = run.get_or_init(|| self.run(client, pod, account.as_ref(), &key)).await;
                outcome.clone()?
            }
        };
        let entries = logins.iter().map(|(pattern, login)| (pattern.clone(), json!(login)));
        let (selected, is_for_all) = (registry::select(repository, entries), account.is_none());
        Ok(selected.into_iter().map(|credentials| Provided { credentials, is_for_all }).collect())
    }

    /// The run in progress for this key, or a new one.
    fn shared_run(&self, key: &Key) -> Arc<Run> {
        let mut runs = self.runs.lock();
        runs.retain(|_, run| run.upgrade().is_some_and(|run| !run.initialized()));
        let run: Arc<Run> = runs.get(key).and_then(Weak::upgrade).unwrap_or_default();
        runs.insert(key.clone(), Arc::downgrade(&run));
        run
    }

    async fn run(
        &self,
        client: &Client,
        pod: &Pod,
        account: Option<&Account>,
        key: &Key,
    ) -> Result<Arc<Logins>, String> {
        let version = &self.config.api_version;
        let mut request = json!({ "apiVersion": version, "kind": "CredentialProviderRequest", "image": key.subject });
        let mut token = String::new();
        if let Some(account) = account {
            token = account.token(client, pod).await?;
            request["serviceAccountToken"] = json!(token);
            request["serviceAccountAnnotations"] = json!(account.annotations);
        }
        let response = plugin::call(&self.program, &self.config, &request, plugin::RUN_MAX).await?;
        let logins = Arc::new(response.auth.unwrap_or_default());
        let mut lifetime = response.cache_duration.unwrap_or(self.config.default_cache_duration).0;
        if let Some(account) = account {
            lifetime = account.cache_lifetime(lifetime, logins.values().any(|login| login.password == token))?;
        }
        self.cache.lock().insert(key.widened(response.cache_key_type), Arc::clone(&logins), lifetime);
        Ok(logins)
    }
}

#[cfg(test)]
mod tests;
