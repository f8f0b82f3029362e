//! `cargo xtask`: checks and generators of this repository.
//!
//! Before a commit, run `cargo xtask fix`, which changes files, then `cargo xtask verify`, which only reads them.

mod deps;
mod features;
mod tidy;
mod workspace;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use std::path::Path;
use std::process::Command;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Checks and generators of this repository")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Runs all checks that a commit must pass, without changing files
    Verify,
    /// Formats the code, applies clippy's suggestions, and updates the list of dependencies
    Fix,
    /// Checks length, names, wording and module declarations of files
    Tidy,
    /// Compares the dependencies between crates with the committed list
    Deps,
    /// Prints all features with their tests
    Features,
    /// Generates the schema of the built-in kinds from the Go types of the API; needs Go
    Schema,
}

fn main() -> Result<()> {
    let root = workspace::root()?;
    std::env::set_current_dir(&root)
        .with_context(|| format!("failed to change to the directory {}", root.display()))?;
    match Arguments::parse().task {
        Task::Verify => verify(),
        Task::Fix => fix(),
        Task::Tidy => tidy::check(&root),
        Task::Deps => deps::check(&root),
        Task::Features => features::print(&root),
        Task::Schema => schema(&root.join("api/machinery/schema")),
    }
}

fn verify() -> Result<()> {
    let root = workspace::root()?;
    cargo(&["fmt", "--all", "--check"])?;
    tidy::check(&root)?;
    deps::check(&root)?;
    features::check(&root)?;
    cargo(&["clippy", "--workspace", "--all-targets", "--quiet", "--", "--deny", "warnings"])
}

fn fix() -> Result<()> {
    let root = workspace::root()?;
    cargo(&["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"])?;
    cargo(&["fmt", "--all"])?;
    deps::write(&root)
}

/// Runs the generator in `folder` and replaces `schema.txt` there.
fn schema(folder: &Path) -> Result<()> {
    let mut go = Command::new("go");
    let output = go.args(["run", "."]).current_dir(folder.join("generator")).output().context("failed to run go")?;
    if !output.status.success() {
        bail!("the generator failed: {}", String::from_utf8_lossy(&output.stderr));
    }
    std::fs::write(folder.join("schema.txt"), output.stdout).context("failed to write schema.txt")
}

fn cargo(arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("cargo");
    // `cargo run` has set these for this program. The build script of ring depends on them, so the next build without them would
    // compile ring and most of the workspace again.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    let status = command.args(arguments).status().context("failed to run cargo")?;
    if !status.success() {
        bail!("`cargo {}` failed", arguments.join(" "));
    }
    Ok(())
}
