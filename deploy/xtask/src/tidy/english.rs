//! Wording of comments: patterns of stilted English, each with what to write instead. `CONTRIBUTING.md` has the rules.

use regex::Regex;

/// Patterns in comments, without code between backticks and without quotations.
const PATTERNS: &[(&str, &str)] = &[
    (
        r"\b(What|Whether|Who|Whom|Whose|Where)\b",
        "begin with the thing or the action itself, as a noun phrase or a verb",
    ),
    (r"(?i)\b(nobody|somebody|no one|whoever|whomever|whom)\b", "name the client or component"),
    (r"(?i)\b(tell|tells|told|say|says|said)\b", "write report, return, log, set, define or require"),
    (r"(?i)\banswer(s|ed)?\b", "write response or respond"),
    (r"(?i)\broom\b", "write capacity or slot"),
    (r"(?i)\b(refusals?|complaints?|complains?)\b", "write error or rejection"),
    (r"(?i)\b(lets? go|gives? (it |them )?back|gave back|given back)\b", "write release or return"),
    (r"(?i)\b(is|are|was|were) (no news|of no use|none the wiser)\b", "state the effect"),
];

/// Finds stilted wording in the comments of Rust files.
pub(super) struct English(Vec<(Regex, &'static str)>);

impl English {
    pub(super) fn new() -> Result<Self, regex::Error> {
        let compile = |(pattern, advice): &(&str, &'static str)| Ok((Regex::new(pattern)?, *advice));
        PATTERNS.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// The advice for a line if its comment matches a pattern.
    pub(super) fn advice(&self, line: &str) -> Option<String> {
        let comment = prose(comment(line)?);
        let (found, advice) = self.0.iter().find_map(|(pattern, advice)| Some((pattern.find(&comment)?, advice)))?;
        Some(format!("`{}` in a comment: {advice}", found.as_str()))
    }
}

/// The text of a comment that fills a line, or follows code.
fn comment(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let text = if line.starts_with("//") { line } else { line.split_once("; // ").or(line.split_once(", // "))?.1 };
    Some(text.trim_start_matches(['/', '!']).trim_start())
}

/// The text without code and quotations.
fn prose(text: &str) -> String {
    let outside = |text: &str, quote: char| text.split(quote).step_by(2).collect::<Vec<_>>().join(" ");
    outside(&outside(text, '`'), '"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, found: Option<&str>) {
        let advice = English::new().expect("valid patterns").advice(line);
        assert_eq!(advice.as_deref().and_then(|advice| advice.split('`').nth(1)), found, "{line}");
    }

    #[test]
    fn stilted_comments_are_found() {
        check(concat!("    /// Whe", "ther it is empty."), Some(concat!("Whe", "ther")));
        check(concat!("let a = 1; // Nob", "ody reads it."), Some(concat!("Nob", "ody")));
        check(concat!("//! The server tel", "ls its clients."), Some(concat!("tel", "ls")));
    }

    #[test]
    fn code_quotations_and_plain_comments_are_not() {
        check("let whom = tell(nobody);", None);
        check("/// Returns `Whom` or \"What is this\".", None);
        check("/// True if the list is empty, whether or not it is cached.", None);
    }
}
