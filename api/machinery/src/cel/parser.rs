//! Parses the tokens of a CEL expression to a tree.

use super::ast::{Call, Entry, Expr, Loop, Macro, Node, Selection};
use super::lexer::{Kind, RESERVED, Token};
use super::{Error, literal};

/// Greatest depth of brackets and conditions. Deeper expressions are rejected, because the parser is recursive.
const DEPTH_MAX: usize = 100;

/// Tokens that can begin an expression.
const OPERANDS: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
                        BYTES, IDENTIFIER}";
/// The same at the beginning of a list of arguments, which may be empty.
const ARGUMENTS: &str = "{'[', '{', '(', ')', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, \
                         STRING, BYTES, IDENTIFIER}";

/// Binary operators by precedence, the weakest first.
const OPERATORS: &[&[&str]] =
    &[&["||"], &["&&"], &["<", "<=", ">=", ">", "==", "!=", "in"], &["+", "-"], &["*", "/", "%"]];

pub(super) fn parse(tokens: Vec<Token>) -> Result<Expr, Error> {
    let mut parser = Parser { tokens, next: 0, depth: 0 };
    let root = parser.expression()?;
    match parser.peek() {
        token if token.kind == Kind::End => Ok(root),
        token => Err(Error {
            at: token.at,
            message: format!("Syntax error: extraneous input '{}' expecting <EOF>", token.text),
        }),
    }
}

struct Parser {
    tokens: Vec<Token>,
    next: usize,
    depth: usize,
}

impl Parser {
    /// The next token. The last one is the end, which is never passed.
    fn peek(&self) -> &Token {
        &self.tokens[self.next.min(self.tokens.len() - 1)]
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.next += 1;
        token
    }

    fn is_at(&self, symbol: &str) -> bool {
        self.peek().kind == Kind::Symbol && self.peek().text == symbol
    }

