//! Resolves the names and functions of an expression and checks its types.
//!
//! It accepts a little more than cel-go: lists with items of different types, and comparisons of any value with null.

use super::ast::{Call, Entry, Expr, Loop, Macro, Node, Selection};
use super::library;
use super::literal::Literal;
use super::types::{DYN, SCALARS, Type, unescape};
use super::{Allowance, Error, Program};
use std::borrow::Cow;

/// Greatest size of a type; larger ones become `dyn`. Each `{x: x}` doubles the size.
const TYPE_SIZE_MAX: usize = 32;

type Checked = Result<Type, Error>;

pub(super) fn check(mut root: Expr, globals: &[(&str, Type)], allowance: &mut Allowance) -> Result<Program, Error> {
    let mut checker = Checker { globals, locals: Vec::new(), used: Vec::new(), allowance };
    let result = checker.check(&mut root)?;
    Ok(Program { root, result, used: checker.used })
}

struct Checker<'d> {
    globals: &'d [(&'d str, Type)],
    locals: Vec<(String, Type)>,
    used: Vec<String>,
    allowance: &'d mut Allowance,
}

impl Checker<'_> {
    fn check(&mut self, expr: &mut Expr) -> Checked {
        if let Some((node, found)) = expr.path().and_then(|name| self.resolve(name)) {
            *expr.node = node;
            return Ok(found);
        }
        let at = expr.at;
        let found = match &mut *expr.node {
            Node::Literal(literal) => Ok(literal_type(literal)),
            Node::Name(name) => Err(undeclared(at, name)),
            Node::Global(_) | Node::Local(_) | Node::Type(_) => unreachable!("each node is resolved once"),
            Node::Field(operand, name, selection) => {
                let of = self.check(operand)?;
                unescape_keyword(&of, name);
                field(at, &of, name, *selection)
            }
            Node::Index(operand, index, selection) => self.index(at, operand, index, *selection),
            Node::Call(call) => self.call(at, call),
            Node::Logical { operands, .. } => operands.iter_mut().try_fold(Type::Bool, |_, one| self.condition(one)),
            Node::Conditional(operands) => self.conditional(at, operands),
            Node::List(entries) => self.values(entries).map(Type::list),
            Node::Map(entries) => self.map(entries),
            Node::Object(name, entries) => self.object(at, name, entries),
            Node::Loop(each) => self.each(each),
        }?;
        Ok(if found.size() > TYPE_SIZE_MAX { Type::Dyn } else { found })
    }

    fn resolve(&mut self, name: String) -> Option<(Node, Type)> {
        if let Some(slot) = self.locals.iter().rposition(|(local, _)| *local == name) {
            return Some((Node::Local(slot), self.locals[slot].1.clone()));
        }
        if let Some(slot) = self.globals.iter().position(|(global, _)| *global == name) {
            if !self.used.contains(&name) {
                self.used.push(name);
            }
            return Some((Node::Global(slot), self.globals[slot].1.clone()));
        }
        let mut types = SCALARS
            .map(|scalar| scalar.name())
            .into_iter()
            .chain(["list", "map", "optional_type"])
            .chain(library::TYPES);
        types.find(|known| *known == name).map(|name| (Node::Type(name), Type::Named("type")))
    }

    fn condition(&mut self, expr: &mut Expr) -> Checked {
        match self.check(expr)? {
            Type::Bool | Type::Dyn => Ok(Type::Bool),
            other => Err(unexpected(expr.at, "bool", &other)),
        }
    }

    fn conditional(&mut self, at: usize, [condition, then, otherwise]: &mut [Expr; 3]) -> Checked {
        let types = [self.check(condition)?, self.check(then)?, self.check(otherwise)?];
        let joined = types[1].join(&types[2]).filter(|_| matches!(types[0], Type::Bool | Type::Dyn));
        joined.ok_or_else(|| no_overload(at, "_?_:_", false, &types))
    }

    fn index(&mut self, at: usize, operand: &mut Expr, index: &mut Expr, selection: Selection) -> Checked {
        let types = [self.check(operand)?, self.check(index)?];
        selected(&types[0], selection, &|container| match container {
            Type::Dyn => Ok(Type::Dyn),
            Type::List(item, _) if matches!(types[1], Type::Int | Type::Dyn) => Ok(Type::clone(item)),
            Type::Map(key, value) if key.join(&types[1]).is_some() => Ok(Type::clone(value)),
            _ => Err(no_overload(at, "_[_]", false, &types)),
        })
    }

    /// The common type of the values.
    fn values<K>(&mut self, entries: &mut [Entry<K>]) -> Checked {
        let mut types = Vec::new();
        for entry in entries {
            let found = self.check(&mut entry.value)?;
            types.push(if entry.is_optional { content(entry.value.at, &found)? } else { found });
        }
        Ok(common(types))
    }

    fn map(&mut self, entries: &mut [Entry<Expr>]) -> Checked {
        let keys = entries.iter_mut().map(|entry| self.check(&mut entry.key)).collect::<Result<_, _>>()?;
        Ok(Type::map(common(keys), self.values(entries)?))
    }

    /// The objects that a MutatingAdmissionPolicy creates.
    fn object(&mut self, at: usize, name: &str, entries: &mut [Entry<String>]) -> Checked {
        self.values(entries)?;
        for entry in entries.iter_mut() {
            entry.key = unescape(&entry.key).into_owned();
        }
        match name.split('.').next() {
            Some("Object") => Ok(Type::Dyn),
            _ if name == "JSONPatch" => {
                match entries.iter().find(|entry| !["op", "path", "from", "value"].contains(&&*entry.key)) {
                    Some(entry) => Err(Error { at, message: format!("undefined field '{}'", entry.key) }),
                    None => Ok(Type::Dyn),
                }
            }
            _ => Err(undeclared(at, name)),
        }
    }

    fn call(&mut self, at: usize, call: &mut Call) -> Checked {
        // `sets.contains(a, b)` looks like a method of a variable `sets`.
        if call.is_method
            && let Some(function) = call.arguments[0].path().map(|prefix| prefix + "." + &call.function)
            && !library::overloads(&function).is_empty()
        {
            call.arguments.remove(0);
            (call.function, call.is_method) = (function, false);
        }
        let mut types = Vec::new();
        for argument in &mut call.arguments {
            types.push(self.check(argument)?);
        }
        let result = choose_overloads(at, call, &types)?;
        self.check_constant(call).map(|()| result)
    }

    /// Rejects a constant argument with which the call always fails, and compiles a constant regular expression.
    fn check_constant(&mut self, call: &mut Call) -> Result<(), Error> {
        let has_pattern = matches!(&*call.function, "matches" | "find" | "findAll");
        let Some(argument) = call.arguments.get(usize::from(has_pattern)) else { return Ok(()) };
        let Node::Literal(Literal::String(text)) = &*argument.node else { return Ok(()) };
        let is_valid = match &*call.function {
            "duration" => crate::duration::parse_signed(text).is_some(),
            "timestamp" => crate::time::parse_clamped(text).is_some(),
            _ if has_pattern => self.allowance.compile(text).map(|kept| call.pattern = kept.map(Box::new)).is_ok(),
            _ => true,
        };
        if is_valid {
            Ok(())
        } else {
            Err(Error { at: argument.at, message: format!("invalid {} argument", call.function) })
        }
    }

    fn each(&mut self, each: &mut Loop) -> Checked {
        let range = self.check(&mut each.range)?;
        let [first, second] = loop_variables(each, range)?;
        let outer = self.locals.len();
        self.locals.extend(each.names.iter().cloned().zip([first.clone(), second]));
        if let Some(filter) = &mut each.filter {
            self.condition(filter)?;
        }
        let is_test = matches!(each.kind, Macro::All | Macro::Exists | Macro::ExistsOne | Macro::Filter);
        let body = if is_test { self.condition(&mut each.body) } else { self.check(&mut each.body) }?;
        self.locals.truncate(outer);
        Ok(match each.kind {
            Macro::Filter | Macro::SortBy => Type::list(first),
            Macro::List => Type::list(body),
            Macro::Map => Type::map(first, body),
            Macro::OptMap => Type::optional(body),
            Macro::All | Macro::Exists | Macro::ExistsOne | Macro::MapEntry | Macro::OptFlatMap | Macro::Bind => body,
        })
    }
}

