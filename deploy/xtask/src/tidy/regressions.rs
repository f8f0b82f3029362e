//! Checks that the tests in the table of regressions exist.

use regex::Regex;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

pub(super) const TABLE: &str = "deploy/regressions.md";

/// The files, modules and functions that the table can refer to.
pub(super) struct Index {
    files: Vec<PathBuf>,
    /// For each source file, the parts of its path and the names of its modules and functions.
    names: Vec<HashSet<String>>,
    definition: Regex,
}

impl Index {
    pub(super) fn new(files: Vec<PathBuf>) -> Result<Self, regex::Error> {
        Ok(Self { files, names: Vec::new(), definition: Regex::new("(?:fn|mod) ([a-z0-9_]+)")? })
    }

    pub(super) fn add_source(&mut self, file: &Path, text: &str) {
        let mut names: HashSet<String> = self.definition.captures_iter(text).map(|found| found[1].to_owned()).collect();
        names.extend(file.with_extension("").iter().map(|part| part.to_string_lossy().into_owned()));
        self.names.push(names);
    }

    /// The unknown names in the last column of a row.
    pub(super) fn missing<'a>(&self, row: &'a str) -> Vec<&'a str> {
        let Some((_, tests)) = row.trim_end().rsplit_once(" | ") else { return Vec::new() };
        tests.split('`').skip(1).step_by(2).filter(|code| self.is_missing(code)).collect()
    }

    /// False for code that is neither a file nor a Rust path, such as a command.
    fn is_missing(&self, code: &str) -> bool {
        if !code.contains(' ') && (code.ends_with(".rs") || code.ends_with(".txt")) {
            return !self.files.iter().any(|file| file.ends_with(code));
        }
        let parts: Vec<&str> = code.split("::").collect();
        let is_path = parts.concat().bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        is_path && !self.names.iter().any(|names| parts.iter().all(|part| names.contains(*part)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_tests_modules_and_files_are_reported() {
        let file = Path::new("node/src/logs.rs");
        let mut index = Index::new(vec![file.to_owned()]).unwrap();
        index.add_source(file, "mod tests { fn it_works() {} }");
        let known = "| `symptom` | | `it_works`, `node::logs::tests`, `logs.rs`, `ps \\| grep a` |";
        assert!(index.missing(known).is_empty());
        let unknown = "| symptom | cause | `it`, `pods::tests`, `pods.rs` |";
        assert_eq!(index.missing(unknown), ["it", "pods::tests", "pods.rs"]);
    }
}
