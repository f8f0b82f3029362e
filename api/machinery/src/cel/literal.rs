//! The values of literals: numbers, and strings with their escape sequences.

#[derive(Debug)]
pub(super) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
}

/// Parses a token that the lexer has recognized as a literal.
pub(super) fn parse(token: &str) -> Result<Literal, String> {
    match (token, token.find(['"', '\''])) {
        ("null", _) => Ok(Literal::Null),
        ("true" | "false", _) => Ok(Literal::Bool(token == "true")),
        (_, Some(quote)) => string(&token[..quote], &token[quote..])
            .ok_or_else(|| format!("Syntax error: token recognition error at: '{token}'")),
        (_, None) => number(&token.to_ascii_lowercase()).map_err(|kind| format!("invalid {kind} literal")),
    }
}

/// The error is the name of the type.
fn number(token: &str) -> Result<Literal, &'static str> {
    let radix = if token.contains("0x") { 16 } else { 10 };
    let digits = token.replace("0x", "");
    if let Some(digits) = digits.strip_suffix('u') {
        u64::from_str_radix(digits, radix).map(Literal::Uint).map_err(|_| "uint")
    } else if radix == 10 && digits.contains(['.', 'e']) {
        digits.parse().ok().filter(|number: &f64| number.is_finite()).map(Literal::Double).ok_or("double")
    } else {
        i64::from_str_radix(&digits, radix).map(Literal::Int).map_err(|_| "int")
    }
}

fn string(prefix: &str, quoted: &str) -> Option<Literal> {
    let marks = if quoted.starts_with("'''") || quoted.starts_with("\"\"\"") { 3 } else { 1 };
    let text = quoted.get(marks..quoted.len() - marks)?;
    let is_bytes = prefix.contains(['b', 'B']);
    let bytes = if prefix.contains(['r', 'R']) { text.into() } else { unescape(text, is_bytes)? };
    if is_bytes { Some(Literal::Bytes(bytes)) } else { String::from_utf8(bytes).ok().map(Literal::String) }
}

fn unescape(mut text: &str, is_bytes: bool) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    while let Some((plain, escaped)) = text.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let digits = |start, end, radix| Some((u32::from_str_radix(escaped.get(start..end)?, radix).ok()?, end));
        let (code, length) = match escaped.chars().next()? {
            'x' | 'X' => digits(1, 3, 16)?,
            'u' if !is_bytes => digits(1, 5, 16)?,
            'U' if !is_bytes => digits(1, 9, 16)?,
            '0'..='3' => digits(0, 3, 8)?,
            same @ ('\\' | '\'' | '"' | '`' | '?') => (same.into(), 1),
            // These control characters have the codes 7 to 13.
            letter => (7 + "abtnvfr".find(letter)? as u32, 1),
        };
        if is_bytes {
            bytes.push(u8::try_from(code).ok()?);
        } else {
            bytes.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
        }
        text = &escaped[length..];
    }
    bytes.extend_from_slice(text.as_bytes());
    Some(bytes)
}
