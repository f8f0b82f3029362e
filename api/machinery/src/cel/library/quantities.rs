//! Quantities of resources.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, failed, no_overload};
use crate::quantity::{Format, Quantity};

pub(in crate::cel) const TYPE: &str = "kubernetes.Quantity";

pub(super) const TABLE: Table = &[
    ("quantity(string) Quantity", |a| a.str(0)?.parse().map(Val::quantity).map_err(failed)),
    ("isQuantity(string) bool", |a| Ok(a.str(0)?.parse::<Quantity>().is_ok().into())),
    ("Quantity.sign() int; sign(Quantity) int", |a| Ok(Val::Int(quantity(a, 0)?.cmp(&Quantity::ZERO) as i64))),
    ("Quantity.isLessThan|isGreaterThan(Quantity) bool; Quantity.compareTo(Quantity) int", |a| {
        Ok(a.compared(quantity(a, 0)?.cmp(&quantity(a, 1)?)))
    }),
    ("Quantity.asApproximateFloat() double", |a| Ok(Val::Double(quantity(a, 0)?.approximate()))),
    ("Quantity.isInteger() bool", |a| Ok(integer(quantity(a, 0)?).is_some().into())),
    ("Quantity.asInteger() int", |a| {
        integer(quantity(a, 0)?).map(Val::Int).ok_or_else(|| failed("cannot convert value to integer"))
    }),
    ("Quantity.add(Quantity) Quantity; Quantity.add(int) Quantity", |a| {
        Ok(Val::quantity(quantity(a, 0)?.plus(quantity(a, 1)?)))
    }),
    ("Quantity.sub(Quantity) Quantity; Quantity.sub(int) Quantity", |a| {
        Ok(Val::quantity(quantity(a, 0)?.minus(quantity(a, 1)?)))
    }),
];

impl Val<'_> {
    pub fn quantity(quantity: Quantity) -> Self {
        Opaque::Quantity(quantity).into()
    }
}

fn quantity(a: &Args<'_, '_>, at: usize) -> Outcome<Quantity> {
    if let Val::Int(units) = a.values[at] {
        return Ok(Quantity::from_units(units, Format::DecimalSi));
    }
    if let Opaque::Quantity(quantity) = a.opaque(at)? { Ok(*quantity) } else { Err(no_overload()) }
}

fn integer(quantity: Quantity) -> Option<i64> {
    let units = quantity.value();
    // Parsing reduces larger amounts to the greatest integer.
    let is_reduced = units.saturating_abs() == i64::MAX;
    (!is_reduced && Quantity::from_units(units, Format::DecimalSi) == quantity).then_some(units)
}
