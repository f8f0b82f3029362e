//! Compiled admission policies of both kinds, their bindings and their parameters.

use super::activation::Scope;
use super::environment::{Environment, Expression, Purpose};
use super::matching::{Matcher, strings};
use super::request::Request;
use crate::registry::memory::Reserved;
use crate::registry::{Kind, Kinds};
use api_machinery::meta;
use api_machinery::selector::{FieldSelector, LabelSelector};
use api_machinery::status::{Cause, Status, reason};
use api_machinery::value::{get, items_at, str_or_empty};
use api_storage::{ListOptions, ListRevision, Predicate, ReadRevision, StorageError, Stored};
use serde_json::Value;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Policy {
    pub name: String,
    pub matcher: Matcher,
    pub scope: Scope,
    pub ignores_failure: bool,
    pub reinvokes: bool,
    pub validations: Vec<Validation>,
    /// Keys and expressions.
    pub annotations: Vec<(String, Expression)>,
    pub mutations: Vec<(Purpose, Expression)>,
    param_kind: Value,
}

#[derive(Debug)]
pub(super) struct Validation {
    pub expression: Expression,
    pub message: String,
    pub message_expression: Option<Expression>,
    pub reason: String,
}

#[derive(Debug)]
pub(super) struct Binding {
    pub name: String,
    pub policy: String,
    pub actions: Vec<String>,
    matcher: Matcher,
    param_ref: Value,
}

pub(super) struct Param<'a> {
    /// `None` if a policy is evaluated without a parameter.
    object: Option<(&'a Kind, Arc<Stored>)>,
    /// True for the first parameter of a binding.
    is_first: bool,
}

/// Failure of a step of a policy.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// Ends the request whatever the failure policy is: the store has failed, or the memory or the time is used up, which any user
    /// can cause.
    #[error("{0}")]
    Fatal(Status),
    /// The failure policy applies.
    #[error("{0}")]
    Ignorable(String),
}

impl Error {
    /// The message to which the failure policy applies, or else the status that ends the request.
    pub(super) fn ignorable(self) -> Result<String, Status> {
        match self {
            Self::Fatal(status) => Err(status),
            Self::Ignorable(message) => Ok(message),
        }
    }

    /// Adds kube-apiserver's prefix for an error in the configuration of a `policy` or a `binding`.
    pub(super) fn configuring(self, part: &str) -> Self {
        self.ignorable().map_or_else(Self::Fatal, |why| Self::Ignorable(format!("failed to configure {part}: {why}")))
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self::Ignorable(message)
    }
}

/// A 500 is ignorable, because it is also the code for a failed conversion webhook.
/// A failed read of the store gives 500, too, so its caller must return `Fatal` explicitly.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if matches!(status.code, 429 | 503 | 504) { Self::Fatal(status) } else { Self::Ignorable(status.message) }
    }
}

impl Policy {
    pub(super) fn new(object: &Value) -> Self {
        Self::compile(object, Environment::new(object["spec"]["paramKind"].is_object()))
    }

    pub(super) fn compile(object: &Value, mut environment: Environment) -> Self {
        let spec = &object["spec"];
        let items = |name| items_at(spec, &[name]).iter();
        let conditions = environment.conditions(spec);
        let variables = items("variables").map(|variable| environment.declare(variable)).collect();
        let mut compile = |item: &Value, field, purpose| environment.compile(str_or_empty(item, &[field]), purpose);
        let validation = |item: &Value| Validation {
            expression: compile(item, "expression", Purpose::Validation),
            message: str_or_empty(item, &["message"]).trim().to_owned(),
            message_expression: Some(compile(item, "messageExpression", Purpose::Message))
                .filter(|one| !one.source.is_empty()),
            reason: str_or_empty(item, &["reason"]).to_owned(),
        };
        let validations = items("validations").map(validation).collect();
        let annotation = |item: &Value| {
            (str_or_empty(item, &["key"]).to_owned(), compile(item, "valueExpression", Purpose::Annotation))
        };
        let annotations = items("auditAnnotations").map(annotation).collect();
        let mutation = |item: &Value| {
            let (field, purpose) = if item["patchType"] == "JSONPatch" {
                ("jsonPatch", Purpose::JsonPatch)
            } else {
                ("applyConfiguration", Purpose::ApplyConfiguration)
            };
            (purpose, compile(&item[field], "expression", purpose))
        };
        let mutations = items("mutations").map(mutation).collect();
        Self {
            name: meta::name(object).to_owned(),
            matcher: Matcher::of_resources(&spec["matchConstraints"]),
            scope: Scope { conditions, variables, needs: environment.needs },
            ignores_failure: spec["failurePolicy"] == "Ignore",
            reinvokes: spec["reinvocationPolicy"] == "IfNeeded",
            validations,
            annotations,
            mutations,
            param_kind: spec["paramKind"].clone(),
        }
    }

