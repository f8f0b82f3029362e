//! Runs transcripts: text files with shell commands and their expected output.
//!
//! - `# text` before the first command of a block is a comment.
//! - `$ command` runs in a shell. `$~ command` is repeated until it prints the expected output. Lines that start with `> `
//!   continue the command.
//! - The lines below a command, up to the next command or comment block, are its expected output: standard output, then each
//!   line of standard error after `! `, then `? N` if the exit status is not 0. Blank lines at the end are ignored.
//! - A line that starts with `{1.27}` or `{newest}` is only expected from that version of kubectl.
//! - `{age}`, `{time}`, `{ip}`, `{hash}`, `{number}`, `{uid}` and `{any}` match text of that kind. A line `...` matches any
//!   number of lines. A run of two or more spaces matches any other such run, because the width of columns varies.
//!
//! `RAFTSMAN_REWRITE=1` writes the actual output of failed commands into the file, so that `git diff` shows the differences.

mod pattern;

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

pub use pattern::matches;

/// Maximum time until a repeated command prints the expected output.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(60);
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);

/// The environment of the commands.
#[derive(Clone, Debug)]
pub struct Shell {
    /// The version of kubectl: one of [`KUBECTL_VERSIONS`](crate::binary::KUBECTL_VERSIONS).
    pub version: String,
    /// Environment variables.
    pub variables: Vec<(String, PathBuf)>,
    /// The working directory.
    pub folder: PathBuf,
}

/// A command and its expected output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Comments and blank lines above it.
    pub above: Vec<String>,
    pub command: Vec<String>,
    repeat: bool,
    pub expected: Vec<String>,
}

/// Runs a transcript and returns the number of its commands.
///
/// # Errors
/// The output of a command differs. The error contains each such command with its expected and actual output.
pub fn run(file: &Path, shell: &Shell) -> Result<usize> {
    let text = std::fs::read_to_string(file).with_context(|| format!("failed to read {file:?}"))?;
    let mut steps = parse(&text);
    let mut failures = Vec::new();
    for step in &mut steps {
        let actual = step.run(shell)?;
        let expected = step.expected_for(&shell.version);
        if let Err(difference) = matches(&expected, &actual) {
            failures.push(format!("$ {}\n{difference}\n", step.command.join("\n> ")));
            step.expected = actual.iter().map(|line| pattern::generalize(line)).collect();
        }
    }
    if failures.is_empty() {
        return Ok(steps.len());
    }
    if std::env::var_os("RAFTSMAN_REWRITE").is_some() {
        std::fs::write(file, render(&steps)).with_context(|| format!("failed to write {file:?}"))?;
    }
    let count = failures.len();
    bail!("{file:?} with kubectl {}: {count} commands differ\n{}", shell.version, failures.join("\n"))
}

impl Step {
    fn run(&self, shell: &Shell) -> Result<Vec<String>> {
        let deadline = Instant::now() + REPEAT_TIMEOUT;
        loop {
            let actual = execute(&self.command.join("\n"), shell)?;
            let done = !self.repeat || matches(&self.expected_for(&shell.version), &actual).is_ok();
            if done || Instant::now() > deadline {
                return Ok(actual);
            }
            std::thread::sleep(REPEAT_INTERVAL);
        }
    }

    /// The output that is expected from this version of kubectl.
    fn expected_for(&self, version: &str) -> Vec<String> {
        let marker = format!("{{{version}}}");
        let others: Vec<String> = crate::binary::KUBECTL_VERSIONS
            .iter()
            .filter(|name| **name != version)
            .map(|name| format!("{{{name}}}"))
            .collect();
        self.expected
            .iter()
            .filter(|line| !others.iter().any(|other| line.starts_with(other)))
            .map(|line| line.strip_prefix(&marker).unwrap_or(line).to_owned())
            .collect()
    }
}

