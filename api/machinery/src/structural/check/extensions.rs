//! Validation of the types of lists and maps, and of rules.

use super::{Checker, Place};
use crate::cel::REQUEST_COST_MAX;
use crate::field::{Error, ErrorKind, Path};
use crate::jsonpath::JsonPath;
use crate::structural::rules::{REASONS, Rule};
use crate::structural::{LIST_MAP_KEYS, LIST_TYPE, MAP_TYPE, Node, VALIDATIONS, field, texts};
use crate::value::{encoded_bytes, items_at, str_or_empty};
use serde_json::Value;
use std::collections::HashSet;

/// Maximum length of the names and defaults of all keys of a list. Server-side apply repeats them in the identity of each item.
const KEYS_BYTES_MAX: usize = 512;

impl Checker<'_> {
    pub(super) fn lists_and_maps(&mut self, schema: &Value, path: &Path) {
        for (keyword, of, supported) in
            [(MAP_TYPE, "object", &["atomic", "granular"][..]), (LIST_TYPE, "array", &["atomic", "set", "map"])]
        {
            let Some(found) = schema[keyword].as_str() else { continue };
            self.expect(schema, path, "type", of, &format!(" if {keyword} is specified"));
            if !supported.contains(&found) {
                self.errors.push(Error::not_supported(&path.child(keyword), found, supported));
            }
        }
        if schema.get(LIST_MAP_KEYS).is_some() {
            self.expect(schema, path, LIST_TYPE, "map", " if x-kubernetes-list-map-keys is non-empty");
        }
        let list @ ("set" | "map") = str_or_empty(schema, &[LIST_TYPE]) else { return };
        let (items, at) = (&schema["items"], path.child("items"));
        if items["nullable"] == true {
            self.forbid(&at.child("nullable"), format!("cannot be nullable when {LIST_TYPE} is {list}"));
        }
        let keyword = match (list, str_or_empty(items, &["type"])) {
            ("map", _) => return self.keys(schema, path),
            (_, "array") if items.get(LIST_TYPE).is_some() => LIST_TYPE,
            (_, "object") => MAP_TYPE,
            _ => return,
        };
        if items[keyword] != "atomic" {
            let text = "must be atomic as item of a list with x-kubernetes-list-type=set";
            self.errors.push(Error::invalid(&at.child(keyword), items[keyword].clone(), text));
        }
    }

    fn keys(&mut self, schema: &Value, path: &Path) {
        const REASON: &str = " if parent array's x-kubernetes-list-type is map";
        const KEY: &str = "this property is in x-kubernetes-list-map-keys, so it";
        let (items, at) = (&schema["items"], path.child("items"));
        if schema.get(LIST_MAP_KEYS).is_none() {
            self.errors
                .push(Error::required(&path.child(LIST_MAP_KEYS), format!("must not be empty if {LIST_TYPE} is map")));
        }
        self.expect(items, &at, "type", "object", REASON);
        let invalid = |text| Error::invalid(&path.child(LIST_MAP_KEYS), schema[LIST_MAP_KEYS].clone(), text);
        let (mut seen, required) = (HashSet::new(), texts(items, "required").collect::<HashSet<_>>());
        let mut bytes = 0;
        for key in texts(schema, LIST_MAP_KEYS) {
            let Some(field) = items["properties"].get(key) else {
                return self.errors.push(invalid("entries must all be names of item properties"));
            };
            if !seen.insert(key) {
                return self.errors.push(invalid("must not contain duplicate entries"));
            }
            bytes += key.len() + field.get("default").map_or(0, encoded_bytes);
            if bytes > KEYS_BYTES_MAX {
                let text = format!("names and defaults of the keys must not have more than {KEYS_BYTES_MAX} bytes");
                return self.forbid(&path.child(LIST_MAP_KEYS), text);
            }
            let at = at.child("properties").key(key);
            if let found @ ("array" | "object") = str_or_empty(field, &["type"]) {
                self.errors.push(Error::invalid(&at.child("type"), found, format!("must be a scalar type{REASON}")));
            }
            if !required.contains(key) && field.get("default").is_none() {
                self.errors.push(Error::required(
                    &at.child("default"),
                    format!("{KEY} must have a default or be a required property"),
                ));
            }
            if field["nullable"] == true {
                self.forbid(&at.child("nullable"), format!("{KEY} cannot be nullable"));
            }
        }
    }

    pub(super) fn rules(&mut self, schema: &Value, node: &Node, path: &Path, place: Place<'_>) {
        let compiled = node.rules.iter().flat_map(|rules| &rules.all);
        for (index, (rule, compiled)) in items_at(schema, &[VALIDATIONS]).iter().zip(compiled).enumerate() {
            let path = path.child(VALIDATIONS).index(index);
            let error = check_fields(schema, rule, &path)
                .or_else(|| check_programs(rule, compiled, &path, place.list_without_keys));
            self.errors.extend(error.or_else(|| check_cost(schema, compiled, place.count_max, &path)));
        }
    }
}

