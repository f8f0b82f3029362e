//! The format `email`: one address of RFC 5322, as far as Go's `mail.ParseAddress` supports it. Encoded words in names are not
//! checked.
//!
//! Each private function skips one element at the beginning of a text and returns the rest.

use std::net::IpAddr;

const SPACES: [char; 2] = [' ', '\t'];

pub(super) fn is_email(text: &str) -> bool {
    mailbox(text).or_else(|| group(text)).and_then(comments) == Some("")
}

/// `name: mailbox;`
fn group(text: &str) -> Option<&str> {
    comments(mailbox(name(text)?.strip_prefix(':')?)?)?.strip_prefix(';')
}

/// `address`, `<address>` or `name <address>`
fn mailbox(text: &str) -> Option<&str> {
    address(text).or_else(|| address(spaces(name(text).unwrap_or(text)).strip_prefix('<')?)?.strip_prefix('>'))
}

/// `user@domain` or `user@[IP]`
fn address(text: &str) -> Option<&str> {
    let text = spaces(text);
    let rest = quoted(text).filter(|_| !text.starts_with("\"\"")).or_else(|| dotted_atom(text))?;
    let domain = spaces(rest.strip_prefix('@')?);
    let Some(literal) = domain.strip_prefix('[') else { return dotted_atom(domain) };
    let (ip, rest) = literal.split_once(']')?;
    ip.parse::<IpAddr>().is_ok().then_some(rest)
}

fn name(text: &str) -> Option<&str> {
    let mut rest = word(spaces(text))?;
    while let Some(after) = word(rest) {
        rest = after;
    }
    Some(rest)
}

fn word(text: &str) -> Option<&str> {
    comments(quoted(text).or_else(|| atom(text))?)
}

fn atom(text: &str) -> Option<&str> {
    let rest = text
        .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || !c.is_ascii() || ".!#$%&'*+-/=?^_`{|}~".contains(c));
    (rest.len() < text.len()).then_some(rest)
}

/// An atom with dots only between other characters.
fn dotted_atom(text: &str) -> Option<&str> {
    atom(text).filter(|rest| !text[..text.len() - rest.len()].split('.').any(str::is_empty))
}

fn quoted(text: &str) -> Option<&str> {
    let mut rest = text.strip_prefix('"')?.chars();
    loop {
        let content = match rest.next()? {
            '"' => return Some(rest.as_str()),
            '\\' => rest.next()?,
            other => other,
        };
        if content.is_ascii_control() && content != '\t' {
            return None;
        }
    }
}

/// Any number of spaces and of comments in parentheses, which can be nested.
fn comments(text: &str) -> Option<&str> {
    let (mut rest, mut depth) = (text.chars(), 0_usize);
    while depth > 0 || rest.as_str().starts_with('(') || rest.as_str().starts_with(SPACES) {
        match rest.next()? {
            '(' => depth += 1,
            ')' => depth -= 1,
            '\\' => {
                rest.next()?;
            }
            _ => {}
        }
    }
    Some(rest.as_str())
}

fn spaces(text: &str) -> &str {
    text.trim_start_matches(SPACES)
}