    /// The kind in whose version the policy applies to the request, and the kind of its parameters.
    pub(super) async fn select<'a>(
        &self,
        request: &Request<'a>,
        object: &Value,
    ) -> Result<Option<(&'a Kind, Option<&'a Kind>)>, Error> {
        let kinds = select_kind(&self.matcher, request, object).await.and_then(|kind| {
            let Some(kind) = kind else { return Ok(None) };
            Ok(Some((kind, param_kind(request.served(), &self.param_kind)?)))
        });
        kinds.map_err(|error| error.configuring("policy"))
    }
}

/// As [`Matcher::select`]. A namespace that cannot be read ends the request. The failure policy applies to a missing namespace,
/// and to an invalid selector, which also has the code 500.
async fn select_kind<'a>(matcher: &Matcher, request: &Request<'a>, object: &Value) -> Result<Option<&'a Kind>, Error> {
    match matcher.select(request, object).await {
        Err(status) if status.code >= 500 && matcher.has_valid_selectors() => Err(Error::Fatal(status)),
        outcome => Ok(outcome?),
    }
}

/// The kind that a `paramKind` names; `None` if that is null.
pub(super) fn param_kind<'k>(kinds: &'k Kinds, named: &Value) -> Result<Option<&'k Kind>, String> {
    if named.is_null() {
        return Ok(None);
    }
    let [version, name] = ["apiVersion", "kind"].map(|field| str_or_empty(named, &[field]));
    let found = kinds.iter().find(|kind| kind.info.kind == name && kind.api_version == version);
    found.map(Some).ok_or_else(|| format!("failed to find resource referenced by paramKind: '{version}, Kind={name}'"))
}

impl Binding {
    pub(super) fn new(object: &Value) -> Self {
        let spec = &object["spec"];
        Self {
            name: meta::name(object).to_owned(),
            policy: str_or_empty(spec, &["policyName"]).to_owned(),
            actions: strings(spec, "validationActions"),
            matcher: Matcher::of_resources(&spec["matchResources"]),
            param_ref: spec["paramRef"].clone(),
        }
    }

