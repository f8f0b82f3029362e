//! The regular expressions of a schema. Each is compiled once, at its first use.

use crate::cel::GoRegex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Different patterns in one schema; further ones are invalid.
const PATTERNS_MAX: usize = 500;
/// Memory of a compiled pattern.
const BYTES_MAX: usize = 2 << 20;
/// Patterns of one schema that may need more, such as `\p{L}{1,256}`, and the memory of each.
const LARGE_PATTERNS_MAX: usize = 8;
const LARGE_BYTES_MAX: usize = 32 << 20;

#[derive(Default)]
pub(super) struct Patterns {
    all: HashMap<String, Arc<Pattern>>,
    large: Arc<AtomicUsize>,
}

#[derive(Debug)]
pub(super) struct Pattern {
    pub(super) text: String,
    compiled: OnceLock<Result<GoRegex, String>>,
    /// The number of large patterns in the schema.
    large: Arc<AtomicUsize>,
}

impl Patterns {
    pub(super) fn get(&mut self, text: &str) -> Arc<Pattern> {
        let compiled = match self.all.len() < PATTERNS_MAX {
            true => OnceLock::new(),
            false => Err(format!("the schema has more than {PATTERNS_MAX} different patterns")).into(),
        };
        Arc::clone(
            self.all.entry(text.to_owned()).or_insert_with(|| {
                Arc::new(Pattern { text: text.to_owned(), compiled, large: Arc::clone(&self.large) })
            }),
        )
    }
}

impl Pattern {
    pub(super) fn regex(&self) -> Result<&GoRegex, &String> {
        let last_line = |error: regex::Error| error.to_string().lines().last().unwrap_or_default().to_owned();
        self.compiled.get_or_init(|| self.compile().map_err(last_line)).as_ref()
    }

    fn compile(&self) -> Result<GoRegex, regex::Error> {
        match GoRegex::new(&self.text, BYTES_MAX) {
            Err(regex::Error::CompiledTooBig(_)) if self.large.fetch_add(1, Ordering::Relaxed) < LARGE_PATTERNS_MAX => {
                GoRegex::new(&self.text, LARGE_BYTES_MAX)
            }
            outcome => outcome,
        }
    }
}
