//! Evaluates the expressions of a webhook or a policy for one request.

use super::environment::{Expression, Needs};
use super::view::View;
use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::auth::user::AUTHENTICATED;
use api_machinery::cel::{self, Access, Budget, Decision, EvalError, Host, Val};
use api_machinery::status::Status;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After a longer evaluation, other requests get their turn.
const TURN: Duration = Duration::from_millis(1);
/// Longer errors are cut. They can quote any part of the object.
const ERROR_CHARS_MAX: usize = 8192;

/// The parts of a webhook or policy that all of its expressions share.
#[derive(Debug)]
pub(super) struct Scope {
    pub conditions: Vec<Expression>,
    pub variables: BTreeMap<String, Expression>,
    pub needs: Needs,
}

/// The values of the variables, and the budget of the expressions that use them.
pub(super) struct Activation<'a> {
    scope: &'a Scope,
    values: [Val<'a>; 8],
    computed: RefCell<BTreeMap<&'a str, Result<Val<'a>, EvalError>>>,
    decided: &'a [(Access, Decision)],
    undecided: RefCell<Option<Access>>,
    budget: Budget,
}

impl Scope {
    /// True if all match conditions hold. The inner error is that of conditions that failed while none is false.
    pub(super) async fn matches(&self, view: &View<'_>, params: &Value) -> Result<Result<bool, String>, Status> {
        if self.conditions.is_empty() {
            return Ok(Ok(true));
        }
        let mut outcome = Ok(true);
        self.evaluate(view, params, cel::CONDITIONS_COST_MAX, &mut |activation| outcome = activation.conditions())
            .await?;
        Ok(outcome)
    }

    /// Calls `work` with an activation. An expression cannot wait for the authorizer, so `work` is called again after each
    /// access that it has asked for is decided. The cost of these checks limits their number. A long evaluation is repeated in the
    /// slow lane.
    pub(super) async fn evaluate(
        &self,
        view: &View<'_>,
        params: &Value,
        cost_max: u64,
        work: &mut (dyn FnMut(&Activation<'_>) + Send),
    ) -> Result<(), Status> {
        let attributes = if self.needs.request { view.attributes() } else { Value::Null };
        let namespace = if self.needs.namespace { view.request.decode_namespace().await? } else { None };
        let (namespace, _memory) = namespace.unzip();
        let (namespace, registry) = (namespace.unwrap_or(Value::Null), view.request.registry);
        // Returns the first access without a decision, and true if the budget was too small.
        let mut attempt = |decided: &[(Access, Decision)], cost_max: u64| {
            let [object, old, request, namespace, params] =
                [&*view.object, &*view.old, &attributes, &namespace, params].map(Val::json);
            let [authorizer, resource] = if self.needs.authorizer {
                [Val::authorizer(), Val::resource_check(own_access(view))]
            } else {
                [Val::Null, Val::Null]
            };
            let activation = Activation {
                scope: self,
                values: [object, old, request, namespace, params, Val::Variables, authorizer, resource],
                computed: RefCell::default(),
                decided,
                undecided: RefCell::default(),
                budget: Budget::new(cost_max),
            };
            work(&activation);
            (activation.undecided.take(), activation.budget.is_exhausted())
        };
        let mut decided = Vec::new();
        loop {
            let started = Instant::now();
            // Checks of the authorizer have a high cost, but take no time here.
            let checks = decided.len() + usize::from(self.needs.authorizer);
            let brief = cel::BRIEF_COST_MAX + (checks * cel::CHECK_COST) as u64;
            let undecided = match attempt(&decided, brief.min(cost_max)) {
                (None, true) => registry.lane().run_for_write(view.request.cx, || attempt(&decided, cost_max)).await?.0,
                (undecided, _) => undecided,
            };
            if started.elapsed() > TURN {
                tokio::task::yield_now().await;
            }
            let Some(access) = undecided else { return Ok(()) };
            view.request.cx.deadline.check()?;
            let decision = decide(view, &access).await;
            decided.push((access, decision));
        }
    }
}

impl Activation<'_> {
    /// The result of an expression as JSON.
    pub(super) fn eval(&self, expression: &Expression) -> Result<Value, String> {
        let program = expression.program.as_ref().map_err(|error| format!("compilation error: {error}"))?;
        let result = program.eval_with(&self.values, &self.budget, self).and_then(|value| value.to_json(&self.budget));
        result.map_err(|error| match error {
            EvalError::Budget => error.to_string(),
            _ => {
                format!("expression '{}' resulted in error: {:.ERROR_CHARS_MAX$}", expression.source, error.to_string())
            }
        })
    }

    fn conditions(&self) -> Result<bool, String> {
        let mut errors = Vec::new();
        for condition in &self.scope.conditions {
            match self.eval(condition) {
                Ok(Value::Bool(false)) => return Ok(false),
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        crate::admission::aggregate(errors).map_or(Ok(true), Err)
    }
}

impl<'v, 'a: 'v> Host<'v> for Activation<'a> {
    fn variable(&self, name: &str) -> Result<Val<'v>, EvalError> {
        if let Some(known) = self.computed.borrow().get(name) {
            return known.clone();
        }
        let found = self.scope.variables.get_key_value(name);
        let (name, expression) = found.ok_or_else(|| EvalError::Failed(format!("no such key: {name}")))?;
        let failed = |step, error| EvalError::Failed(format!("composited variable {name:?} fails to {step}: {error}"));
        let program = expression.program.as_ref().map_err(|error| failed("compile", error.clone()))?;
        let result = program.eval_with(&self.values, &self.budget, self).map_err(|error| match error {
            EvalError::Failed(error) => failed("evaluate", error.chars().take(ERROR_CHARS_MAX).collect()),
            limit => limit,
        });
        self.computed.borrow_mut().insert(name, result.clone());
        result
    }

    fn authorize(&self, access: &Access) -> Decision {
        if let Some((_, decision)) = self.decided.iter().find(|(known, _)| known == access) {
            return decision.clone();
        }
        self.undecided.borrow_mut().get_or_insert_with(|| access.clone());
        Decision::default()
    }
}

/// The value of `authorizer.requestResource`.
fn own_access(view: &View<'_>) -> Access {
    let request = view.request;
    let name = request.name(view.original);
    Access {
        group: request.requested.info.group.clone(),
        resource: request.requested.info.resource.clone(),
        subresource: request.subresource().to_owned(),
        namespace: request.namespace_name(name).to_owned(),
        name: name.to_owned(),
        ..Access::default()
    }
}

async fn decide(view: &View<'_>, access: &Access) -> Decision {
    let account = access.service_account.as_ref().map(|(namespace, name)| {
        let mut account = UserInfo::service_account(namespace, name, "");
        // In kube-apiserver, only authentication adds this group.
        account.groups.retain(|group| group != AUTHENTICATED);
        account
    });
    let user = account.as_ref().unwrap_or(view.request.cx.user);
    let attributes = Attributes {
        caller: view.request.cx.user,
        subresource: &access.subresource,
        namespace: &access.namespace,
        is_resource: access.path.is_empty(),
        path: &access.path,
        field_selector: &access.fields,
        label_selector: &access.labels,
        ..Attributes::on_object(user, &access.verb, &access.group, &access.resource, &access.name)
    };
    let decision = view.request.registry.authorizer().decide(&attributes).await;
    Decision { is_allowed: decision.allowed, reason: decision.reason, error: decision.error }
}
