//! Runs a ValidatingAdmissionPolicy with all of its bindings and parameters.

use super::activation::Activation;
use super::config::Bound;
use super::policy::{Binding, Error, Policy, Validation, denial};
use super::request::Request;
use super::view::View;
use crate::metrics;
use api_machinery::cel;
use api_machinery::status::Status;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Longer results of a `messageExpression` are replaced by the fixed message.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
/// Longer values of audit annotations are cut.
const ANNOTATION_BYTES_MAX: usize = 10 << 10;
/// Different values of one audit annotation, from bindings and parameters. Further ones are dropped.
const ANNOTATION_VALUES_MAX: usize = 32;
/// Length of the list of audited failures. A longer annotation would be cut, and no longer be JSON.
const AUDITED_BYTES_MAX: usize = 60 << 10;

/// The failures of all bindings with the action `Audit`, which share one audit annotation. Once it is half full, further failures
/// have no message, so that long messages cannot hide them.
#[derive(Default)]
pub(super) struct AuditedFailures {
    encoded: Vec<String>,
    bytes: usize,
}

impl AuditedFailures {
    fn add(&mut self, mut failure: Value) {
        let mut encoded = failure.to_string();
        if self.bytes + encoded.len() > AUDITED_BYTES_MAX / 2 {
            failure["message"] = "".into();
            encoded = failure.to_string();
        }
        if self.bytes + encoded.len() <= AUDITED_BYTES_MAX {
            self.bytes += encoded.len() + 1;
            self.encoded.push(encoded);
        }
    }

    pub(super) fn annotate(self, request: &Request<'_>) {
        if !self.encoded.is_empty() {
            let key = "validation.policy.admission.k8s.io/validation_failure";
            request.annotate(|| (key.to_owned(), format!("[{}]", self.encoded.join(","))));
        }
    }
}

/// The result of one evaluation of a policy.
#[derive(Default)]
struct Findings<'p> {
    failures: Vec<Failure<'p>>,
    annotations: Vec<(&'p str, String)>,
    /// The error of a conversion or an audit annotation. It denies the request whatever the actions of the binding are.
    error: Option<String>,
}

struct Failure<'p> {
    /// Position of the validation.
    index: usize,
    reason: &'p str,
    message: String,
}

/// # Errors
/// The first denial.
pub(super) async fn run(
    request: &Request<'_>,
    bound: &Bound,
    object: &Value,
    audited: &mut AuditedFailures,
) -> Result<(), Status> {
    let policy = &*bound.policy;
    let deny = |binding: Option<&Binding>, reason: &str, message: &str| {
        let binding = binding.map(|binding| format!(" with binding '{}'", binding.name)).unwrap_or_default();
        denial(
            request,
            object,
            reason,
            format!("ValidatingAdmissionPolicy '{}'{binding} denied request: {message}", policy.name),
        )
    };
    let (kind, param_kind) = match policy.select(request, object).await {
        Ok(Some(kinds)) => kinds,
        Err(Error::Fatal(status)) => return Err(status),
        Err(Error::Ignorable(error)) if !policy.ignores_failure => return Err(deny(None, "", &error)),
        _ => return Ok(()),
    };
    let (mut denied, mut annotations) = (None, BTreeMap::<&str, BTreeSet<String>>::new());
    for binding in &bound.bindings {
        let (params, mut error) = match binding.select(request, object, param_kind).await {
            Ok(params) => (params, None),
            Err(error) => (Vec::new(), Some(error.ignorable()?)),
        };
        for param in params {
            let view = View::new(request, kind, object).await.map_err(Error::from);
            let findings = match (view, param.read(request).await) {
                (Ok(view), Ok((params, _memory))) => evaluate(policy, &view, &params).await?,
                (Err(Error::Fatal(status)), _) | (_, Err(Error::Fatal(status))) => return Err(status),
                (Err(error), _) | (_, Err(error)) => {
                    Findings { error: Some(error.configuring("binding").to_string()), ..Findings::default() }
                }
            };
            for failure in findings.failures {
                if act(request, binding, &failure, audited) {
                    denied.get_or_insert_with(|| deny(Some(binding), failure.reason, &failure.message));
                }
            }
            for (key, value) in findings.annotations {
                let values = annotations.entry(key).or_default();
                values.extend((values.len() < ANNOTATION_VALUES_MAX).then_some(value));
            }
            error = error.or(findings.error);
        }
        if let Some(error) = error.filter(|_| !policy.ignores_failure) {
            denied.get_or_insert_with(|| deny(Some(binding), "", &error));
        }
    }
    for (key, values) in annotations {
        request.annotate(|| (format!("{}/{key}", policy.name), Vec::from_iter(values).join(", ")));
    }
    denied.map_or(Ok(()), Err)
}

