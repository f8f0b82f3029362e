//! The regular expressions of a schema. Each is compiled once, at its first use.

use regex::Regex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

/// Different patterns in one schema; further ones are invalid. A short pattern can need a megabyte of memory.
const PATTERNS_MAX: usize = 500;

#[derive(Default)]
pub(super) struct Patterns(HashMap<String, Arc<Pattern>>);

#[derive(Debug)]
pub(super) struct Pattern {
    pub(super) text: String,
    compiled: OnceLock<Result<Regex, String>>,
}

impl Patterns {
    pub(super) fn get(&mut self, text: &str) -> Arc<Pattern> {
        let compiled = match self.0.len() < PATTERNS_MAX {
            true => OnceLock::new(),
            false => Err(format!("the schema has more than {PATTERNS_MAX} different patterns")).into(),
        };
        Arc::clone(
            self.0.entry(text.to_owned()).or_insert_with(|| Arc::new(Pattern { text: text.to_owned(), compiled })),
        )
    }
}

impl Pattern {
    pub(super) fn regex(&self) -> Result<&Regex, &String> {
        self.compiled.get_or_init(|| crate::cel::go_regex(&self.text)).as_ref()
    }
}