    /// Passes this symbol if it is next.
    fn accept(&mut self, symbol: &str) -> bool {
        let found = self.is_at(symbol);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Error> {
        if self.accept(symbol) { Ok(()) } else { Err(self.mismatch(&format!("'{symbol}'"))) }
    }

    fn mismatch(&self, expected: &str) -> Error {
        let token = self.peek();
        let message = format!("Syntax error: mismatched input '{}' expecting {expected}", token.text);
        Error { at: token.at, message }
    }

    fn identifier(&mut self) -> Result<String, Error> {
        if self.peek().kind != Kind::Identifier {
            return Err(self.mismatch("IDENTIFIER"));
        }
        Ok(self.take().text.trim_matches('`').to_owned())
    }

    fn expression(&mut self) -> Result<Expr, Error> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            let message = format!("expression recursion limit exceeded: {DEPTH_MAX}");
            return Err(Error { at: self.peek().at, message });
        }
        let mut expr = self.binary(0)?;
        let at = self.peek().at;
        if self.accept("?") {
            let then = self.binary(0)?;
            self.expect(":")?;
            expr = Expr::new(at, Node::Conditional([expr, then, self.expression()?]))?;
        }
        self.depth -= 1;
        Ok(expr)
    }

    /// Operands with operators of at least this precedence.
    fn binary(&mut self, weakest: usize) -> Result<Expr, Error> {
        let mut left = self.unary()?;
        while let Some(level) =
            (weakest..OPERATORS.len()).find(|level| OPERATORS[*level].iter().any(|one| self.is_at(one)))
        {
            let operator = self.take();
            let mut operands = vec![left, self.binary(level + 1)?];
            let node = match &*operator.text {
                "||" | "&&" => {
                    while self.accept(&operator.text) {
                        operands.push(self.binary(level + 1)?);
                    }
                    Node::Logical { decisive: operator.text == "||", operands }
                }
                "in" => Call::node("@in", false, operands),
                symbol => Call::node(&format!("_{symbol}_"), false, operands),
            };
            left = Expr::new(operator.at, node)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Result<Expr, Error> {
        let at = self.peek().at;
        let operator = if self.is_at("!") { "!" } else { "-" };
        let mut applies = false;
        while self.accept(operator) {
            applies = !applies;
        }
        // The sign belongs to a number, because the least integer has no positive counterpart.
        if applies && operator == "-" && self.peek().text.starts_with(|first: char| first.is_ascii_digit()) {
            self.tokens[self.next].text.insert(0, '-');
            applies = false;
        }
        let operand = self.primary()?;
        let operand = self.members(operand)?;
        if applies { Expr::new(at, Call::node(&format!("{operator}_"), false, vec![operand])) } else { Ok(operand) }
    }

    fn primary(&mut self) -> Result<Expr, Error> {
        let at = self.peek().at;
        if self.accept("(") {
            let inner = self.expression()?;
            return self.expect(")").map(|()| inner);
        }
        if self.accept("[") {
            return Expr::new(at, Node::List(self.entries("]", |_| Ok(()))?));
        }
        if self.accept("{") {
            return Expr::new(at, Node::Map(self.entries("}", Self::expression)?));
        }
        if self.peek().kind == Kind::Literal {
            let literal = literal::parse(&self.take().text).map_err(|message| Error { at, message })?;
            return Expr::new(at, Node::Literal(literal));
        }
        self.named()
    }

    /// A variable, a call of a function, or a new object.
    fn named(&mut self) -> Result<Expr, Error> {
        if !self.accept(".") && self.peek().kind != Kind::Identifier {
            return Err(self.mismatch(OPERANDS));
        }
        let (start, at) = (self.next, self.peek().at);
        let name = self.identifier()?;
        if RESERVED.contains(&name.as_str()) {
            return Err(Error { at, message: format!("reserved identifier: {name}") });
        }
        if self.is_at("(") {
            return self.call(&name, None);
        }
        // A type name such as `Object.spec` is followed by the fields of a new object.
        let mut end = self.next;
        while self.tokens.get(end).is_some_and(|token| token.text == ".")
            && self.tokens.get(end + 1).is_some_and(|token| token.kind == Kind::Identifier)
        {
            end += 2;
        }
        if let Some(bracket) = self.tokens.get(end).filter(|token| token.text == "{") {
            let (at, name) = (bracket.at, self.tokens[start..end].iter().map(|token| &*token.text).collect());
            self.next = end + 1;
            return Expr::new(at, Node::Object(name, self.entries("}", Self::identifier)?));
        }
        Expr::new(at, Node::Name(name))
    }

    /// Fields, calls and indexes after an operand.
    fn members(&mut self, mut operand: Expr) -> Result<Expr, Error> {
        loop {
            let at = self.peek().at;
            let is_field = self.accept(".");
            if !is_field && !self.accept("[") {
                return Ok(operand);
            }
            let selection = if self.accept("?") { Selection::Optional } else { Selection::Required };
            operand = if is_field {
                let name = self.identifier()?;
                if selection == Selection::Required && self.is_at("(") {
                    self.call(&name, Some(operand))?
                } else {
                    Expr::new(at, Node::Field(operand, name, selection))?
                }
            } else {
                let index = self.expression()?;
                self.expect("]")?;
                Expr::new(at, Node::Index(operand, index, selection))?
            };
        }
    }

    /// Entries of a list, map or object up to the closing bracket. A comma may follow the last one.
    fn entries<K>(&mut self, end: &str, key: fn(&mut Self) -> Result<K, Error>) -> Result<Vec<Entry<K>>, Error> {
        let mut entries = Vec::new();
        while !self.accept(end) {
            let is_optional = self.accept("?");
            let key = key(self)?;
            if end == "}" {
                self.expect(":")?;
            }
            entries.push(Entry { key, value: self.expression()?, is_optional });
            if !self.accept(",") {
                self.expect(end)?;
                break;
            }
        }
        Ok(entries)
    }

    /// A call from its opening to its closing bracket.
    fn call(&mut self, function: &str, receiver: Option<Expr>) -> Result<Expr, Error> {
        let at = self.take().at;
        if self.peek().kind == Kind::End {
            return Err(self.mismatch(ARGUMENTS));
        }
        let mut arguments = Vec::new();
        while !self.accept(")") {
            arguments.push(self.expression()?);
            if !self.accept(",") {
                self.expect(")")?;
                break;
            }
        }
        Expr::new(at, expand(function, receiver, arguments)?)
    }
}

/// The node of a macro, or else of a call.
fn expand(function: &str, receiver: Option<Expr>, mut arguments: Vec<Expr>) -> Result<Node, Error> {
    let Some(mut range) = receiver else {
        if function != "has" || arguments.len() != 1 {
            return Ok(Call::node(function, false, arguments));
        }
        let argument = arguments.remove(0);
        return match *argument.node {
            Node::Field(operand, name, Selection::Required) => Ok(Node::Field(operand, name, Selection::Test)),
            _ => Err(Error { at: argument.at, message: "invalid argument to has() macro".into() }),
        };
    };
    let (kind, declared) = match (function, arguments.len()) {
        ("all", count @ (2 | 3)) => (Macro::All, count - 1),
        ("exists", count @ (2 | 3)) => (Macro::Exists, count - 1),
        ("exists_one" | "existsOne", count @ (2 | 3)) => (Macro::ExistsOne, count - 1),
        ("map", 2 | 3) => (Macro::List, 1),
        ("filter", 2) => (Macro::Filter, 1),
        ("sortBy", 2) => (Macro::SortBy, 1),
        ("transformList", 3 | 4) => (Macro::List, 2),
        ("transformMap", 3 | 4) => (Macro::Map, 2),
        ("transformMapEntry", 3 | 4) => (Macro::MapEntry, 2),
        ("optMap", 2) => (Macro::OptMap, 1),
        ("optFlatMap", 2) => (Macro::OptFlatMap, 1),
        ("bind", 3) if range.path().as_deref() == Some("cel") => {
            range = arguments.remove(1);
            (Macro::Bind, 1)
        }
        _ => {
            arguments.insert(0, range);
            return Ok(Call::node(function, true, arguments));
        }
    };
    let name = |argument: Expr| match *argument.node {
        Node::Name(name) => Ok(name),
        _ => Err(Error { at: argument.at, message: "argument must be a simple name".into() }),
    };
    let names = arguments.drain(..declared).map(name).collect::<Result<_, _>>()?;
    let body = arguments.pop().expect("every macro has more arguments than variables");
    Ok(Node::Loop(Loop { kind, range, names, filter: arguments.pop(), body }))
}
