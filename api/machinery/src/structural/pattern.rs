//! The regular expressions of a schema. Each `pattern` is compiled once, at its first use; those in a rule are compiled with it.

use crate::cel::{Allowance, GoRegex, Program, Type};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Different patterns in one [`Patterns`]; further ones are invalid.
const PATTERNS_MAX: usize = 500;
/// Limit for the sum of [`GoRegex::charge`] over the different patterns of new schemas. Patterns beyond it are invalid.
/// Apart from their repetitions, the schemas of Gateway API, Istio and the Prometheus operator each need less than 10,000.
/// A repetition such as `a{1,253}` adds about 60.
const COST_MAX: usize = 10_000_000;
/// Limit for the cost of compiling the constant regular expressions in the rules of new schemas. Rules beyond it are invalid.
/// By an estimate, each definition of Gateway API, Istio and the Prometheus operator needs less than 500,000.
const RULES_COST_MAX: usize = 10_000_000;
/// Memory of a compiled pattern.
const BYTES_MAX: usize = 2 << 20;
/// Patterns in one [`Patterns`] that may need more, such as `\p{L}{1,256}`, and the memory of each.
const LARGE_PATTERNS_MAX: usize = 8;
const LARGE_BYTES_MAX: usize = 32 << 20;

/// Patterns that share the limits: those of one stored schema, or of all schemas that one write of a definition adds or changes.
#[derive(Default)]
pub(super) struct Patterns {
    all: HashMap<String, Arc<Pattern>>,
    large: Arc<AtomicUsize>,
    /// `None` for a stored schema, which must stay usable whatever its patterns cost.
    cost_left: Option<usize>,
    /// The limit for the regular expressions in rules; also `None` for a stored schema.
    allowance: Option<Allowance>,
}

#[derive(Debug)]
pub(super) struct Pattern {
    pub(super) text: String,
    compiled: OnceLock<Result<GoRegex, String>>,
    /// The number of large patterns in its [`Patterns`].
    large: Arc<AtomicUsize>,
}

impl Patterns {
    pub(super) fn of_new_schemas() -> Self {
        let allowance = Allowance::new(usize::MAX, RULES_COST_MAX);
        Self { cost_left: Some(COST_MAX), allowance: Some(allowance), ..Self::default() }
    }

    /// Compiles an expression of a rule, and counts its constant regular expressions against the limit.
    pub(super) fn compile_expression(&mut self, text: &str, variables: &[(&str, Type)]) -> Result<Program, String> {
        let Some(allowance) = &mut self.allowance else { return Program::compile(text, variables) };
        let skipped_before = allowance.skipped();
        let program = Program::compile_within(text, variables, allowance)?;
        // Once the schema is stored, the skipped ones would be compiled without a limit.
        if allowance.skipped() > skipped_before {
            return Err("compilation failed: the regular expressions in all rules take too long to compile".to_owned());
        }
        Ok(program)
    }

    pub(super) fn get(&mut self, text: &str) -> Arc<Pattern> {
        if let Some(known) = self.all.get(text) {
            return Arc::clone(known);
        }
        let compiled = match self.admit(text) {
            Ok(()) => OnceLock::new(),
            Err(why) => OnceLock::from(Err(why)),
        };
        let pattern = Arc::new(Pattern { text: text.to_owned(), compiled, large: Arc::clone(&self.large) });
        self.all.insert(text.to_owned(), Arc::clone(&pattern));
        pattern
    }

    /// Counts a further pattern against the limits.
    fn admit(&mut self, text: &str) -> Result<(), String> {
        if self.all.len() >= PATTERNS_MAX {
            return Err(format!("the definition has more than {PATTERNS_MAX} different patterns"));
        }
        if let Some(left) = &mut self.cost_left {
            GoRegex::charge(text, left).ok_or("the patterns of the definition take too long to compile")?;
        }
        Ok(())
    }
}

impl Pattern {
    pub(super) fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_that_is_rejected_after_its_translation_has_paid_for_it() {
        let mut patterns = Patterns::of_new_schemas();
        // Only the translation shows that this pattern is too costly.
        assert!(patterns.admit(&format!("(?i){}", r"\p{Any}".repeat(100))).is_err());
        assert!(patterns.cost_left < Some(COST_MAX));
    }

    #[test]
    fn a_new_schema_may_have_the_maximum_number_of_usual_patterns() {
        for usual in [
            r"^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.){1,10}[a-z]{2,63}(/[\w.~%-]{1,1000})?$",
            r"^(?i)(abort|warn|[a-z]\w{0,252})?$",
            r"^[\p{L}\p{Z}\p{N}_.:/=+@-]{1,256}$",
        ] {
            let mut patterns = Patterns::of_new_schemas();
            for index in 0..PATTERNS_MAX {
                // Only a rejected pattern has a result before its first use.
                assert!(patterns.get(&format!("{usual}|{index}")).compiled.get().is_none(), "{usual} {index}");
            }
        }
    }
}
