//! Evaluates the tree of a checked expression.

use super::ast::{Call, Entry, Expr, Loop, Macro, Node, Selection};
use super::collections::{Entries, Key};
use super::cost::{Budget, Meter};
use super::library::Args;
use super::literal::Literal;
use super::{EvalError, Host, Outcome, Val, compare, failed, no_overload};

/// Greatest nesting of the values that expressions create. Deeper ones are errors, because values are dropped recursively.
const VALUE_DEPTH_MAX: usize = 64;
/// Cost of a new list, map or object without its entries.
const COLLECTION_COST: usize = 3;

pub(super) fn run<'a>(
    root: &'a Expr,
    globals: &[Val<'a>],
    budget: &Budget,
    host: Option<&dyn Host<'a>>,
) -> Outcome<Val<'a>> {
    budget.run(root.height, |meter| {
        Machine { globals, locals: Vec::new(), arguments: Vec::new(), meter, host }.eval(root)
    })
}

struct Machine<'m, 'a> {
    globals: &'m [Val<'a>],
    locals: Vec<Val<'a>>,
    /// The arguments of the calls that have begun.
    arguments: Vec<Val<'a>>,
    meter: &'m Meter,
    host: Option<&'m dyn Host<'a>>,
}

/// The state of `&&`, `||`, `all` or `exists`. The decisive value hides errors of other operands, but no exceeded limit.
struct Logic {
    decisive: bool,
    result: Outcome<bool>,
}

impl Logic {
    fn new(decisive: bool) -> Self {
        Self { decisive, result: Ok(!decisive) }
    }

    /// Adds an operand. Returns true if the result is final.
    fn add(&mut self, operand: Outcome<Val<'_>>) -> bool {
        let operand = truth(operand);
        let is_final = match &operand {
            Ok(flag) => *flag == self.decisive,
            Err(error) => !matches!(error, EvalError::Failed(_)),
        };
        if is_final || self.result.is_ok() {
            self.result = operand;
        }
        is_final
    }
}

fn truth(value: Outcome<Val<'_>>) -> Outcome<bool> {
    value?.as_bool().ok_or_else(no_overload)
}

