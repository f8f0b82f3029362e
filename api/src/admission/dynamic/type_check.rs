//! Checks the expressions of each ValidatingAdmissionPolicy against the schemas of the kinds that it names, and reports the
//! result in its status. The result does not affect admission.

use super::GROUP;
use super::environment::Environment;
use super::matching::strings;
use super::policy::{Policy, param_kind};
use crate::bootstrap;
use crate::registry::{Cx, Kind, Kinds, Part, Registry};
use api_machinery::cel::Type;
use api_machinery::status::{Status, reason};
use api_machinery::value::{self, items_at};
use api_storage::ListOptions;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Kinds that a policy is checked against, as in kube-controller-manager. Further ones are skipped.
const KINDS_MAX: usize = 10;
/// Warnings in a status, and the characters of each. The rest is dropped, so that the object fits into the store.
const WARNINGS_MAX: usize = 32;
const WARNING_CHARS_MAX: usize = 4096;

/// Writes the status of the policies that have changed since their last check.
pub(super) async fn report(registry: &Registry) -> Result<(), Status> {
    let Some(kind) = registry.kinds().stored(GROUP, "validatingadmissionpolicies") else { return Ok(()) };
    let failed = |error| kind.status(&error, "");
    let (user, snapshot) = (bootstrap::server(), registry.snapshot());
    let cx = Cx { subresource: Some("status"), ..bootstrap::own_write(&user, "") };
    for stored in kind.store()?.list(ListOptions::default()).await.map_err(failed)?.items {
        let mut policy = stored.decode().map_err(failed)?;
        let generation = value::i64_at(&policy, &["metadata", "generation"]);
        if generation <= value::i64_at(&policy, &["status", "observedGeneration"]) {
            continue;
        }
        let warnings = warnings(&policy, snapshot.kinds());
        let result = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
        value::set(&mut policy, &["status", "typeChecking"], result);
        value::set(&mut policy, &["status", "observedGeneration"], generation);
        match registry.update(kind, &cx, stored.name(), Part::Status, |_| Ok(policy.clone())).await {
            // The change that has caused one of these errors also causes another check.
            Err(status) if !matches!(&*status.reason, reason::CONFLICT | reason::NOT_FOUND) => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

fn warnings(policy: &Value, kinds: &Kinds) -> Vec<Value> {
    let type_of = |kind: &Kind| {
        let schema = kind.schema();
        kind.definition(&schema).map_or(Type::Dyn, |definition| Type::of_definition(&schema, definition))
    };
    let rules = items_at(policy, &["spec", "matchConstraints", "resourceRules"]).iter();
    let rules: Vec<_> =
        rules.map(|rule| ["apiGroups", "apiVersions", "resources"].map(|field| strings(rule, field))).collect();
    let is_named = |kind: &&Kind| {
        let info = &kind.info;
        rules.iter().any(|[groups, versions, resources]| {
            groups.contains(&info.group) && versions.contains(&info.version) && resources.contains(&info.resource)
        })
    };
    let mut found: BTreeMap<(usize, &str), Vec<String>> = BTreeMap::new();
    for kind in kinds.iter().filter(is_named).take(KINDS_MAX) {
        let mut environment = Environment::new(false);
        environment.object = type_of(kind);
        environment.params =
            param_kind(kinds, &policy["spec"]["paramKind"]).map_or(Some(Type::Dyn), |kind| kind.map(type_of));
        for (index, validation) in Policy::compile(policy, environment).validations.into_iter().enumerate() {
            for (field, expression) in
                [("expression", Some(validation.expression)), ("messageExpression", validation.message_expression)]
            {
                if let Some(error) = expression.and_then(|expression| expression.program.err()) {
                    let (info, error) = (&kind.info, error.trim_start_matches("compilation failed: "));
                    found
                        .entry((index, field))
                        .or_default()
                        .push(format!("{}/{}, Kind={}: {error}\n", info.group, info.version, info.kind));
                }
            }
        }
    }
    let warning = |((index, field), errors): ((usize, &str), Vec<String>)| {
        let text: String = errors.join("\n").chars().take(WARNING_CHARS_MAX).collect();
        json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": text})
    };
    found.into_iter().take(WARNINGS_MAX).map(warning).collect()
}