fn loop_variables(each: &Loop, range: Type) -> Result<[Type; 2], Error> {
    let at = each.range.at;
    Ok(match (each.kind, range) {
        (Macro::Bind, value) => [value, Type::Dyn],
        (Macro::OptMap | Macro::OptFlatMap, optional) => [content(at, &optional)?, Type::Dyn],
        (_, Type::Dyn) => [Type::Dyn, Type::Dyn],
        (_, Type::List(item, _)) if each.names.len() == 1 => [Type::clone(&item), Type::Dyn],
        (_, Type::List(item, _)) => [Type::Int, Type::clone(&item)],
        (_, Type::Map(key, value)) => [Type::clone(&key), Type::clone(&value)],
        (_, other) => {
            let message = format!(
                "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
            );
            return Err(Error { at, message });
        }
    })
}

fn choose_overloads(at: usize, call: &mut Call, types: &[Type]) -> Checked {
    let overloads = library::overloads(&call.function);
    if overloads.is_empty() {
        return Err(undeclared(at, &call.function));
    }
    let mut results = Vec::new();
    for overload in
        overloads.iter().filter(|one| one.is_method == call.is_method && one.parameters.len() == types.len())
    {
        let mut bound = None;
        if overload.parameters.iter().zip(types).all(|(parameter, argument)| parameter.accepts(argument, &mut bound)) {
            results.push(overload.result.with(bound.as_ref().unwrap_or(&DYN)));
            call.overloads.push(overload);
        }
    }
    if results.is_empty() { Err(no_overload(at, &call.function, call.is_method, types)) } else { Ok(common(results)) }
}

