//! The tree of an expression.

use super::Error;
use super::library::Overload;
use super::library::pattern::Compiled;
use super::literal::Literal;

/// Greatest height of a tree; that of cel-go. Higher ones are rejected, because all passes over a tree are recursive.
pub(super) const HEIGHT_MAX: usize = 250;

#[derive(Debug)]
pub(super) struct Expr {
    /// Position for error messages.
    pub at: usize,
    pub height: usize,
    pub node: Box<Node>,
}

#[derive(Debug)]
pub(super) enum Node {
    Literal(Literal),
    /// The checker replaces it with one of the next three.
    Name(String),
    /// Position among the declared variables.
    Global(usize),
    /// Position among the variables of the enclosing macros.
    Local(usize),
    Type(&'static str),
    Field(Expr, String, Selection),
    Index(Expr, Expr, Selection),
    Call(Call),
    /// `||` or `&&`. An operand with the decisive value ends the evaluation and hides errors of the others.
    Logical {
        decisive: bool,
        operands: Vec<Expr>,
    },
    Conditional([Expr; 3]),
    List(Vec<Entry<()>>),
    Map(Vec<Entry<Expr>>),
    Object(String, Vec<Entry<String>>),
    Loop(Loop),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// `a.b`
    Required,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Test,
}

#[derive(Debug)]
pub(super) struct Entry<K> {
    pub key: K,
    pub value: Expr,
    /// True if the value is an optional, and the entry is omitted for an empty one.
    pub is_optional: bool,
}

/// A call of a function or an operator.
#[derive(Debug)]
pub(super) struct Call {
    pub function: String,
    /// True if the first argument is the receiver.
    pub is_method: bool,
    pub arguments: Vec<Expr>,
    /// The overloads that fit the types of the arguments. Set by the checker.
    pub overloads: Vec<&'static Overload>,
    /// The second argument, if it is a constant regular expression within the allowance. Set by the checker.
    pub pattern: Option<Box<Compiled>>,
}

/// A macro that declares variables.
#[derive(Debug)]
pub(super) struct Loop {
    pub kind: Macro,
    pub range: Expr,
    pub names: Vec<String>,
    pub filter: Option<Expr>,
    pub body: Expr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Macro {
    All,
    Exists,
    ExistsOne,
    /// `map` and `transformList`.
    List,
    Filter,
    SortBy,
    Map,
    MapEntry,
    OptMap,
    OptFlatMap,
    Bind,
}

impl Call {
    pub(super) fn node(function: &str, is_method: bool, arguments: Vec<Expr>) -> Node {
        Node::Call(Self { function: function.to_owned(), is_method, arguments, overloads: Vec::new(), pattern: None })
    }
}

impl Expr {
    pub(super) fn new(at: usize, node: Node) -> Result<Self, Error> {
        let children: Vec<&Self> = match &node {
            Node::Literal(_) | Node::Name(_) | Node::Global(_) | Node::Local(_) | Node::Type(_) => Vec::new(),
            Node::Field(operand, ..) => vec![operand],
            Node::Index(operand, index, _) => vec![operand, index],
            Node::Call(Call { arguments: operands, .. }) | Node::Logical { operands, .. } => operands.iter().collect(),
            Node::Conditional(operands) => operands.iter().collect(),
            Node::List(entries) => entries.iter().map(|entry| &entry.value).collect(),
            Node::Map(entries) => entries.iter().flat_map(|entry| [&entry.key, &entry.value]).collect(),
            Node::Object(_, entries) => entries.iter().map(|entry| &entry.value).collect(),
            Node::Loop(each) => [&each.range, &each.body].into_iter().chain(&each.filter).collect(),
        };
        let height = 1 + children.iter().map(|child| child.height).max().unwrap_or(0);
        if height > HEIGHT_MAX {
            return Err(Error { at, message: "max recursion depth exceeded".into() });
        }
        Ok(Self { at, height, node: Box::new(node) })
    }

    /// The text of a name with up to three parts, such as `google.protobuf.Duration`.
    pub(super) fn path(&self) -> Option<String> {
        match &*self.node {
            Node::Name(name) => Some(name.clone()),
            Node::Field(operand, name, Selection::Required) if self.height <= 3 => Some(operand.path()? + "." + name),
            _ => None,
        }
    }
}