    /// The parameters with each of which the policy is evaluated; empty if the binding does not apply.
    pub(super) async fn select<'a>(
        &self,
        request: &Request<'_>,
        object: &Value,
        param_kind: Option<&'a Kind>,
    ) -> Result<Vec<Param<'a>>, Error> {
        let params = match (select_kind(&self.matcher, request, object).await, param_kind) {
            (Err(error), _) => Err(error),
            (Ok(None), _) => Ok(Vec::new()),
            (_, Some(kind)) if !self.param_ref.is_null() => self.params(kind, request, object).await,
            _ => Ok(vec![Param { object: None, is_first: true }]),
        };
        params.map_err(|error| error.configuring("binding"))
    }

    async fn params<'a>(&self, kind: &'a Kind, request: &Request<'_>, object: &Value) -> Result<Vec<Param<'a>>, Error> {
        let stored_as =
            kind.strategy.form().and_then(|form| request.registry.kinds().stored(form.group, form.resource));
        let store = stored_as.unwrap_or(kind).store()?;
        let options = self.list_options(kind, request.namespace_name(request.name(object)))?;
        let (namespace, name) = (options.namespace.clone(), str_or_empty(&self.param_ref, &["name"]));
        let mut listed = store.list(options).await.map(|page| page.items);
        // The cache may not have a parameter that was just created. kube-apiserver also reads only a named one again.
        if !name.is_empty() && listed.as_ref().is_ok_and(Vec::is_empty) {
            listed = match store.get(namespace.as_deref(), name, ReadRevision::Consistent).await {
                Err(StorageError::NotFound { .. } | StorageError::BadRequest(_)) => Ok(Vec::new()),
                read => read.map(|stored| vec![stored]),
            };
        }
        let found = match listed {
            Ok(found) => found,
            Err(error) if error.is_unavailable() => return Err(Error::Fatal(kind.status(&error, ""))),
            Err(error) => return Err(Error::Ignorable(error.to_string())),
        };
        if found.is_empty() && self.param_ref["parameterNotFoundAction"] == "Deny" {
            return Err(Error::Ignorable(
                "no params found for policy binding with `Deny` parameterNotFoundAction".into(),
            ));
        }
        let params = found.into_iter().enumerate();
        Ok(params.map(|(index, stored)| Param { object: Some((kind, stored)), is_first: index == 0 }).collect())
    }

    /// The options of the list that returns the parameters.
    fn list_options(&self, kind: &Kind, request_namespace: &str) -> Result<ListOptions, String> {
        let [name, namespace] = ["name", "namespace"].map(|field| str_or_empty(&self.param_ref, &[field]));
        let namespace = match (kind.info.namespaced, namespace, request_namespace) {
            (false, "", _) => None,
            (false, ..) => {
                return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into());
            }
            (true, "", "") => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into()
                );
            }
            (true, "", namespace) | (true, namespace, _) => Some(namespace.to_owned()),
        };
        let predicate = match name {
            "" => Predicate::labels(LabelSelector::from_object(get(&self.param_ref, &["selector"]))?),
            name => Predicate::fields(FieldSelector::one("metadata.name", name)),
        };
        Ok(ListOptions { namespace, predicate, revision: ListRevision::Any, ..ListOptions::default() })
    }
}

impl Param<'_> {
    /// Empty if the policy is evaluated without a parameter.
    pub(super) fn name(&self) -> &str {
        self.object.as_ref().map_or("", |(_, stored)| stored.name())
    }

    /// The decoded parameter and its memory, which stays reserved while the evaluation waits, for example for the slow lane.
    pub(super) async fn read(&self, request: &Request<'_>) -> Result<(Value, Option<Reserved>), Error> {
        let Some((kind, stored)) = &self.object else { return Ok((Value::Null, None)) };
        // A user can create any number of parameters, and the work for each grows with its size and that of the object.
        if !self.is_first {
            request.registry.wait_for_turn(request.cx.user).await;
        }
        request.cx.deadline.check()?;
        let shown = request.registry.show(request.cx.user, kind, Arc::clone(stored)).await?;
        let (mut object, memory) = request.registry.decode(request.cx, kind, &shown).await?;
        if let Some(form) = kind.strategy.form() {
            form.show(&mut object, kind);
        }
        Ok((object, Some(memory)))
    }
}

/// The response for a request that a policy denies. The default reason is Invalid.
pub(super) fn denial(request: &Request<'_>, object: &Value, why: &str, message: String) -> Status {
    let (code, why) = match why {
        reason::UNAUTHORIZED => (401, why),
        reason::FORBIDDEN => (403, why),
        reason::REQUEST_ENTITY_TOO_LARGE => (413, why),
        _ => (422, reason::INVALID),
    };
    Status { code, reason: why.to_owned(), ..request.forbidden(object, &message) }
        .with_cause(Cause { message, ..Cause::default() })
}
