//! Compiles the CEL expressions of webhooks and policies, with the variables that they can use.

use api_machinery::cel::{Allowance, Program, Type};
use api_machinery::value::{items_at, str_or_empty};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// Limits for the regular expressions that a policy or a webhook keeps compiled, and for the cost of their compilation.
const PATTERNS_MAX: usize = 500;
const PATTERNS_COST_MAX: usize = 2_000_000;

static REQUEST: LazyLock<Type> = LazyLock::new(|| {
    let named = |last| Type::object(&["group", "version", last].map(|name| (name, Type::String)));
    let texts = Type::list(Type::String);
    let user = [
        ("username", Type::String),
        ("uid", Type::String),
        ("groups", texts.clone()),
        ("extra", Type::map(Type::String, texts)),
    ];
    let mut fields = vec![("userInfo", Type::object(&user)), ("dryRun", Type::Bool), ("options", Type::Dyn)];
    fields.extend(["kind", "requestKind"].map(|name| (name, named("kind"))));
    fields.extend(["resource", "requestResource"].map(|name| (name, named("resource"))));
    fields.extend(
        ["subResource", "requestSubResource", "name", "namespace", "operation"].map(|name| (name, Type::String)),
    );
    Type::object(&fields)
});

/// The use of an expression, which determines its variables and the type of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Condition,
    Validation,
    Message,
    Annotation,
    Variable,
    ApplyConfiguration,
    JsonPatch,
}

/// An expression of a stored object. One that does not compile is an error of each request that evaluates it.
#[derive(Debug)]
pub(crate) struct Expression {
    pub source: String,
    pub program: Result<Program, String>,
}

pub(crate) struct Environment {
    pub(super) object: Type,
    pub(super) params: Option<Type>,
    variables: Arc<BTreeMap<String, Type>>,
    /// The costly variables that the compiled expressions use.
    pub(super) needs: Needs,
    allowance: Allowance,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needs {
    pub request: bool,
    pub namespace: bool,
    pub authorizer: bool,
}

impl Environment {
    pub(crate) fn new(has_params: bool) -> Self {
        Self {
            object: Type::Dyn,
            params: has_params.then_some(Type::Dyn),
            variables: Arc::default(),
            needs: Needs::default(),
            allowance: Allowance::new(PATTERNS_MAX, PATTERNS_COST_MAX),
        }
    }

    pub(crate) fn compile(&mut self, source: &str, purpose: Purpose) -> Expression {
        let only_if = |is_declared, name| if is_declared { name } else { "" };
        // In the order of the values of an activation.
        let declared = [
            ("object", self.object.clone()),
            ("oldObject", self.object.clone()),
            ("request", REQUEST.clone()),
            ("namespaceObject", Type::Dyn),
            (only_if(self.params.is_some(), "params"), self.params.clone().unwrap_or(Type::Dyn)),
            (only_if(purpose != Purpose::Condition, "variables"), Type::Object(Arc::clone(&self.variables))),
            (only_if(purpose != Purpose::Message, "authorizer"), Type::AUTHORIZER),
            (only_if(purpose != Purpose::Message, "authorizer.requestResource"), Type::RESOURCE_CHECK),
        ];
        let program = Program::compile_within(source, &declared, &mut self.allowance);
        let program = program.and_then(|program| check_result(program, purpose));
        if let Ok(program) = &program {
            self.needs.request |= program.uses("request");
            self.needs.namespace |= program.uses("namespaceObject");
            self.needs.authorizer |= program.uses("authorizer") || program.uses("authorizer.requestResource");
        }
        Expression { source: source.to_owned(), program }
    }

    /// Compiles an item of `variables`, which later expressions can then use.
    pub(crate) fn declare(&mut self, variable: &Value) -> (String, Expression) {
        let (name, source) = (str_or_empty(variable, &["name"]), str_or_empty(variable, &["expression"]));
        let mut expression = self.compile(source, Purpose::Variable);
        // Each such program would keep its own copy of all declarations.
        if Arc::strong_count(&self.variables) > 1 {
            expression.program = Err("must not evaluate to the variables themselves".to_owned());
        }
        let of = expression.program.as_ref().map_or(Type::Dyn, |program| program.result().clone());
        Arc::make_mut(&mut self.variables).insert(name.to_owned(), of);
        (name.to_owned(), expression)
    }

    pub(super) fn conditions(&mut self, spec: &Value) -> Vec<Expression> {
        let sources = items_at(spec, &["matchConditions"]).iter().map(|one| str_or_empty(one, &["expression"]));
        sources.map(|source| self.compile(source, Purpose::Condition)).collect()
    }
}

fn check_result(program: Program, purpose: Purpose) -> Result<Program, String> {
    let found = program.result();
    let (fits, wanted) = match purpose {
        Purpose::Condition | Purpose::Validation => (*found == Type::Bool, "bool"),
        Purpose::Message => (*found == Type::String, "string"),
        Purpose::Annotation => (matches!(found, Type::String | Type::Null), "one of [string null_type]"),
        Purpose::Variable => (true, ""),
        Purpose::ApplyConfiguration => (false, "Object"),
        Purpose::JsonPatch => (*found == Type::list(Type::Dyn), "list(JSONPatch)"),
    };
    if fits || *found == Type::Dyn { Ok(program) } else { Err(format!("must evaluate to {wanted} but got {found}")) }
}
