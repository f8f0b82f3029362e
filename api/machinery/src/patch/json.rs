//! JSON patch (RFC 6902) with the behaviour of kube-apiserver's library, and limits on operations, memory, work and
//! depth.
//!
//! The library is more lenient than the RFC: `replace` accepts a missing key, `copy` from a missing key copies a null,
//! a missing value is null, negative indices count from the end, and text before the first slash of a path is ignored.

use serde_json::{Map, Value};

use crate::codec::budget::Budget;
use crate::codec::{NESTING_DEPTH_MAX, PROBLEMS_MAX};
use crate::gvk::GroupResource;
use crate::status::{Details, Status};
use crate::value::depth;
use crate::value::{encoded_bytes, type_of};

/// Operations in one patch; more are a 413.
pub const OPERATIONS_MAX: usize = 10_000;
/// Total bytes that the copy operations of one patch may copy; more is a 422. Copies of copies grow exponentially.
pub const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;
/// The same limit for the memory of the copies.
const COPIED_MEMORY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Values that the operations of one patch may visit in moved subtrees and shifted lists, which the length of the patch
/// does not bound. More is a 422. The limit corresponds to a tenth of a second.
const STEPS_MAX: usize = 10_000_000;
/// List items that are shifted in the time of visiting one value.
const ITEMS_PER_STEP: usize = 16;

/// A parsed JSON patch.
#[derive(Clone, Debug)]
pub(super) struct Operations {
    operations: Vec<Map<String, Value>>,
    /// Messages about unknown fields of operations.
    pub(super) unknown: Vec<String>,
}

impl Operations {
    /// Parses the operations. Unknown and incomplete ones are rejected only when they are applied, as in
    /// kube-apiserver.
    pub(super) fn parse(value: Value) -> Result<Operations, Status> {
        let reject = |found: &str, wanted: &str| {
            Err(Status::bad_request(format!("error decoding patch: json: cannot unmarshal {found} into Go {wanted}")))
        };
        let items = match value {
            Value::Array(items) => items,
            Value::Null => Vec::new(),
            other => return reject(type_of(&other), "value of type []handlers.jsonPatchOp"),
        };
        let (mut operations, mut unknown) = (Vec::with_capacity(items.len()), Vec::new());
        for (index, item) in items.into_iter().enumerate() {
            let operation = match item {
                Value::Object(operation) => operation,
                Value::Null => Map::new(),
                other => return reject(type_of(&other), "value of type handlers.jsonPatchOp"),
            };
            for (name, field) in &operation {
                match name.as_str() {
                    "op" | "path" | "from" if !field.is_string() && !field.is_null() => {
                        let field_type = format!("struct field jsonPatchOp.{name} of type string");
                        return reject(type_of(field), &field_type);
                    }
                    "op" | "path" | "from" | "value" => {}
                    _ if unknown.len() == PROBLEMS_MAX => {}
                    _ => unknown.push(format!("unknown field \"[{index}].{name}\"")),
                }
            }
            operations.push(operation);
        }
        if operations.len() > OPERATIONS_MAX {
            return Err(Status::request_entity_too_large(format!(
                "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
                operations.len()
            )));
        }
        Ok(Operations { operations, unknown })
    }

    /// Upper bound for the memory of the copies. Their size depends on the object, so it is not known in advance.
    pub(super) fn copied_memory_bytes(&self) -> usize {
        if self.count_of("copy") > 0 { COPIED_MEMORY_BYTES_MAX } else { 0 }
    }

    /// Number of operations of one type.
    pub(super) fn count_of(&self, op: &str) -> usize {
        self.operations.iter().filter(|operation| operation.get("op").and_then(Value::as_str) == Some(op)).count()
    }

    pub(super) fn apply(&self, original: &Value) -> Result<Value, Status> {
        self.run(original).map_err(|_| rejected())
    }

    /// The error is the operation that has failed.
    fn run(&self, original: &Value) -> Result<Value, &Map<String, Value>> {
        let budget = Budget::of(COPIED_MEMORY_BYTES_MAX);
        let mut target = Target { object: original.clone(), budget: &budget, copied_bytes: 0, steps_left: STEPS_MAX };
        for operation in &self.operations {
            target.apply(operation).ok_or(operation)?;
        }
        Ok(target.object)
    }
}

/// Failure of [`apply_json`].
#[derive(Debug, thiserror::Error)]
pub enum JsonPatchError {
    #[error("testing value {0} failed: test failed")]
    Test(String),
    #[error("{0}")]
    Invalid(String),
}

/// Applies the JSON patch of an admission webhook or policy. Unlike those for clients, errors name the failed operation.
pub fn apply_json(patch: Value, original: &Value) -> Result<Value, JsonPatchError> {
    let operations = Operations::parse(patch).map_err(|status| JsonPatchError::Invalid(status.message))?;
    operations.run(original).map_err(|operation| {
        match ["op", "path"].map(|name| operation.get(name).and_then(Value::as_str).unwrap_or_default()) {
            ["test", path] => JsonPatchError::Test(path.to_owned()),
            [op, path] => {
                JsonPatchError::Invalid(format!("{op} operation does not apply: doc is missing path: {path:?}"))
            }
        }
    })
}

/// 422 for a patch that cannot be applied. Like that of kube-apiserver, it has no message.
fn rejected() -> Status {
    Status::generic_server_response(422, "", GroupResource { group: "", resource: "" }, "", "", false)
        .with_details(Details::default())
}

