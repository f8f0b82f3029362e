//! The functions and operators. Each file has a table of signatures with their implementations.
//!
//! A signature is `name(types) result`, `prefix::name(types) result`, or `type.name(types) result` for a method. `T` is any
//! type, `[T]` a list, `{T}` a map with such keys, `?T` an optional. Signatures with the same implementation are separated
//! by `;`, and so share an entry. `|` separates names with the same signature. `Ord` is each type whose values have an order.

pub(super) mod authorizer;
mod convert;
mod formats;
mod lists;
mod network;
mod operators;
pub(super) mod pattern;
mod printf;
pub(super) mod quantities;
mod semver;
mod strings;
pub(super) mod time;
mod url;

use super::ast::Call;
use super::collections::List;
use super::cost::Meter;
use super::types::{SCALARS, Type};
use super::{Host, Outcome, Val, no_overload};
use crate::quantity::Quantity;
use std::collections::HashMap;
use std::sync::LazyLock;

/// The names of [`Type::Named`]. Signatures use their last part.
pub(super) const TYPES: [&str; 12] = [
    "type",
    quantities::TYPE,
    network::IP,
    network::CIDR,
    url::TYPE,
    semver::TYPE,
    formats::TYPE,
    authorizer::AUTHORIZER,
    authorizer::PATH_CHECK,
    authorizer::GROUP_CHECK,
    authorizer::RESOURCE_CHECK,
    authorizer::DECISION,
];

const TABLES: [Table; 13] = [
    operators::TABLE,
    convert::TABLE,
    strings::TABLE,
    printf::TABLE,
    pattern::TABLE,
    lists::TABLE,
    time::TABLE,
    quantities::TABLE,
    network::TABLE,
    url::TABLE,
    semver::TABLE,
    formats::TABLE,
    authorizer::TABLE,
];

type Body = for<'a> fn(&Args<'_, 'a>) -> Outcome<Val<'a>>;
type Table = &'static [(&'static str, Body)];

static FUNCTIONS: LazyLock<HashMap<String, Vec<Overload>>> = LazyLock::new(|| {
    let mut functions: HashMap<String, Vec<Overload>> = HashMap::new();
    for (signatures, body) in TABLES.into_iter().flatten() {
        for signature in signatures.split("; ").flat_map(expand) {
            let (names, overload) = Overload::parse(&signature, *body).expect("the tables have valid signatures");
            for name in names.split('|') {
                functions.entry(name.replace("::", ".")).or_default().push(overload.clone());
            }
        }
    }
    functions
});

/// The overloads of a function; empty if it does not exist.
pub(super) fn overloads(function: &str) -> &'static [Overload] {
    FUNCTIONS.get(function).map_or(&[], Vec::as_slice)
}

#[derive(Clone, Debug)]
pub(super) struct Overload {
    pub is_method: bool,
    pub parameters: Vec<Type>,
    pub result: Type,
    pub body: Body,
}

impl Overload {
    fn parse(signature: &str, body: Body) -> Option<(&str, Self)> {
        let (head, rest) = signature.split_once('(')?;
        let (parameters, result) = rest.split_once(") ")?;
        let (receiver, names) = head.split_once('.').map_or((None, head), |(receiver, names)| (Some(receiver), names));
        let parameters =
            receiver.into_iter().chain(parameters.split_terminator(", ")).map(parse_type).collect::<Option<_>>()?;
        Some((names, Self { is_method: receiver.is_some(), parameters, result: parse_type(result)?, body }))
    }

