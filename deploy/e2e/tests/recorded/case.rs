//! Records and replays one case: a transcript in which the controllers' writes take the place of each command's output.

use crate::history::{History, Outcome};
use anyhow::{Context, Result, anyhow, bail, ensure};
use e2e::transcript::{self, Shell, Step};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Maximum time until the controllers have reacted to a command. Debug builds on a busy machine are slow.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A command's outcome is recorded when it has not changed for this time. Some controllers act only every 15 s.
const RECORDING_QUIET: Duration = Duration::from_secs(20);
/// Start of a comment that excludes the lines with the quoted text from the comparison.
const KNOWN_DIFFERENCE: &str = "# Known difference in `";
/// The first step of every case.
const SETUP: &str = "$ kubectl create namespace $CASE
created ConfigMap kube-root-ca.crt
created ServiceAccount default";

pub(crate) struct Case<'a> {
    name: String,
    file: PathBuf,
    steps: Vec<Step>,
    known_differences: Vec<String>,
    shell: Shell,
    history: &'a Mutex<History>,
}

impl<'a> Case<'a> {
    pub(crate) fn read(file: PathBuf, shell: &Shell, history: &'a Mutex<History>) -> Result<Self> {
        let name = file.file_stem().context("a case has no name")?.to_string_lossy().into_owned();
        let steps = transcript::parse(&std::fs::read_to_string(&file)?);
        let comments = steps.iter().flat_map(|step| &step.above);
        let quoted = comments.filter_map(|line| line.strip_prefix(KNOWN_DIFFERENCE)?.split('`').next());
        let known_differences = quoted.map(str::to_owned).collect();
        let mut shell = shell.clone();
        shell.variables.push(("CASE".to_owned(), name.clone().into()));
        Ok(Self { name, file, steps, known_differences, shell, history })
    }

    /// Runs each command and waits until its outcome equals the recording.
    pub(crate) fn replay(self) -> Result<Self> {
        ensure!(self.steps.iter().any(|step| !step.expected.is_empty()), "{}: not recorded", self.name);
        self.set_up()?;
        for step in &self.steps {
            self.execute(step)?;
            self.expect(&step.expected).with_context(|| format!("{}: $ {}", self.name, step.command.join("\n> ")))?;
        }
        Ok(self)
    }

    /// Runs each command and writes its outcome into the file.
    pub(crate) fn record(self) -> Result<Self> {
        self.set_up()?;
        let mut steps = self.steps.clone();
        for step in &mut steps {
            self.execute(step)?;
            let (mut last, mut since) = (Outcome::new(), Instant::now());
            let outcome = self.wait_for(&self.name, |outcome| {
                if *outcome != last {
                    (last, since) = (outcome.clone(), Instant::now());
                }
                since.elapsed() > RECORDING_QUIET
            })?;
            step.expected = outcome.concat();
        }
        std::fs::write(&self.file, format!("{}\n", transcript::render(&steps).trim_end()))?;
        Ok(self)
    }

    /// Fails if the controllers have changed something since the last command's outcome.
    pub(crate) fn check_no_later_writes(self) -> Result<()> {
        self.expect(&[]).with_context(|| format!("{}: after the last command", self.name))
    }

    fn set_up(&self) -> Result<()> {
        for step in transcript::parse(SETUP) {
            self.execute(&step)?;
            let is_complete = |outcome: &Outcome| step.expected.iter().all(|line| outcome.concat().contains(line));
            self.wait_for(&format!("{}/", self.name), is_complete)
                .with_context(|| format!("{}: failed to set up the namespace", self.name))?;
        }
        Ok(())
    }

    fn execute(&self, step: &Step) -> Result<()> {
        let command = step.command.join("\n");
        let output = transcript::execute(&command, &self.shell)?;
        let has_failed = output.last().is_some_and(|line| line.starts_with("? "));
        ensure!(!has_failed, "{}: failed to run {command}\n{}", self.name, output.join("\n"));
        Ok(())
    }

    fn expect(&self, recorded: &[String]) -> Result<()> {
        let blocks: Outcome = recorded.chunk_by(|_, next| next.starts_with(' ')).map(<[String]>::to_vec).collect();
        let expected = self.without_known_differences(&blocks);
        match self.wait_for(&self.name, |outcome| self.without_known_differences(outcome) == expected) {
            Ok(_) => Ok(()),
            Err(error) => bail!("\n--- recorded\n{}\n--- {error}", recorded.join("\n")),
        }
    }

    /// Waits until the outcome is accepted. For scopes with the prefix, the next outcome starts from there.
    fn wait_for(&self, prefix: &str, mut accept: impl FnMut(&Outcome) -> bool) -> Result<Outcome> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut history = self.history.lock().map_err(|_| anyhow!("another case panicked"))?;
            history.read_on()?;
            let outcome = history.outcome(&self.name);
            if accept(&outcome) {
                history.mark_reported(prefix);
                return Ok(outcome);
            }
            drop(history);
            ensure!(Instant::now() < deadline, "written within {TIMEOUT:?}\n{}", outcome.concat().join("\n"));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn without_known_differences(&self, outcome: &Outcome) -> Outcome {
        let is_compared = |line: &String| !self.known_differences.iter().any(|text| line.contains(text));
        let mut blocks = outcome.clone();
        blocks.retain(|block| is_compared(&block[0]));
        blocks.iter_mut().for_each(|block| block.retain(is_compared));
        blocks.retain(|block| block.len() > 1 || !block[0].starts_with("changed "));
        blocks.sort();
        blocks
    }
}