impl<'a> Machine<'_, 'a> {
    fn eval(&mut self, expr: &'a Expr) -> Outcome<Val<'a>> {
        match &*expr.node {
            // Free in cel-go. They have the least cost here, so that the cost limits the time.
            Node::Literal(_) | Node::Logical { .. } | Node::Conditional(_) | Node::Field(_, _, Selection::Test) => {
                self.meter.bytes(1)
            }
            Node::List(_) | Node::Map(_) | Node::Object(..) => self.meter.units(COLLECTION_COST),
            _ => self.meter.units(1),
        }?;
        let value = match &*expr.node {
            Node::Literal(literal) => self.literal(literal),
            Node::Name(_) => unreachable!("the checker resolves all names"),
            Node::Global(slot) => self.globals.get(*slot).cloned().ok_or_else(|| failed("no such attribute")),
            Node::Local(slot) => Ok(self.locals[*slot].clone()),
            Node::Type(name) => Ok(Val::Type(name)),
            Node::Field(operand, name, how) => {
                self.eval(operand).and_then(|of| self.select(&of, &Val::Str(name), *how))
            }
            Node::Index(operand, index, how) => self.index(operand, index, *how),
            Node::Call(call) => {
                let first = self.arguments.len();
                let result = self.call(call, first);
                self.arguments.truncate(first);
                result
            }
            Node::Logical { decisive, operands } => self.logical(*decisive, operands),
            Node::Conditional([condition, then, otherwise]) => {
                let branch = if truth(self.eval(condition))? { then } else { otherwise };
                self.eval(branch)
            }
            Node::List(entries) => self.list(entries),
            Node::Map(entries) => self.map(entries, Self::eval),
            Node::Object(_, entries) => self.map(entries, |_, name| Ok(Val::Str(name))),
            Node::Loop(each) => self.eval(&each.range).and_then(|range| self.each(each, range)),
        }?;
        value.check_parsed(self.meter)?;
        // Unlike lists and maps, optionals do not store their depth.
        self.meter.slow_steps(value.inner_optionals())?;
        if value.depth() > VALUE_DEPTH_MAX { Err(failed("max recursion depth exceeded")) } else { Ok(value) }
    }

    fn literal(&self, literal: &'a Literal) -> Outcome<Val<'a>> {
        Ok(match literal {
            Literal::Null => Val::Null,
            Literal::Bool(flag) => Val::Bool(*flag),
            Literal::Int(number) => Val::Int(*number),
            Literal::Uint(number) => Val::Uint(*number),
            Literal::Double(number) => Val::Double(*number),
            Literal::String(text) => Val::Str(text),
            Literal::Bytes(bytes) => self.meter.bytes(bytes.len()).map(|()| Val::Bytes(bytes[..].into()))?,
        })
    }

    fn logical(&mut self, decisive: bool, operands: &'a [Expr]) -> Outcome<Val<'a>> {
        let mut logic = Logic::new(decisive);
        for operand in operands {
            if logic.add(self.eval(operand)) {
                break;
            }
        }
        logic.result.map(Val::Bool)
    }

    fn index(&mut self, operand: &'a Expr, index: &'a Expr, how: Selection) -> Outcome<Val<'a>> {
        let (operand, index) = (self.eval(operand)?, self.eval(index)?);
        self.select(&operand, &index, how)
    }

    fn select(&self, operand: &Val<'a>, key: &Val<'a>, how: Selection) -> Outcome<Val<'a>> {
        let found = self.find(operand, key)?;
        if let Some(value) = &found {
            value.check_parsed(self.meter)?;
        }
        match (how, operand) {
            (Selection::Test, _) => Ok(found.is_some().into()),
            (Selection::Optional, _) | (_, Val::Optional(_)) => Ok(Val::optional(found)),
            (_, Val::List(_)) => found.ok_or_else(|| failed(format!("index out of bounds: {}", key.shown_key()))),
            _ => found.ok_or_else(|| self.no_such_key(key)),
        }
    }

    /// Charges the copy of the key, because a loop can ignore this error many times.
    fn no_such_key(&self, key: &Val<'a>) -> EvalError {
        let exceeded = self.meter.bytes(key.as_str().map_or(0, str::len)).err();
        exceeded.unwrap_or_else(|| failed(format!("no such key: {}", key.shown_key())))
    }

    fn find(&self, operand: &Val<'a>, key: &Val<'a>) -> Outcome<Option<Val<'a>>> {
        match (operand, key.key(), self.host) {
            (Val::Map(map), ..) => Ok(map.select(key, self.meter)?.or_else(|| map.default_value())),
            (Val::List(list), Some(Key::Number(index)), _) => {
                let index = usize::try_from(index).ok().filter(|index| *index < list.len());
                index.map(|index| list.at(index, self.meter)).transpose()
            }
            (Val::List(_), ..) => Err(failed(format!("unsupported index type '{}' in list", key.type_name()))),
            (Val::Optional(Some(value)), ..) => self.find(value, key),
            (Val::Variables, Some(Key::Text(name)), Some(host)) => host.variable(name).map(Some),
            _ => self.meter.scan(key.as_str().map_or(0, str::len)).map(|()| None),
        }
    }

    /// `first` is the position of the call's first argument on the stack.
    fn call(&mut self, call: &'a Call, first: usize) -> Outcome<Val<'a>> {
        for (index, argument) in call.arguments.iter().enumerate() {
            // The alternative of an optional is evaluated only if it is needed.
            let is_unused = index == 1
                && matches!(self.arguments[first], Val::Optional(Some(_)))
                && matches!(&*call.function, "or" | "orValue");
            let value = if is_unused { Val::Optional(None) } else { self.eval(argument)? };
            self.arguments.push(value);
        }
        let values = &self.arguments[first..];
        let overload = call.overloads.iter().find(|overload| overload.accepts(values)).ok_or_else(no_overload)?;
        (overload.body)(&Args { values, meter: self.meter, call, host: self.host })
    }

    fn entry<K>(&mut self, entry: &'a Entry<K>) -> Outcome<Option<Val<'a>>> {
        self.meter.units(1)?;
        let value = self.eval(&entry.value)?;
        if entry.is_optional { value.content() } else { Ok(Some(value)) }
    }

    fn list(&mut self, entries: &'a [Entry<()>]) -> Outcome<Val<'a>> {
        let mut items = Vec::with_capacity(entries.len());
        for entry in entries {
            items.extend(self.entry(entry)?);
        }
        Ok(Val::list(items))
    }

    fn map<K>(&mut self, entries: &'a [Entry<K>], key: fn(&mut Self, &'a K) -> Outcome<Val<'a>>) -> Outcome<Val<'a>> {
        let mut pairs: Vec<(Val<'a>, Val<'a>)> = Vec::with_capacity(entries.len());
        for entry in entries {
            let key = key(self, &entry.key)?;
            pairs.extend(self.entry(entry)?.map(|value| (key, value)));
        }
        self.charge_keys(&pairs)?;
        // A repeated key has its last value, as in cel-go.
        pairs.reverse();
        pairs.sort_by(|a, b| a.0.key().cmp(&b.0.key()));
        pairs.dedup_by(|a, b| a.0.key() == b.0.key());
        Val::map(pairs)
    }

    fn new_map(&self, pairs: Vec<(Val<'a>, Val<'a>)>) -> Outcome<Val<'a>> {
        self.charge_keys(&pairs)?;
        Val::map(pairs)
    }

    fn charge_keys(&self, pairs: &[(Val<'a>, Val<'a>)]) -> Outcome<()> {
        self.meter.bytes(pairs.iter().filter_map(|(key, _)| key.as_str()).map(str::len).sum())
    }

    /// Evaluates an expression with further local variables.
    fn with(&mut self, variables: &[Val<'a>], expr: &'a Expr) -> Outcome<Val<'a>> {
        let outer = self.locals.len();
        self.locals.extend_from_slice(variables);
        let result = self.eval(expr);
        self.locals.truncate(outer);
        result
    }

    fn each(&mut self, each: &'a Loop, range: Val<'a>) -> Outcome<Val<'a>> {
        let meter = self.meter;
        let entries: Entries<'_, 'a> = match (each.kind, &range) {
            (Macro::Bind, value) => return self.with(std::slice::from_ref(value), &each.body),
            (Macro::OptMap | Macro::OptFlatMap, optional) => {
                let Some(value) = optional.content()? else { return Ok(Val::Optional(None)) };
                let result = self.with(&[value], &each.body)?;
                return Ok(if each.kind == Macro::OptMap { Val::optional(Some(result)) } else { result });
            }
            (_, Val::List(list)) if each.names.len() == 1 => {
                Box::new(list.iter(meter).map(|item| Ok((item?, Val::Null))))
            }
            (_, Val::List(list)) => {
                Box::new(list.iter(meter).enumerate().map(|(index, item)| Ok((index.into(), item?))))
            }
            (_, Val::Map(map)) => map.iter(meter),
            _ => return Err(no_overload()),
        };
        let mut logic = Logic::new(each.kind == Macro::Exists);
        let mut results = Vec::new();
        for entry in entries {
            meter.units(2)?;
            let variables: [Val<'a>; 2] = entry?.into();
            let variables = &variables[..each.names.len()];
            if let Some(filter) = &each.filter
                && !truth(self.with(variables, filter))?
            {
                continue;
            }
            let result = self.with(variables, &each.body);
            if !matches!(each.kind, Macro::All | Macro::Exists) {
                results.push((variables[0].clone(), result?));
            } else if logic.add(result) {
                break;
            }
        }
        match each.kind {
            Macro::All | Macro::Exists => logic.result.map(Val::Bool),
            kind => self.collect(kind, results),
        }
    }

    /// The result of a macro, from the first variable and the value of the body in each iteration.
    fn collect(&self, kind: Macro, results: Vec<(Val<'a>, Val<'a>)>) -> Outcome<Val<'a>> {
        match kind {
            Macro::Filter | Macro::ExistsOne => {
                let mut chosen = Vec::new();
                for (item, is_chosen) in results {
                    chosen.extend(truth(Ok(is_chosen))?.then_some(item));
                }
                Ok(if kind == Macro::Filter { Val::list(chosen) } else { Val::Bool(chosen.len() == 1) })
            }
            Macro::SortBy => compare::sorted(results.into_iter().map(|(item, key)| (key, item)).collect(), self.meter),
            Macro::Map => self.new_map(results),
            Macro::MapEntry => {
                let mut pairs = Vec::new();
                for (_, result) in results {
                    let Val::Map(map) = result else { return Err(no_overload()) };
                    self.meter.units(map.len())?;
                    pairs.extend(map.iter(self.meter).collect::<Outcome<Vec<_>>>()?);
                }
                self.new_map(pairs)
            }
            _ => Ok(Val::list(results.into_iter().map(|(_, result)| result).collect())),
        }
    }
}
