//! Validation rules in CEL (`x-kubernetes-validations`).

use super::pattern::Patterns;
use super::{At, Node, VALIDATIONS};
use crate::cel::{self, Budget, EvalError, Program, Type, Val};
use crate::field::{Error, ErrorKind, ErrorList};
use crate::jsonpath::JsonPath;
use crate::value::{items_at, str_or_empty};
use serde_json::Value;

/// Length of a computed message; the fixed message replaces a longer one (kube-apiserver's limit).
const MESSAGE_BYTES_MAX: usize = 5 * 1024;

pub(super) const REASONS: [ErrorKind; 4] =
    [ErrorKind::Duplicate, ErrorKind::Forbidden, ErrorKind::Invalid, ErrorKind::Required];

/// The rules of one node.
#[derive(Debug)]
pub(super) struct Rules {
    /// The type of `self`.
    of: Type,
    pub(super) all: Vec<Rule>,
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) program: Result<Program, String>,
    pub(super) message_program: Option<Result<Program, String>>,
    /// True if the rule compares with `oldSelf`.
    pub(super) is_transition: bool,
    is_old_optional: bool,
    text: String,
    message: String,
    reason: ErrorKind,
    field_path: Option<JsonPath>,
}

impl Rules {
    pub(super) fn compile(schema: &Value, is_resource: bool, patterns: &mut Patterns) -> Option<Self> {
        let rules = Some(items_at(schema, &[VALIDATIONS])).filter(|rules| !rules.is_empty())?;
        let of = Type::of_openapi(schema, is_resource);
        Some(Self { all: rules.iter().map(|rule| Rule::compile(rule, &of, patterns)).collect(), of })
    }
}

impl Rule {
    fn compile(rule: &Value, of: &Type, patterns: &mut Patterns) -> Self {
        let text = |key| str_or_empty(rule, &[key]).trim();
        let is_old_optional = rule["optionalOldSelf"] == true;
        let old = if is_old_optional { Type::optional(of.clone()) } else { of.clone() };
        let variables = [("self", of.clone()), ("oldSelf", old)];
        let mut compile = |source: &str| patterns.compile_expression(source, &variables);
        let program = compile(text("rule")).and_then(|program| match program.result() {
            Type::Bool | Type::Dyn => Ok(program),
            _ => Err("cel expression must evaluate to a bool".to_owned()),
        });
        let message_program = rule["messageExpression"].as_str().map(|text| match compile(text) {
            Ok(program) if matches!(program.result(), Type::String | Type::Dyn) => Ok(program),
            Ok(_) => Err("messageExpression must evaluate to a string".to_owned()),
            Err(error) => Err(format!("messageExpression {error}")),
        });
        Self {
            is_transition: program.as_ref().is_ok_and(|program| program.uses("oldSelf")),
            program,
            message_program,
            is_old_optional,
            text: text("rule").to_owned(),
            message: text("message").to_owned(),
            reason: REASONS.into_iter().find(|kind| kind.reason() == text("reason")).unwrap_or(ErrorKind::Invalid),
            field_path: JsonPath::parse(text("fieldPath")),
        }
    }