/// An object that is being patched. Its methods return `None` if an operation cannot be applied or a limit is reached.
struct Target<'a> {
    object: Value,
    /// Memory limit for copied values.
    budget: &'a Budget,
    copied_bytes: usize,
    steps_left: usize,
}

impl Target<'_> {
    fn apply(&mut self, operation: &Map<String, Value>) -> Option<()> {
        let text = |name: &str| operation.get(name).and_then(Value::as_str);
        let value = operation.get("value").unwrap_or(&Value::Null);
        let path = || text("path");
        match text("op")? {
            "add" => {
                fits(path()?, depth(value))?;
                self.add(path()?, value.clone())
            }
            "remove" => self.remove(path()?).map(drop),
            "replace" if path()?.is_empty() => {
                (value.is_object() || value.is_array()).then(|| self.object = value.clone())
            }
            "replace" => {
                fits(path()?, depth(value))?;
                self.replace(path()?, value.clone())
            }
            "move" => {
                let (from, to) = (text("from")?, path()?);
                let value = self.remove(from)?;
                // A value that does not move deeper stays within the limit.
                if levels(to) > levels(from) {
                    self.spend(count(&value, self.steps_left))?;
                    fits(to, depth(&value))?;
                }
                self.add(to, value)
            }
            "copy" => {
                let value = get(&mut self.object, text("from")?)?;
                self.copied_bytes += encoded_bytes(value);
                if self.copied_bytes > COPIED_BYTES_MAX {
                    return None;
                }
                let copy = self.budget.copy(value).ok()?;
                fits(path()?, depth(&copy))?;
                self.add(path()?, copy)
            }
            "test" if path()?.is_empty() => (self.object == *value).then_some(()),
            "test" => (get(&mut self.object, path()?)? == value).then_some(()),
            _ => None,
        }
    }

    fn add(&mut self, path: &str, value: Value) -> Option<()> {
        match find(&mut self.object, path)? {
            (Value::Object(fields), key) => {
                fields.insert(key, value);
                Some(())
            }
            (Value::Array(items), key) => {
                let at = if key == "-" { items.len() } else { index(&key, items.len() + 1)? };
                let shifted = items.len().checked_sub(at)?;
                items.insert(at, value);
                self.spend(shifted / ITEMS_PER_STEP)
            }
            _ => None,
        }
    }

    fn replace(&mut self, path: &str, value: Value) -> Option<()> {
        match find(&mut self.object, path)? {
            (Value::Object(fields), key) => {
                fields.insert(key, value);
                Some(())
            }
            (Value::Array(items), key) => {
                let at = index(&key, items.len())?;
                *items.get_mut(at)? = value;
                Some(())
            }
            _ => None,
        }
    }

    fn remove(&mut self, path: &str) -> Option<Value> {
        match find(&mut self.object, path)? {
            (Value::Object(fields), key) => fields.remove(&key),
            (Value::Array(items), key) => {
                let at = index(&key, items.len())?;
                let shifted = items.len().checked_sub(at + 1)?;
                let removed = items.remove(at);
                self.spend(shifted / ITEMS_PER_STEP)?;
                Some(removed)
            }
            _ => None,
        }
    }

    fn spend(&mut self, steps: usize) -> Option<()> {
        self.steps_left = self.steps_left.checked_sub(steps)?;
        Some(())
    }
}

/// The container that a path leads to, and the key in it.
fn find<'a>(object: &'a mut Value, path: &str) -> Option<(&'a mut Value, String)> {
    let (_, path) = path.split_once('/')?;
    let unescaped = |part: &str| part.replace("~1", "/").replace("~0", "~");
    let (parents, key) = match path.rsplit_once('/') {
        Some((parents, key)) => (Some(parents), key),
        None => (None, path),
    };
    let mut at = object;
    for part in parents.into_iter().flat_map(|parents| parents.split('/')).map(unescaped) {
        at = match at {
            Value::Object(fields) => fields.get_mut(&part)?,
            Value::Array(items) => {
                let index = index(&part, items.len())?;
                items.get_mut(index)?
            }
            _ => return None,
        };
    }
    (at.is_object() || at.is_array()).then(|| (at, unescaped(key)))
}

/// The list index for a key; negative ones count from the end.
fn index(key: &str, len: usize) -> Option<usize> {
    let index: i64 = key.parse().ok()?;
    let len = i64::try_from(len).ok()?;
    usize::try_from(if index < 0 { index + len } else { index }).ok()
}

/// The value at a path; null for a missing field.
fn get<'a>(object: &'a mut Value, path: &str) -> Option<&'a Value> {
    match find(object, path)? {
        (Value::Object(fields), key) => Some(fields.get(&key).unwrap_or(&Value::Null)),
        (Value::Array(items), key) => items.get(index(&key, items.len())?),
        _ => None,
    }
}

fn levels(path: &str) -> usize {
    path.matches('/').count()
}

/// Checks the limit on nesting for a value of this depth at a path.
fn fits(path: &str, depth: usize) -> Option<()> {
    (levels(path) + depth <= NESTING_DEPTH_MAX).then_some(())
}

/// The number of values in a value, counted up to a little more than `limit`.
pub(super) fn count(value: &Value, limit: usize) -> usize {
    let add = |sum: usize, value: &Value| if sum > limit { sum } else { sum + count(value, limit - sum) };
    match value {
        Value::Array(items) => items.iter().fold(1, add),
        Value::Object(fields) => fields.values().fold(1, add),
        _ => 1,
    }
}