/// Runs a command and returns its output in the form of a transcript.
pub fn execute(command: &str, shell: &Shell) -> Result<Vec<String>> {
    let output = Command::new("bash")
        .args(["-c", command])
        .current_dir(&shell.folder)
        .envs(shell.variables.iter().cloned())
        .stdin(Stdio::null())
        .output()
        .context("failed to run bash")?;
    let mut lines: Vec<String> = text_lines(&output.stdout).collect();
    lines.extend(text_lines(&output.stderr).map(|line| format!("! {line}")));
    if !output.status.success() {
        lines.push(format!("? {}", output.status.code().map_or("signal".to_owned(), |code| code.to_string())));
    }
    while lines.last().is_some_and(|line| line.is_empty()) {
        lines.pop();
    }
    Ok(lines)
}

fn text_lines(bytes: &[u8]) -> impl Iterator<Item = String> {
    String::from_utf8_lossy(bytes).lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().into_iter()
}

pub fn parse(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut above = Vec::new();
    let mut after_blank = true;
    for line in text.lines() {
        let command = line
            .strip_prefix("$~ ")
            .map(|command| (command, true))
            .or(line.strip_prefix("$ ").map(|command| (command, false)));
        if let Some((command, repeat)) = command {
            let above = std::mem::take(&mut above);
            steps.push(Step { above, command: vec![command.to_owned()], repeat, expected: Vec::new() });
        } else if after_blank && line.starts_with("# ") || steps.is_empty() || !above.is_empty() {
            above.push(line.to_owned());
        } else if let Some(step) = steps.last_mut() {
            match line.strip_prefix("> ") {
                Some(more) if step.expected.is_empty() => step.command.push(more.to_owned()),
                _ => step.expected.push(line.trim_end().to_owned()),
            }
        }
        after_blank = line.is_empty();
    }
    for step in &mut steps {
        while step.expected.last().is_some_and(|line| line.is_empty()) {
            step.expected.pop();
        }
    }
    steps
}

pub fn render(steps: &[Step]) -> String {
    let mut text = String::new();
    for step in steps {
        let sign = if step.repeat { "$~" } else { "$" };
        let above: String = step.above.iter().map(|line| format!("{line}\n")).collect();
        let expected: String = step.expected.iter().map(|line| format!("{line}\n")).collect();
        text.push_str(&format!("{above}{sign} {}\n{expected}\n", step.command.join("\n> ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Nodes.\n$ one\n> two\nout\n{1.27}old\n{newest}new\n! err\n? 1\n\n$~ again\n";

    #[test]
    fn a_transcript_is_the_same_after_parsing_and_rendering() {
        let steps = parse(TEXT);
        assert_eq!(steps.len(), 2);
        assert_eq!(steps[0].command, ["one", "two"]);
        assert_eq!(steps[0].above, ["# Nodes."]);
        assert_eq!(steps[0].expected_for("1.27"), ["out", "old", "! err", "? 1"]);
        assert_eq!(steps[0].expected_for("newest"), ["out", "new", "! err", "? 1"]);
        assert!(steps[1].repeat && steps[1].expected.is_empty());
        assert_eq!(parse(&render(&steps)), steps);
    }

    #[test]
    fn the_output_includes_standard_error_and_the_exit_status() {
        let shell = Shell { version: "newest".into(), variables: Vec::new(), folder: std::env::temp_dir() };
        assert_eq!(execute("echo a; echo b >&2; exit 3", &shell).unwrap(), ["a", "! b", "? 3"]);
        assert_eq!(execute("true", &shell).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn the_error_of_a_transcript_names_the_command_whose_output_differs() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a.txt");
        std::fs::write(&file, "$ echo hello\nhello\n\n$ echo no\nyes\n").unwrap();
        let shell = Shell { version: "newest".into(), variables: Vec::new(), folder: folder.path().to_owned() };
        let error = run(&file, &shell).unwrap_err().to_string();
        assert!(error.contains("1 commands differ") && error.contains("$ echo no"), "{error}");
    }
}
