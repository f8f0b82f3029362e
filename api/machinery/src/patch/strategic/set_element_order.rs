//! `$setElementOrder`: the order of a list that a patch requests.

use serde_json::Value;

use crate::gotext::{self, quote};

use super::order::{Places, normalize, same};
use super::{Fields, Known, SET_ELEMENT_ORDER, StrategicError, Work, clean, lists, no_merge_key};

/// Applies every `$setElementOrder/<field>` to the patch's list of that field, and removes both from the patch.
pub(super) fn apply<'s>(
    original: &mut Fields,
    patch: &mut Fields,
    known: Known<'s>,
    work: &Work<'s>,
) -> Result<(), StrategicError> {
    const MALFORMED: StrategicError = StrategicError::Malformed("invalid patch format of setElementOrder list");
    let directives: Vec<String> = patch.keys().filter(|key| key.starts_with(SET_ELEMENT_ORDER)).cloned().collect();
    for directive in directives {
        let Some(Value::Array(order)) = patch.remove(&directive) else { return Err(MALFORMED) };
        let name = directive[SET_ELEMENT_ORDER.len()..].strip_prefix('/').ok_or(MALFORMED)?;
        if let Known::Fields(definition) = known
            && definition.field(name).is_none()
        {
            let text = format!(
                "unable to find api field in struct {} for the json field {}",
                definition.short_name(),
                quote(name)
            );
            return Err(StrategicError::Unfit(text));
        }
        let change = match patch.get(name) {
            None => None,
            Some(Value::Array(_)) => match patch.remove(name) {
                Some(Value::Array(items)) => Some(items),
                _ => None,
            },
            Some(_) => return Err(wrong_kind()),
        };
        let before = match original.get_mut(name) {
            None => None,
            Some(Value::Array(items)) => Some(std::mem::take(items)),
            Some(_) => return Err(wrong_kind()),
        };
        work.pass_over(before.as_deref().unwrap_or_default())?;
        work.pass_over(&order)?;
        let field = known.field(name);
        let key = field.and_then(|field| field.patch_key.as_deref());
        check(change.as_deref().unwrap_or_default(), &order, key)?;
        let server_order =
            server_order(before.as_deref().unwrap_or_default(), change.as_deref().unwrap_or_default(), key);
        let merged = match (before, change) {
            (None, None) => continue,
            (Some(before), None) => before,
            (None, Some(change)) => change.into_iter().filter_map(clean).collect(),
            (Some(before), Some(change)) => lists::merge(before, change, field, false, work)?,
        };
        let ordered = normalize(merged, &Places::new(&order, key), &server_order, key)?;
        original.insert(name.to_string(), Value::Array(ordered));
    }
    Ok(())
}

/// Returns the positions of the object's items. As in kube-apiserver, deleted items are dropped, and up to as many new ones are
/// appended. A renamed variable or init container therefore stays behind those that other clients have added.
fn server_order<'k>(before: &[Value], change: &[Value], key: Option<&'k str>) -> Places<'k> {
    let is_deletion = |item: &&Value| item.get(super::DIRECTIVE).is_some_and(|directive| directive == "delete");
    let deleted = Places::new(change.iter().filter(is_deletion), key);
    let kept = before.iter().filter(|item| deleted.of(item).is_none());
    let existing = Places::new(kept.clone(), key);
    let added = change.iter().filter(|item| item.get(super::DIRECTIVE).is_none() && existing.of(item).is_none());
    Places::new(kept.chain(added).take(before.len()), key)
}

fn check(patch: &[Value], order: &[Value], key: Option<&str>) -> Result<(), StrategicError> {
    let mut rest = order.iter();
    let items = patch.iter().filter(|item| item.get(super::DIRECTIVE).is_none());
    for item in items {
        if let Some(key) = key
            && item.get(key).is_none()
        {
            return Err(no_merge_key(item, key));
        }
        if !rest.any(|one| same(one, item, key)) {
            let text = |list: &[Value]| gotext::plain(&Value::Array(list.to_vec()));
            return Err(StrategicError::Unfit(format!(
                "The order in patch list:\n{}\n doesn't match {SET_ELEMENT_ORDER} list:\n{}\n",
                text(patch),
                text(order)
            )));
        }
    }
    Ok(())
}

fn wrong_kind() -> StrategicError {
    StrategicError::Unfit("expected a list, but received another kind of value".into())
}
