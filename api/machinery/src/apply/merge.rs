//! Merges an applied configuration into an object.

use super::types::Type;
use crate::schema::Schema;
use serde_json::{Map, Value};
use std::collections::HashMap;

/// Merges `config` into `live`. Fields that the configuration does not have are kept.
pub(super) fn merge(schema: &Schema, of: Type<'_>, live: &mut Value, config: &Value) {
    match (of, &mut *live, config) {
        (Type::Struct(definition), Value::Object(live), Value::Object(config)) => {
            for (name, value) in config {
                let unknown = if definition.open { Type::Any } else { Type::Leaf };
                let of = definition.field(name).map_or(unknown, |field| Type::of(schema, field));
                merge_field(schema, of, live, name, value);
            }
        }
        (Type::Map(_) | Type::Any, Value::Object(live), Value::Object(config)) => {
            let of = match of {
                Type::Map(value) => Type::of(schema, value),
                _ => Type::Any,
            };
            for (key, value) in config {
                merge_field(schema, of, live, key, value);
            }
        }
        (Type::List { .. } | Type::Set, Value::Array(items), Value::Array(config)) => {
            *items = merge_items(schema, of, std::mem::take(items), config);
        }
        (Type::Struct(_) | Type::Map(_) | Type::List { .. } | Type::Set, live, Value::Null) if !is_empty(live) => {}
        (Type::Any, Value::Object(fields), Value::Null) if !fields.is_empty() => {}
        _ => live.clone_from(config),
    }
}

fn merge_field(schema: &Schema, of: Type<'_>, live: &mut Map<String, Value>, name: &str, config: &Value) {
    match live.get_mut(name) {
        Some(live) => merge(schema, of, live, config),
        None => drop(live.insert(name.to_owned(), config.clone())),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

/// Merges lists by the identity of their items. Items of the configuration get its order; others stay where they are relative
/// to them. The order is that of structured-merge-diff.
fn merge_items(schema: &Schema, of: Type<'_>, live: Vec<Value>, config: &[Value]) -> Vec<Value> {
    // Identities are replaced by numbers, because they can be long, and the loop can compare one of them with all others.
    let mut numbers = HashMap::with_capacity(live.len().max(config.len()));
    let mut number = |item: &Value| {
        let next = numbers.len();
        *numbers.entry(of.identity(schema, item).unwrap_or_else(|| item.to_string().into())).or_insert(next)
    };
    let live_ids: Vec<usize> = live.iter().map(&mut number).collect();
    let config_ids: Vec<usize> = config.iter().map(number).collect();
    // Positions by identity; `None` for items that occur repeatedly, which are not merged but replaced.
    let mut in_live: HashMap<usize, Option<usize>> = HashMap::with_capacity(live.len());
    for (at, id) in live_ids.iter().enumerate() {
        in_live.entry(*id).and_modify(|position| *position = None).or_insert(Some(at));
    }
    let in_config: HashMap<usize, usize> = config_ids.iter().copied().zip(0..).collect();
    let mut live: Vec<Option<Value>> = live.into_iter().map(Some).collect();
    let mut merged = Vec::with_capacity(live.len().max(config.len()));
    let mut is_merged = vec![false; config.len()];
    // Items that both lists have, in the order of the configuration.
    let mut shared = config_ids.iter().filter(|id| in_live.contains_key(id)).peekable();
    let (mut next_live, mut next_config) = (0, 0);
    loop {
        match (live_ids.get(next_live), config_ids.get(next_config)) {
            (None, None) => return merged,
            (Some(id), Some(next)) if id == next => next_live += 1,
            (Some(id), next) => match (in_config.get(id), next) {
                (None, _) => {
                    merged.extend(live[next_live].take());
                    next_live += 1;
                    continue;
                }
                // The configuration has the item elsewhere.
                (Some(_), None) => {
                    next_live += 1;
                    continue;
                }
                (Some(_), Some(_)) if shared.peek().is_some_and(|next| *next != id) => {
                    next_live += 1;
                    continue;
                }
                (Some(at), Some(_)) => next_live += usize::from(is_merged[*at]),
            },
            (None, Some(_)) => {}
        }
        let (id, value) = (&config_ids[next_config], &config[next_config]);
        let found = in_live.get(id).copied().flatten().and_then(|at| live[at].take());
        merged.push(match found {
            Some(mut item) => {
                merge(schema, of.item(schema), &mut item, value);
                item
            }
            None => value.clone(),
        });
        is_merged[next_config] = true;
        next_config += 1;
        shared.next_if(|next| *next == id);
    }
}
