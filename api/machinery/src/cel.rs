//! The Common Expression Language with the libraries of Kubernetes and the messages of cel-go.
//!
//! [`Program::compile`] parses an expression and checks its types. [`Program::eval`] evaluates it directly on JSON values.
//! Time and memory of an evaluation are proportional to its cost, which a [`Budget`] limits.

mod ast;
mod checker;
mod collections;
mod compare;
mod cost;
mod devices;
mod estimate;
mod eval;
mod lexer;
mod library;
mod literal;
mod openapi;
mod parser;
mod types;
mod val;

pub use cost::{BRIEF_COST_MAX, Budget, CONDITIONS_COST_MAX, REQUEST_COST_MAX};
pub use library::authorizer::{Access, CHECK_COST, Decision};
pub use library::pattern::Allowance;
pub(crate) use library::pattern::Compiled as GoRegex;
pub use types::Type;
pub use val::Val;

/// Longest expression, in characters; that of cel-go.
const CHARACTERS_MAX: usize = 100_000;
/// Regular expressions that a program keeps compiled if it shares no [`Allowance`].
const PATTERNS_MAX: usize = 32;
/// Longer messages of failed evaluations are cut. They can quote a computed value, and the scheduler writes them to pods.
const MESSAGE_BYTES_MAX: usize = 1024;

/// A checked expression.
#[derive(Debug)]
pub struct Program {
    root: ast::Expr,
    result: Type,
    used: Vec<String>,
}

/// Failure of an evaluation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// This evaluation alone costs too much.
    #[error("operation cancelled: actual cost limit exceeded")]
    CallCost,
    /// The evaluations of a [`Budget`] together cost too much.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    Budget,
    /// An error of the expression, such as a missing key.
    #[error("{0}")]
    Failed(String),
}

/// Computes values that an expression requests during its evaluation.
pub trait Host<'a> {
    /// A field of [`Val::Variables`].
    fn variable(&self, name: &str) -> Result<Val<'a>, EvalError>;

    /// The result of a `check` of [`Val::authorizer`].
    fn authorize(&self, access: &Access) -> Decision;
}

impl Program {
    /// Compiles an expression that may refer to these variables. A name can have two parts: `authorizer.requestResource`.
    ///
    /// # Errors
    /// The message of kube-apiserver, with the line and column of the first error.
    pub fn compile(expression: &str, variables: &[(&str, Type)]) -> Result<Self, String> {
        Self::compile_within(expression, variables, &mut Allowance::new(PATTERNS_MAX, usize::MAX))
    }

    /// As [`Self::compile`], for one of many expressions of an object.
    ///
    /// # Errors
    /// As [`Self::compile`].
    pub fn compile_within(
        expression: &str,
        variables: &[(&str, Type)],
        allowance: &mut Allowance,
    ) -> Result<Self, String> {
        let size = expression.chars().count();
        if size > CHARACTERS_MAX {
            let message = format!("expression code point size exceeds limit: size: {size}, limit {CHARACTERS_MAX}");
            return Err(format!("compilation failed: ERROR: <input>:-1:0: {message}"));
        }
        let characters: Vec<char> = expression.chars().collect();
        lexer::tokens(&characters)
            .and_then(parser::parse)
            .and_then(|root| checker::check(root, variables, allowance))
            .map_err(|error| format!("compilation failed: {}", display(&characters, &error)))
    }

    pub fn result(&self) -> &Type {
        &self.result
    }

    /// True if the expression refers to the variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.used.iter().any(|name| name == variable)
    }

    /// Evaluates the expression. The values are in the order in which their variables were declared.
    pub fn eval<'a>(&'a self, values: &[Val<'a>], budget: &Budget) -> Result<Val<'a>, EvalError> {
        eval::run(&self.root, values, budget, None)
    }

    /// As [`Self::eval`], for expressions that use `variables` or `authorizer`.
    pub fn eval_with<'a>(
        &'a self,
        values: &[Val<'a>],
        budget: &Budget,
        host: &dyn Host<'a>,
    ) -> Result<Val<'a>, EvalError> {
        eval::run(&self.root, values, budget, Some(host))
    }
}

/// True if the name can be that of a variable.
pub fn is_identifier(name: &str) -> bool {
    let mut characters = name.chars();
    characters.next().is_some_and(|first| first == '_' || first.is_ascii_alphabetic())
        && characters.all(|next| next == '_' || next.is_ascii_alphanumeric())
        && !lexer::RESERVED.contains(&name)
        && !matches!(name, "true" | "false" | "null" | "in")
}

/// True if the expression has exactly this identifier or string, outside of its comments.
pub fn mentions(expression: &str, name: &str) -> bool {
    let tokens = lexer::tokens(&expression.chars().collect::<Vec<_>>()).unwrap_or_default();
    tokens.iter().any(|token| token.text.trim_matches(['"', '\'', '`']) == name)
}

/// The error with its line of the expression and a mark below its column.
fn display(characters: &[char], error: &Error) -> String {
    let before = &characters[..error.at.min(characters.len())];
    let line = before.iter().filter(|character| **character == '\n').count() + 1;
    let start = before.iter().rposition(|character| *character == '\n').map_or(0, |at| at + 1);
    let column = before.len() - start;
    let source: String = characters[start..].iter().take_while(|character| **character != '\n').collect();
    let mark: String = before[start..].iter().map(|character| if character.is_ascii() { '.' } else { '．' }).collect();
    let source = source.replace('\t', " ");
    format!("ERROR: <input>:{line}:{}: {}\n | {source}\n | {mark}^", column + 1, error.message)
}

/// An error at a character of the expression.
#[derive(Debug, PartialEq)]
struct Error {
    at: usize,
    message: String,
}

type Outcome<T> = Result<T, EvalError>;

fn failed(message: impl ToString) -> EvalError {
    let message = message.to_string();
    EvalError::Failed(message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned())
}

fn no_overload() -> EvalError {
    failed("no such overload")
}

#[cfg(test)]
mod tests;
