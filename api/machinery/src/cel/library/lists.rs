//! Functions of lists, and of lists as sets.

use super::operators::arithmetic;
use super::{Args, Table};
use crate::cel::compare::{equal, order, sorted};
use crate::cel::{Outcome, Val, failed};
use std::cmp::Ordering;

pub(super) const TABLE: Table = &[
    ("[Ord].isSorted() bool", |a| {
        let is_sorted = |so_far, pair: &[Val<'_>]| Ok(so_far && order(&pair[0], &pair[1], a.meter)?.is_le());
        a.items(0)?.windows(2).try_fold(true, is_sorted).map(Val::Bool)
    }),
    ("[int].sum() int", |a| sum(a, Val::Int(0))),
    ("[uint].sum() uint", |a| sum(a, Val::Uint(0))),
    ("[double].sum() double", |a| sum(a, Val::Double(0.0))),
    ("[duration].sum() duration", |a| sum(a, Val::Duration(0))),
    ("[Ord].min() Ord", |a| extreme(a, Ordering::Less)),
    ("[Ord].max() Ord", |a| extreme(a, Ordering::Greater)),
    ("[T].indexOf(T) int", |a| Ok(position(a, &a.items(0)?, &a.values[1])?.map_or(Val::Int(-1), Val::from))),
    ("[T].lastIndexOf(T) int", |a| {
        let items: Vec<_> = a.items(0)?.into_iter().rev().collect();
        Ok(position(a, &items, &a.values[1])?.map_or(Val::Int(-1), |index| (items.len() - 1 - index).into()))
    }),
    ("[T].first|last() ?T", |a| {
        let list = a.uncharged_list(0)?;
        let index = list.len().checked_sub(1).map(|last| if a.name() == "last" { last } else { 0 });
        index.map(|index| list.at(index, a.meter)).transpose().map(Val::optional)
    }),
    ("[T].reverse() [T]", |a| Ok(Val::list(a.items(0)?.into_iter().rev().collect()))),
    ("[Ord].sort() [Ord]", |a| sorted(a.items(0)?.into_iter().map(|item| (item.clone(), item)).collect(), a.meter)),
    ("[T].slice(int, int) [T]", slice),
    ("[T].distinct() [T]", distinct),
    ("[[T]].flatten() [T]; [dyn].flatten(int) [dyn]", |a| {
        let levels = a.int_or(1, 1).try_into().map_err(|_| failed("level must be non-negative"))?;
        let mut flat = Vec::new();
        flatten(a, a.items(0)?, levels, &mut flat).map(|()| Val::list(flat))
    }),
    ("lists::range(int) [int]", |a| {
        let count = usize::try_from(a.int(0)?).unwrap_or(0);
        a.meter.units(count).map(|()| Val::list((0..count).map(Val::from).collect()))
    }),
    ("sets::contains([T], [T]) bool", |a| Ok((!has_item(a, 1, false)?).into())),
    ("sets::equivalent([T], [T]) bool", |a| Ok((!has_item(a, 1, false)? && !has_item(a, 0, false)?).into())),
    ("sets::intersects([T], [T]) bool", |a| Ok(has_item(a, 0, true)?.into())),
];

/// True if an item equals the wanted value. If none does, an unparsable item is an error.
pub(super) fn contains(a: &Args<'_, '_>, items: &[Val<'_>], wanted: &Val<'_>) -> Outcome<bool> {
    let is_found = position(a, items, wanted)?.is_some();
    if !is_found {
        items.iter().try_for_each(|item| item.check_parsed(a.meter))?;
    }
    Ok(is_found)
}

fn position(a: &Args<'_, '_>, items: &[Val<'_>], wanted: &Val<'_>) -> Outcome<Option<usize>> {
    for (index, item) in items.iter().enumerate() {
        if equal(item, wanted, a.meter)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// True if one of two lists has an item that is, or is not, in the other one.
fn has_item(a: &Args<'_, '_>, list: usize, is_in_other: bool) -> Outcome<bool> {
    let other = a.items(1 - list)?;
    for item in a.items(list)? {
        // In cel-go, `sets.intersects` ignores unparsable items.
        let is_found = if is_in_other { position(a, &other, &item)?.is_some() } else { contains(a, &other, &item)? };
        if is_found == is_in_other {
            return Ok(true);
        }
    }
    Ok(false)
}

fn sum<'a>(a: &Args<'_, 'a>, zero: Val<'a>) -> Outcome<Val<'a>> {
    let mut items = a.items(0)?.into_iter();
    let first = items.next().unwrap_or(zero);
    items.try_fold(first, |sum, item| arithmetic("_+_", &sum, &item))
}

fn extreme<'a>(a: &Args<'_, 'a>, wanted: Ordering) -> Outcome<Val<'a>> {
    let mut items = a.items(0)?.into_iter();
    let first = items.next().ok_or_else(|| failed(format!("{} called on empty list", a.name())))?;
    items.try_fold(first, |best, item| Ok(if order(&item, &best, a.meter)? == wanted { item } else { best }))
}

fn slice<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (list, start, end) = (a.uncharged_list(0)?, a.int(1)?, a.int(2)?);
    let invalid = |why: &str| failed(format!("cannot slice({start}, {end}), {why}"));
    if start < 0 || end < 0 {
        return Err(invalid("negative indexes not supported"));
    }
    if start > end {
        return Err(invalid("start index must be less than or equal to end index"));
    }
    if end > list.len() as i64 {
        return Err(invalid(&format!("list is length {}", list.len())));
    }
    a.meter.units((end - start) as usize)?;
    (start..end).map(|index| list.at(index as usize, a.meter)).collect::<Outcome<_>>().map(Val::list)
}

fn distinct<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let mut unique = Vec::new();
    for item in a.items(0)? {
        if position(a, &unique, &item)?.is_none() {
            unique.push(item);
        }
    }
    Ok(Val::list(unique))
}

fn flatten<'a>(a: &Args<'_, 'a>, items: Vec<Val<'a>>, levels: u64, flat: &mut Vec<Val<'a>>) -> Outcome<()> {
    for item in items {
        match item {
            Val::List(inner) if levels > 0 => flatten(a, inner.to_vec(a.meter)?, levels - 1, flat)?,
            other => flat.push(other),
        }
    }
    Ok(())
}
