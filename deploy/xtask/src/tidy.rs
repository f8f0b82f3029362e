//! Checks that the compiler does not make: length of files, module documentation, source files that no module declares,
//! markers of unfinished work, `matches!` without an assertion, wording of comments, special characters in file names,
//! and regressions whose test does not exist.

mod english;
mod regressions;

use crate::workspace;
use anyhow::{Context, Result, bail};
use regex::Regex;
use std::path::{Path, PathBuf};

/// Maximum length of a source file. Split a file before it is that long.
const FILE_LINES_MAX: usize = 800;
/// Maximum for the median length of the source files.
const MEDIAN_LINES_MAX: usize = 200;
const README_LINES_MAX: usize = 200;

/// Text that source files must not contain, and advice. It is written in parts so that this file passes the check.
const BANNED: &[(&str, &str)] = &[
    (concat!("todo", "!("), "implement it, or remove it"),
    (concat!("unimple", "mented!("), "implement it, or remove it"),
    (concat!("db", "g!("), "remove it; it is for debugging only"),
    (concat!("#[ign", "ore"), "fix the test, or remove it"),
    (concat!("FIX", "ME"), "fix it, or write an issue"),
    (concat!("X", "XX"), "fix it, or write an issue"),
];

/// Checks all files. The error contains every finding.
pub(crate) fn check(root: &Path) -> Result<()> {
    let mut findings = Vec::new();
    let mut lengths = Vec::new();
    let odd_name = Regex::new("[^A-Za-z0-9._/-]")?;
    for file in workspace::files(root)?.iter().filter(|file| odd_name.is_match(&file.to_string_lossy())) {
        findings
            .push(format!("{}: the file name has special characters, which need quotes in a shell", file.display()));
    }
    let files = workspace::sources(root)?;
    let english = english::English::new()?;
    let bare_matches = Regex::new(r"^\s*matches!\(.*\);\s*$")?;
    let mut index = regressions::Index::new(workspace::files(root)?)?;
    for file in &files {
        let text =
            std::fs::read_to_string(root.join(file)).with_context(|| format!("failed to read {}", file.display()))?;
        index.add_source(file, &text);
        let lines = text.lines().count();
        lengths.push(lines);
        if lines > FILE_LINES_MAX {
            findings.push(format!("{}: {lines} lines; the maximum is {FILE_LINES_MAX}", file.display()));
        }
        if !text.starts_with("//!") && !is_test(file) {
            findings.push(format!("{}: the file does not begin with module documentation (`//!`)", file.display()));
        }
        if file.file_name().is_some_and(|name| name == "mod.rs") {
            findings.push(format!("{}: use NAME.rs and the folder NAME instead of mod.rs", file.display()));
        }
        if !is_declared(root, file, &files) {
            findings.push(format!("{}: no module declares this file", file.display()));
        }
        let mut previous = "";
        for (number, line) in text.lines().enumerate() {
            let place = format!("{}:{}", file.display(), number + 1);
            for (word, reason) in BANNED {
                if line.contains(word) {
                    findings.push(format!("{place}: `{word}`: {reason}"));
                }
            }
            if let Some(advice) = english.advice(line) {
                findings.push(format!("{place}: {advice}"));
            }
            // Only a statement is wrong. The value of a `let` can be on a separate line, too.
            let begins = previous.is_empty() || previous.ends_with([';', '{', '}']);
            if begins && bare_matches.is_match(line) {
                findings.push(format!("{place}: `matches!` without `assert!` has no effect"));
            }
            previous = line.trim_end();
        }
    }
    lengths.sort_unstable();
    let median = lengths.get(lengths.len() / 2).copied().unwrap_or(0);
    if median > MEDIAN_LINES_MAX {
        findings.push(format!(
            "the median length of the source files is {median} lines; the maximum is {MEDIAN_LINES_MAX}"
        ));
    }
    let readme = std::fs::read_to_string(root.join("README.md")).context("failed to read README.md")?;
    if readme.lines().count() > README_LINES_MAX {
        findings.push(format!("README.md: more than {README_LINES_MAX} lines"));
    }
    let path = regressions::TABLE;
    let table = std::fs::read_to_string(root.join(path)).with_context(|| format!("failed to read {path}"))?;
    for (number, row) in table.lines().enumerate() {
        for name in index.missing(row) {
            findings.push(format!("{path}:{}: no test, module or file has the name `{name}`", number + 1));
        }
    }
    if !findings.is_empty() {
        bail!("{}", findings.join("\n"));
    }
    println!("tidy: {} files, median {median} lines, longest {}", lengths.len(), lengths.last().copied().unwrap_or(0));
    Ok(())
}

fn is_test(file: &Path) -> bool {
    file.components().any(|part| part.as_os_str() == "tests") || file.ends_with("tests.rs")
}

/// True if the file is the root of a crate or test, or if a module declares it.
fn is_declared(root: &Path, file: &Path, files: &[PathBuf]) -> bool {
    let Some(stem) = file.file_stem().and_then(|stem| stem.to_str()) else { return false };
    let Some(folder) = file.parent() else { return true };
    let folder_name = folder.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_root = matches!(stem, "lib" | "main" | "build")
        || (matches!(folder_name, "tests" | "benches" | "examples" | "bin")
            && !folder.parent().is_some_and(|up| up.ends_with("src")));
    if is_root {
        return true;
    }
    let declaration =
        Regex::new(&format!(r"(?m)^\s*(?:pub(?:\([a-z :]+\))? )?mod (?:r#)?{stem}\b")).expect("stem is a word");
    let mut parents: Vec<PathBuf> = ["lib.rs", "main.rs"].iter().map(|name| folder.join(name)).collect();
    parents.push(folder.with_extension("rs"));
    if let Some(up) = folder.parent() {
        // The root of a test can declare `tests/area/case.rs` with `#[path]`.
        parents
            .extend(files.iter().filter(|other| other.parent() == Some(up) || other.parent() == Some(folder)).cloned());
    }
    let by_path = format!("\"{stem}.rs\"]");
    parents.iter().any(|parent| {
        let declares = |text: &String| declaration.is_match(text) || text.contains(&by_path);
        parent != file && std::fs::read_to_string(root.join(parent)).is_ok_and(|text| declares(&text))
    })
}
