//! The compiled webhooks and policies of the cluster.

use super::policy::{Binding, Policy};
use super::webhook::Webhook;
use crate::admission::webhook_users::Users;
use crate::admission::{Plugin, Plugins};
use api_storage::{StorageError, Stored};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

/// The resources that [`Compiler::compile`] gets the objects of.
pub(super) const RESOURCES: [(&str, Plugin); 6] = [
    ("mutatingwebhookconfigurations", Plugin::MutatingAdmissionWebhook),
    ("validatingwebhookconfigurations", Plugin::ValidatingAdmissionWebhook),
    ("mutatingadmissionpolicies", Plugin::MutatingAdmissionPolicy),
    ("mutatingadmissionpolicybindings", Plugin::MutatingAdmissionPolicy),
    ("validatingadmissionpolicies", Plugin::ValidatingAdmissionPolicy),
    ("validatingadmissionpolicybindings", Plugin::ValidatingAdmissionPolicy),
];

/// Each list is in the order of the names of the objects.
#[derive(Debug)]
pub(super) struct Config {
    pub mutating_policies: Vec<Bound>,
    pub mutating_webhooks: Vec<Arc<Webhook>>,
    pub validating_policies: Vec<Bound>,
    pub validating_webhooks: Vec<Arc<Webhook>>,
}

/// A policy with at least one binding.
#[derive(Debug)]
pub(super) struct Bound {
    pub policy: Arc<Policy>,
    pub bindings: Vec<Arc<Binding>>,
}

/// Compiles only objects that have changed. Other webhooks keep their connections.
#[derive(Debug, Default)]
pub(super) struct Compiler {
    mutating: Phase,
    validating: Phase,
}

#[derive(Debug, Default)]
struct Phase {
    webhooks: Cache<Vec<Arc<Webhook>>>,
    policies: Cache<Policy>,
    bindings: Cache<Binding>,
}

/// By name and resourceVersion.
type Cache<T> = HashMap<(String, i64), Arc<T>>;

impl Compiler {
    /// `None` if no webhook or policy is in effect.
    pub(super) fn compile(
        &mut self,
        objects: &[Vec<Arc<Stored>>; 6],
        plugins: &Plugins,
    ) -> Result<Option<Config>, StorageError> {
        let [mutating_hooks, validating_hooks, mutating, mutating_bindings, validating, validating_bindings] = objects;
        let config = Config {
            mutating_policies: self.mutating.policies(mutating, mutating_bindings)?,
            mutating_webhooks: self.mutating.webhooks(mutating_hooks, &plugins.mutating_users)?,
            validating_policies: self.validating.policies(validating, validating_bindings)?,
            validating_webhooks: self.validating.webhooks(validating_hooks, &plugins.validating_users)?,
        };
        let policies = config.mutating_policies.len() + config.validating_policies.len();
        Ok((policies + config.mutating_webhooks.len() + config.validating_webhooks.len() > 0).then_some(config))
    }
}

impl Phase {
    fn webhooks(&mut self, objects: &[Arc<Stored>], users: &Users) -> Result<Vec<Arc<Webhook>>, StorageError> {
        let all = refresh(&mut self.webhooks, objects, |configuration| Webhook::all(configuration, users))?;
        Ok(all.iter().flat_map(|hooks| hooks.iter().cloned()).collect())
    }

    fn policies(&mut self, policies: &[Arc<Stored>], bindings: &[Arc<Stored>]) -> Result<Vec<Bound>, StorageError> {
        let mut by_policy: HashMap<String, Vec<Arc<Binding>>> = HashMap::new();
        for binding in refresh(&mut self.bindings, bindings, Binding::new)? {
            by_policy.entry(binding.policy.clone()).or_default().push(binding);
        }
        let policies = refresh(&mut self.policies, policies, Policy::new)?.into_iter();
        Ok(policies.filter_map(|policy| Some(Bound { bindings: by_policy.remove(&policy.name)?, policy })).collect())
    }
}

fn refresh<T>(
    cache: &mut Cache<T>,
    objects: &[Arc<Stored>],
    compile: impl Fn(&Value) -> T,
) -> Result<Vec<Arc<T>>, StorageError> {
    let (mut old, mut all) = (std::mem::take(cache), Vec::new());
    for stored in objects {
        let key = (stored.name().to_owned(), stored.resource_version());
        let compiled = match old.remove(&key) {
            Some(compiled) => compiled,
            None => Arc::new(compile(&stored.decode()?)),
        };
        cache.insert(key, Arc::clone(&compiled));
        all.push(compiled);
    }
    Ok(all)
}