/// Replaces a field such as `__namespace__` by its keyword. The value of an object may be JSON without a type, in which
/// the evaluation would not find the escaped name.
fn unescape_keyword(operand: &Type, name: &mut String) {
    match operand {
        Type::Optional(value) => unescape_keyword(value, name),
        // Other escapes stay, because objects with a schema would unescape them a second time.
        Type::Object(_) if let Cow::Borrowed(word) = unescape(name) => *name = word.to_owned(),
        _ => {}
    }
}

fn field(at: usize, operand: &Type, name: &str, selection: Selection) -> Checked {
    selected(operand, selection, &|container| {
        let found = match container {
            Type::Dyn => Ok(Type::Dyn),
            Type::Map(_, value) => Ok(Type::clone(value)),
            Type::Object(fields) => {
                fields.get(&*unescape(name)).cloned().ok_or_else(|| format!("undefined field '{name}'"))
            }
            other => Err(format!("type '{other}' does not support field selection")),
        };
        found.map_err(|message| Error { at, message })
    })
}

/// The type of a selection. A part of an optional is an optional.
fn selected(operand: &Type, selection: Selection, part: &dyn Fn(&Type) -> Checked) -> Checked {
    let (found, is_optional) = match operand {
        Type::Optional(value) => (part(value)?, true),
        other => (part(other)?, selection == Selection::Optional),
    };
    Ok(match selection {
        Selection::Test => Type::Bool,
        _ if is_optional => Type::optional(found),
        _ => found,
    })
}

/// The type of the value of an optional.
fn content(at: usize, optional: &Type) -> Checked {
    match optional {
        Type::Optional(value) => Ok(Type::clone(value)),
        Type::Dyn => Ok(Type::Dyn),
        other => Err(unexpected(at, &format!("optional_type({other})"), other)),
    }
}

fn common(types: Vec<Type>) -> Type {
    types.into_iter().reduce(|a, b| a.join(&b).unwrap_or(Type::Dyn)).unwrap_or(Type::Dyn)
}

fn literal_type(literal: &Literal) -> Type {
    match literal {
        Literal::Null => Type::Null,
        Literal::Bool(_) => Type::Bool,
        Literal::Int(_) => Type::Int,
        Literal::Uint(_) => Type::Uint,
        Literal::Double(_) => Type::Double,
        Literal::String(_) => Type::String,
        Literal::Bytes(_) => Type::Bytes,
    }
}

fn undeclared(at: usize, name: &str) -> Error {
    Error { at, message: format!("undeclared reference to '{name}' (in container '')") }
}

fn unexpected(at: usize, expected: &str, found: &Type) -> Error {
    Error { at, message: format!("expected type '{expected}' but found '{found}'") }
}

fn no_overload(at: usize, function: &str, is_method: bool, types: &[Type]) -> Error {
    // A short call can have thousands of arguments whose types have long names.
    const NAMES_MAX: usize = 16;
    let mut names: Vec<String> = types.iter().take(NAMES_MAX).map(Type::to_string).collect();
    names.extend((types.len() > NAMES_MAX).then(|| "...".to_owned()));
    let receiver = if is_method { names.remove(0) + "." } else { String::new() };
    Error {
        at,
        message: format!("found no matching overload for '{function}' applied to '{receiver}({})'", names.join(", ")),
    }
}