    /// The message if the value violates the rule.
    fn violation<'a>(
        &'a self,
        value: Val<'a>,
        old: Option<Val<'a>>,
        budget: &Budget,
    ) -> Result<Option<String>, EvalError> {
        let program =
            self.program.as_ref().map_err(|error| EvalError::Failed(format!("rule compile error: {error}")))?;
        let values = [value, if self.is_old_optional { Val::optional(old) } else { old.unwrap_or(Val::Null) }];
        if program.eval(&values, budget)?.as_bool() == Some(true) {
            return Ok(None);
        }
        let computed = self.message_program.iter().flatten().find_map(|program| program.eval(&values, budget).ok());
        let computed = computed.as_ref().and_then(Val::as_str).map(str::trim);
        Ok(Some(match computed {
            Some(text) if (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n') => text.to_owned(),
            _ if self.message.is_empty() => format!("failed rule: {}", self.text),
            _ => self.message.clone(),
        }))
    }

    fn error(&self, node: &Node, at: &At<'_>, value: &Value, message: String) -> Error {
        let names = self.field_path.as_ref().and_then(JsonPath::names).unwrap_or_default();
        let shown = (!value.is_array() && !value.is_object()).then(|| value.clone());
        let message = if self.reason == ErrorKind::Duplicate { String::new() } else { message };
        Error::new(self.reason, &path_below(node, at, &names), shown, message)
    }

    /// The message for a rule that could not be evaluated.
    fn failure(&self, error: &EvalError) -> String {
        let rule = if self.message.is_empty() { &self.text } else { &self.message };
        match error {
            EvalError::Budget => {
                "validation failed due to running out of cost budget, no further validation rules will be run".into()
            }
            EvalError::CallCost => format!(
                "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {rule}"
            ),
            EvalError::Failed(text) if text.starts_with("no such overload") => {
                format!(
                    "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {rule}"
                )
            }
            EvalError::Failed(_) => format!("{error} evaluating rule: {rule}"),
        }
    }
}

fn path_below(node: &Node, at: &At<'_>, names: &[&str]) -> crate::field::Path {
    let Some((name, rest)) = names.split_first() else { return at.path() };
    match (node.property(name), &node.values) {
        (Some(node), _) => path_below(node, &At::Field(at, name), rest),
        (None, Some(node)) => path_below(node, &At::Key(at, name), rest),
        (None, None) => at.path(),
    }
}

/// The budget for all rules of one object.
pub(super) fn budget() -> Budget {
    Budget::new(cel::REQUEST_COST_MAX)
}

/// Evaluates the rules of a node and of all nodes below it.
pub(super) fn validate(node: &Node, at: &At<'_>, value: &Value, old: Option<&Value>, budget: &Budget) -> ErrorList {
    let mut walk = Walk { errors: ErrorList::new(), ratcheted: ErrorList::new(), budget, is_exhausted: false };
    walk.value(node, at, value, old, false);
    walk.errors.append_as_warnings(walk.ratcheted);
    walk.errors
}

struct Walk<'a> {
    errors: ErrorList,
    /// Violations by unchanged values. They become warnings.
    ratcheted: ErrorList,
    budget: &'a Budget,
    is_exhausted: bool,
}

impl Walk<'_> {
    /// Violations by unchanged values, and by those within them, are only warnings, except for transition rules.
    fn value(&mut self, node: &Node, at: &At<'_>, value: &Value, old: Option<&Value>, is_unchanged: bool) {
        if !node.has_rules || value.is_null() {
            return;
        }
        let old = old.filter(|old| !old.is_null());
        let is_unchanged = is_unchanged || old == Some(value);
        let applies = |rule: &&Rule| !rule.is_transition || old.is_some() || rule.is_old_optional;
        if let Some(rules) = &node.rules {
            // The parsing of a string with a format is not charged here, so it must not be repeated for each rule.
            let typed = Val::typed(value, &rules.of);
            let typed_old = old.map(|old| Val::typed(old, &rules.of));
            for rule in rules.all.iter().filter(applies) {
                if self.is_exhausted || self.errors.is_full() {
                    return;
                }
                match rule.violation(typed.clone(), typed_old.clone(), self.budget) {
                    Ok(message) => {
                        let list =
                            if is_unchanged && !rule.is_transition { &mut self.ratcheted } else { &mut self.errors };
                        let message = message.filter(|_| !list.is_full());
                        list.extend(message.map(|message| rule.error(node, at, value, message)));
                    }
                    Err(error) => {
                        self.is_exhausted = !matches!(error, EvalError::Failed(_));
                        self.errors.push(Error::invalid(&at.path(), node.type_name, rule.failure(&error)));
                    }
                }
            }
        }
        node.children(at, value, old, &mut |node, at, value, old| self.value(node, at, value, old, is_unchanged));
    }
}
