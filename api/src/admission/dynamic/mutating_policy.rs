//! Runs a MutatingAdmissionPolicy with all of its bindings and parameters.

use super::Rounds;
use super::config::Bound;
use super::environment::Purpose;
use super::policy::{Binding, Error, Policy, denial};
use super::request::Request;
use super::view::View;
use api_machinery::patch::{self, JsonPatchError};
use api_machinery::status::Status;
use api_machinery::{apply, cel};
use serde_json::Value;

/// Runs the policies of one round. As in kube-apiserver, all are selected by the name and the labels from before the first mutation.
pub(super) async fn run_all(
    request: &Request<'_>,
    policies: &[Bound],
    object: &mut Value,
    rounds: &mut Rounds,
) -> Result<(), Status> {
    if object.is_null() || policies.is_empty() {
        return Ok(());
    }
    let metadata = &object["metadata"];
    let original = serde_json::json!({"metadata": {"name": metadata["name"], "labels": metadata["labels"]}});
    for bound in policies {
        run(request, bound, &original, object, rounds).await?;
    }
    Ok(())
}

async fn run(
    request: &Request<'_>,
    bound: &Bound,
    original: &Value,
    object: &mut Value,
    rounds: &mut Rounds,
) -> Result<(), Status> {
    let policy = &*bound.policy;
    let selected = policy.select(request, original).await;
    let Some((kind, param_kind)) = tolerate(request, object, policy, None, selected)? else { return Ok(()) };
    for binding in &bound.bindings {
        let params = binding.select(request, original, param_kind).await;
        for param in tolerate(request, object, policy, Some(binding), params)? {
            let id = format!("{}/{}/{}", policy.name, binding.name, param.name());
            if !rounds.is_due(&id) {
                continue;
            }
            let read = param.read(request).await.map(Some);
            let Some((params, _memory)) = tolerate(request, object, policy, Some(binding), read)? else { continue };
            let mut view = View::new(request, kind, object).await?;
            let matches = policy.scope.matches(&view, &params).await?;
            if tolerate(request, object, policy, Some(binding), matches)? {
                mutate(policy, binding, &mut view, &params).await?;
                let changed = view.finish().await?;
                rounds.record(&id, policy.reinvokes, object, Some(changed));
            }
        }
    }
    Ok(())
}

/// Applies the mutations one after another. Each sees the result of the previous one.
async fn mutate(policy: &Policy, binding: &Binding, view: &mut View<'_>, params: &Value) -> Result<(), Status> {
    for (purpose, expression) in &policy.mutations {
        let mut patch = Ok(Value::Null);
        policy
            .scope
            .evaluate(view, params, cel::REQUEST_COST_MAX, &mut |values| patch = values.eval(expression))
            .await?;
        let changed = patch.and_then(|patch| patched(view, *purpose, patch));
        if let Some(changed) = tolerate(view.request, view.original, policy, Some(binding), changed)? {
            view.replace(changed)?;
        }
    }
    Ok(())
}

/// The object with a patch; `None` if a `test` of a JSON patch fails.
fn patched(view: &View<'_>, purpose: Purpose, patch: Value) -> Result<Option<Value>, String> {
    if purpose == Purpose::JsonPatch {
        return match patch::apply_json(patch, &view.object) {
            Err(JsonPatchError::Test(_)) => Ok(None),
            result => result.map(Some).map_err(|error| format!("JSON Patch: {error}")),
        };
    }
    let schema = view.schema();
    let definition = view.definition(&schema).ok_or("the object has no schema")?;
    apply::mutate(&schema, definition, &view.object, &patch)
        .map(Some)
        .map_err(|error| format!("error applying patch: {error}"))
}

/// Applies the failure policy to the result of a step. A step whose failure is ignored has the default result.
fn tolerate<T: Default>(
    request: &Request<'_>,
    object: &Value,
    policy: &Policy,
    binding: Option<&Binding>,
    result: Result<T, impl Into<Error>>,
) -> Result<T, Status> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error.into().ignorable()?,
    };
    if policy.ignores_failure {
        return Ok(T::default());
    }
    let origin = match binding {
        Some(binding) => format!("'{}' with binding '{}'", policy.name, binding.name),
        None => format!("{:?}", policy.name),
    };
    Err(denial(request, object, "", format!("policy {origin} denied request: {error}")))
}
