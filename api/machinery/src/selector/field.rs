//! Field selectors: `metadata.name=x,status.phase!=Running`.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// Path of the field, such as `spec.nodeName`.
    pub field: String,
    /// The value, unescaped.
    pub value: String,
    /// True for `!=`, false for `=`.
    pub negated: bool,
}

/// A field selector. All conditions must hold; the default has none and matches every object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    requirements: Vec<FieldRequirement>,
}

impl FieldSelector {
    pub fn everything() -> FieldSelector {
        FieldSelector::default()
    }

    /// Requires one value of one field.
    pub fn one(field: impl Into<String>, value: impl Into<String>) -> FieldSelector {
        let one = FieldRequirement { field: field.into(), value: value.into(), negated: false };
        FieldSelector { requirements: vec![one] }
    }

    pub fn of(requirements: Vec<FieldRequirement>) -> FieldSelector {
        FieldSelector { requirements }
    }

    /// Parses the string form, as in `?fieldSelector=`. The error has kube-apiserver's message.
    pub fn parse(text: &str) -> Result<FieldSelector, String> {
        super::check_length(text)?;
        let mut terms = split_terms(text);
        terms.sort_unstable();
        let mut requirements = Vec::new();
        for term in terms.into_iter().filter(|term| !term.is_empty()) {
            let Some((field, operator, value)) = split_term(term) else {
                return Err(format!("invalid selector: '{text}'; can't understand '{term}'"));
            };
            let requirement =
                FieldRequirement { field: field.into(), value: unescape(value)?, negated: operator == "!=" };
            // A term with neither field nor value is ignored, as in apimachinery.
            if !requirement.field.is_empty() || !requirement.value.is_empty() {
                requirements.push(requirement);
            }
        }
        Ok(FieldSelector { requirements })
    }

    /// True if the selector has no conditions.
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }

    pub fn requirements(&self) -> &[FieldRequirement] {
        &self.requirements
    }

    /// Approximate memory that the selector occupies.
    pub fn memory_bytes(&self) -> usize {
        let bytes = |one: &FieldRequirement| size_of::<FieldRequirement>() + one.field.len() + one.value.len();
        self.requirements.iter().map(bytes).sum()
    }

    /// True if an object matches. `lookup` returns the value of a field; an absent field counts as empty.
    pub fn matches<'a>(&self, lookup: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.matches_bytes(|field| lookup(field).map(str::as_bytes))
    }

    /// As [`Self::matches`], for callers that have the values as bytes.
    pub fn matches_bytes<'a>(&self, lookup: impl Fn(&str) -> Option<&'a [u8]>) -> bool {
        // Each field is looked up once. Parsing sorts the conditions, so those of a field are adjacent.
        self.requirements.chunk_by(|a, b| a.field == b.field).all(|conditions| {
            let value = lookup(&conditions[0].field).unwrap_or_default();
            conditions.iter().all(|one| (value == one.value.as_bytes()) != one.negated)
        })
    }

    /// The only value that the selector allows for a field, if there is one.
    pub fn requires_exact_match(&self, field: &str) -> Option<&str> {
        let one = self.requirements.iter().find(|one| one.field == field && !one.negated)?;
        Some(&one.value)
    }

    /// The first field of the selector for which `supported` returns false.
    pub fn unsupported(&self, supported: impl Fn(&str) -> bool) -> Option<&str> {
        self.requirements.iter().map(|one| one.field.as_str()).find(|field| !supported(field))
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, one) in self.requirements.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            let operator = match one.negated {
                true => "!=",
                false => "=",
            };
            write!(f, "{comma}{}{operator}{}", one.field, escape(&one.value))?;
        }
        Ok(())
    }
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=")
}

/// Splits at commas that are not escaped.
fn split_terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let (mut start, mut escaped) = (0, false);
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b',' => {
                terms.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[start..]);
    terms
}

/// Splits at the first operator.
fn split_term(term: &str) -> Option<(&str, &str, &str)> {
    let at = term
        .bytes()
        .enumerate()
        .position(|(index, byte)| byte == b'=' || term.as_bytes()[index..].starts_with(b"!="))?;
    let operator = ["!=", "==", "="].into_iter().find(|operator| term[at..].starts_with(operator))?;
    Some((&term[..at], operator, &term[at + operator.len()..]))
}

fn unescape(value: &str) -> Result<String, String> {
    if !value.contains(['\\', ',', '=']) {
        return Ok(value.to_string());
    }
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(next @ ('\\' | ',' | '=')) => out.push(next),
                Some(next) => return Err(format!("invalid field selector: invalid escape sequence: \\{next}")),
                None => return Err("invalid field selector: invalid escape sequence: \\".into()),
            },
            // The message has the code point, not the character, as in apimachinery.
            ',' | '=' => return Err(format!("invalid field selector: unescaped character in value: {}", c as u32)),
            c => out.push(c),
        }
    }
    Ok(out)
}