/// Carries out the actions of a binding. Returns true if it denies the request.
fn act(request: &Request<'_>, binding: &Binding, failure: &Failure<'_>, audited: &mut AuditedFailures) -> bool {
    let Failure { index, message, .. } = failure;
    let Binding { name, policy, actions, .. } = binding;
    actions.iter().for_each(|action| metrics::admission::policy_failed(policy, name, action));
    let has = |wanted| actions.iter().any(|action| action == wanted);
    if has("Warn") {
        request.http.warn(format!(
            "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{name}': {message}"
        ));
    }
    if has("Audit") && request.http.audit.is_some() {
        audited.add(json!({"message": message, "policy": policy, "binding": name, "expressionIndex": index,
            "validationActions": actions}));
    }
    has("Deny")
}

async fn evaluate<'p>(policy: &'p Policy, view: &View<'_>, params: &Value) -> Result<Findings<'p>, Status> {
    let mut findings = Findings::default();
    match policy.scope.matches(view, params).await? {
        Ok(true) => {
            policy
                .scope
                .evaluate(view, params, cel::REQUEST_COST_MAX, &mut |values| findings = check(policy, values))
                .await?
        }
        Err(message) if !policy.ignores_failure => findings.failures.push(Failure { index: 0, reason: "", message }),
        _ => {}
    }
    Ok(findings)
}

fn check<'p>(policy: &'p Policy, values: &Activation<'_>) -> Findings<'p> {
    let mut findings = Findings::default();
    for (index, validation) in policy.validations.iter().enumerate() {
        findings.failures.push(match values.eval(&validation.expression) {
            Ok(Value::Bool(true)) => continue,
            Err(_) if policy.ignores_failure => continue,
            Err(message) => Failure { index, reason: "", message },
            Ok(_) => Failure { index, reason: &validation.reason, message: message(validation, values) },
        });
    }
    for (key, expression) in &policy.annotations {
        match values.eval(expression) {
            Ok(Value::String(text)) if !text.trim().is_empty() => {
                findings
                    .annotations
                    .push((key, text[..text.floor_char_boundary(ANNOTATION_BYTES_MAX)].trim().to_owned()));
            }
            Ok(Value::Null | Value::String(_)) => {}
            Ok(_) => {
                findings.error =
                    Some(format!("valueExpression '{}' resulted in unsupported return type", expression.source))
            }
            Err(error) => findings.error = Some(error),
        }
    }
    findings
}

fn message(validation: &Validation, values: &Activation<'_>) -> String {
    let computed = validation.message_expression.as_ref().and_then(|expression| values.eval(expression).ok());
    match computed.as_ref().and_then(Value::as_str).map(str::trim) {
        Some(text) if (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n') => text.to_owned(),
        _ if validation.message.is_empty() => format!("failed expression: {}", validation.expression.source.trim()),
        _ => validation.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_do_not_hide_later_audited_failures() {
        let mut audited = AuditedFailures::default();
        for index in 0..10_000 {
            audited.add(json!({"message": "x".repeat(MESSAGE_BYTES_MAX), "expressionIndex": index}));
        }
        assert!(audited.encoded.len() > 500 && audited.encoded.join(",").len() <= AUDITED_BYTES_MAX);
    }
}