fn check_fields(schema: &Value, rule: &Value, path: &Path) -> Option<Error> {
    let text = |key| str_or_empty(rule, &[key]).trim();
    let is_blank = |key| rule.get(key).is_some() && text(key).is_empty();
    let invalid = |key: &'static str, detail| Some(Error::invalid(&path.child(key), rule[key].clone(), detail));
    let required = |key: &'static str, detail| Some(Error::required(&path.child(key), detail));
    let is_field = |text| JsonPath::parse(text).and_then(|path| field(schema, &path.names()?)).is_some();
    let reasons = REASONS.map(ErrorKind::reason);
    if text("rule").is_empty() {
        required("rule", "rule is not specified")
    } else if is_blank("message") {
        invalid("message", "must be non-empty if specified")
    } else if text("message").contains(['\n', '\r']) {
        invalid("message", "must not contain line breaks")
    } else if text("rule").contains(['\n', '\r']) && text("message").is_empty() {
        required("message", "message must be specified if rule contains line breaks")
    } else if is_blank("messageExpression") {
        required("messageExpression", "messageExpression must be non-empty if specified")
    } else if rule["fieldPath"].as_str().is_some_and(|text| !is_field(text)) {
        invalid("fieldPath", "must be a valid path")
    } else {
        let reason = rule["reason"].as_str().filter(|reason| !reasons.contains(reason))?;
        Some(Error::not_supported(&path.child("reason"), reason, &reasons))
    }
}

fn check_programs(rule: &Value, compiled: &Rule, path: &Path, list_without_keys: Option<&Path>) -> Option<Error> {
    let (key, detail) = match (&compiled.program, &compiled.message_program, list_without_keys) {
        (Err(error), ..) => ("rule", error.clone()),
        (_, Some(Err(error)), _) => ("messageExpression", error.clone()),
        (.., Some(list)) if compiled.is_transition => {
            ("rule", format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"))
        }
        _ if rule.get("optionalOldSelf").is_some() && !compiled.is_transition => {
            ("optionalOldSelf", "may not be set if oldSelf is not used in rule".to_owned())
        }
        _ => return None,
    };
    Some(Error::invalid(&path.child(key), rule[key].clone(), detail))
}

fn check_cost(schema: &Value, compiled: &Rule, count: Option<u64>, path: &Path) -> Option<Error> {
    let factor = match compiled.program.as_ref().ok()?.estimate(schema, count) as f64 / REQUEST_COST_MAX as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor > 1.0 => format!("{factor:.1}"),
        _ => return None,
    };
    let text = format!(
        "estimated rule cost exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, \
         maxProperties, and maxLength where arrays, maps, and strings are declared)"
    );
    Some(Error::forbidden(&path.child("rule"), text))
}