    pub(super) fn accepts(&self, values: &[Val<'_>]) -> bool {
        let fits = |(of, value): (&Type, &Val<'_>)| {
            matches!(of, Type::Dyn | Type::Parameter) || of.name() == value.type_name()
        };
        self.parameters.iter().zip(values).all(fits)
    }
}

/// Replaces `Ord` in a signature with each of its types.
fn expand(signature: &str) -> Vec<String> {
    const ORDERED: [&str; 8] = ["int", "uint", "double", "string", "bytes", "bool", "duration", "timestamp"];
    if !signature.contains("Ord") {
        return vec![signature.to_owned()];
    }
    ORDERED.iter().map(|of| signature.replace("Ord", of)).collect()
}

fn parse_type(text: &str) -> Option<Type> {
    match text.split_at_checked(1)? {
        ("T", "") => Some(Type::Parameter),
        ("?", value) => parse_type(value).map(Type::optional),
        ("[", item) => parse_type(item.strip_suffix(']')?).map(Type::list),
        ("{", key) => Some(Type::map(parse_type(key.strip_suffix('}')?)?, Type::Dyn)),
        _ => {
            SCALARS.into_iter().chain(TYPES.map(Type::Named)).find(|of| of.to_string().rsplit('.').next() == Some(text))
        }
    }
}

/// A value of a type of a library.
#[derive(Debug, PartialEq)]
pub enum Opaque {
    Quantity(Quantity),
    Ip(std::net::IpAddr),
    Cidr(ipnet::IpNet),
    Url(Box<crate::url::Url>),
    Semver(semver::Semver),
    Format(&'static str),
    /// The name of the type, and the attributes that are known so far.
    Check(&'static str, Box<authorizer::Access>),
    Decision(authorizer::Decision),
}

impl Opaque {
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Quantity(_) => quantities::TYPE,
            Self::Ip(_) => network::IP,
            Self::Cidr(_) => network::CIDR,
            Self::Url(_) => url::TYPE,
            Self::Semver(_) => semver::TYPE,
            Self::Format(_) => formats::TYPE,
            Self::Check(name, _) => name,
            Self::Decision(_) => authorizer::DECISION,
        }
    }

    /// Length of the text in the value.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Url(url) => url.bytes(),
            Self::Semver(version) => version.bytes(),
            Self::Check(_, access) => access.bytes(),
            Self::Decision(decision) => decision.reason.len() + decision.error.len(),
            Self::Quantity(_) | Self::Ip(_) | Self::Cidr(_) | Self::Format(_) => 0,
        }
    }
}

/// The arguments of a call; the receiver is the first one. The accessors charge one pass over the value.
pub(super) struct Args<'c, 'a> {
    pub values: &'c [Val<'a>],
    pub meter: &'c Meter,
    pub call: &'c Call,
    pub host: Option<&'c dyn Host<'a>>,
}

impl<'c, 'a> Args<'c, 'a> {
    /// The name of the called function.
    fn name(&self) -> &'c str {
        &self.call.function
    }

    fn str(&self, at: usize) -> Outcome<&'c str> {
        let text = self.uncharged_str(at)?;
        self.meter.slow_steps(text.len()).map(|()| text)
    }

    /// A string that the function only copies or compares. Unlike [`Self::str`], it costs no more in a strict budget.
    fn cheap_str(&self, at: usize) -> Outcome<&'c str> {
        let text = self.uncharged_str(at)?;
        self.meter.bytes(text.len()).map(|()| text)
    }

    fn uncharged_str(&self, at: usize) -> Outcome<&'c str> {
        self.values[at].as_str().ok_or_else(no_overload)
    }

    /// An integer, or the default if the overload has no such argument.
    fn int_or(&self, at: usize, default: i64) -> i64 {
        self.int(at).unwrap_or(default)
    }

    fn int(&self, at: usize) -> Outcome<i64> {
        if let Some(Val::Int(number)) = self.values.get(at) { Ok(*number) } else { Err(no_overload()) }
    }

    fn uncharged_list(&self, at: usize) -> Outcome<&'c List<'a>> {
        if let Val::List(list) = &self.values[at] { Ok(list) } else { Err(no_overload()) }
    }

    fn items(&self, at: usize) -> Outcome<Vec<Val<'a>>> {
        self.uncharged_list(at)?.to_vec(self.meter)
    }

    fn opaque(&self, at: usize) -> Outcome<&'c Opaque> {
        let Val::Opaque(value) = &self.values[at] else { return Err(no_overload()) };
        self.meter.bytes(value.bytes()).map(|()| &**value)
    }

    /// A list of strings as a result.
    fn strings(&self, texts: &mut dyn Iterator<Item = &str>) -> Outcome<Val<'a>> {
        texts.map(|text| self.meter.units(1).map(|()| Val::string(text))).collect::<Outcome<_>>().map(Val::list)
    }

    /// The result of `isLessThan`, `isGreaterThan` or `compareTo`.
    fn compared(&self, order: std::cmp::Ordering) -> Val<'a> {
        match self.name() {
            "isLessThan" => order.is_lt().into(),
            "isGreaterThan" => order.is_gt().into(),
            _ => Val::Int(order as i64),
        }
    }
}
