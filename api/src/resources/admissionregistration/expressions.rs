//! Validation of CEL expressions in webhooks and policies.

use crate::admission::dynamic::environment::{Environment, Expression, Purpose};
use crate::resources::check;
use crate::resources::value::{list, text};
use api_machinery::cel;
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;
use std::collections::BTreeSet;

const CONDITIONS_MAX: usize = 64;

/// Reports an expression that is empty or does not compile. `problem` explains the error for an empty one.
pub(super) fn validate(expression: Expression, problem: &str, path: &Path, errors: &mut ErrorList) {
    if expression.source.trim().is_empty() {
        errors.push(Error::required(path, problem));
    } else if let Err(message) = expression.program {
        errors.push(Error::invalid(path, &*expression.source, message));
    }
}

/// Validates `matchConditions`, which select requests.
pub(super) fn validate_conditions(object: &Value, has_params: bool, path: &Path, errors: &mut ErrorList) {
    let conditions = list(object, "matchConditions");
    let path = path.child("matchConditions");
    if conditions.len() > CONDITIONS_MAX {
        errors.push(Error::too_many(&path, conditions.len(), CONDITIONS_MAX));
    }
    let mut environment = Environment::new(has_params);
    let mut names = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        validate(
            environment.compile(text(condition, "expression").trim(), Purpose::Condition),
            "",
            &path.child("expression"),
            errors,
        );
        match text(condition, "name") {
            "" => errors.push(Error::required(&path.child("name"), "")),
            name => {
                check::qualified_name(name, &path.child("name"), errors);
                if !names.insert(name) {
                    errors.push(Error::duplicate(&path.child("name"), name));
                }
            }
        }
    }
}

/// Validates `variables` of a policy, and returns an environment that has them.
pub(super) fn validate_variables(spec: &Value, has_params: bool, path: &Path, errors: &mut ErrorList) -> Environment {
    let mut environment = Environment::new(has_params);
    for (index, variable) in list(spec, "variables").iter().enumerate() {
        let path = path.child("variables").index(index);
        let name = text(variable, "name");
        if name.trim().is_empty() {
            errors.push(Error::required(&path.child("name"), "name is not specified"));
        } else if !cel::is_identifier(name) {
            errors.push(Error::invalid(&path.child("name"), name, "must be a valid CEL identifier"));
        }
        validate(environment.declare(variable).1, "expression is not specified", &path.child("expression"), errors);
    }
    environment
}
