//! Finds the programs under test: `raftsman`, kubectl and Helm.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};

/// The versions of kubectl that run the transcripts: the oldest supported one and the newest.
pub const KUBECTL_VERSIONS: [&str; 2] = ["1.27", "newest"];

/// The `raftsman` binary: `RAFTSMAN_BINARY`, or the release or debug build in the target directory of this test.
///
/// # Errors
/// There is no binary.
pub fn raftsman() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("RAFTSMAN_BINARY") {
        let path = PathBuf::from(path);
        return path
            .is_file()
            .then_some(path.clone())
            .with_context(|| format!("RAFTSMAN_BINARY: {path:?} is not a file"));
    }
    let test = std::env::current_exe().context("failed to find the path of this test")?;
    // cargo writes this file into the target directory.
    let target = test
        .ancestors()
        .find(|folder| folder.join(".rustc_info.json").is_file())
        .context("this test is not in a target directory")?;
    let built = ["release", "debug"].map(|profile| target.join(profile).join("raftsman"));
    match built.into_iter().find(|path| path.is_file()) {
        Some(path) => Ok(path),
        None => bail!("no raftsman below {target:?}: run `cargo build -p raftsman`, or set RAFTSMAN_BINARY"),
    }
}

/// The kubectl of one of [`KUBECTL_VERSIONS`].
///
/// # Errors
/// It is not installed.
pub fn kubectl(version: &str) -> Result<PathBuf> {
    let (variable, number) = match version {
        "1.27" => ("RAFTSMAN_KUBECTL_1_27", "1.27"),
        _ => ("RAFTSMAN_KUBECTL_NEWEST", "1.37"),
    };
    if let Some(path) = std::env::var_os(variable) {
        return Ok(PathBuf::from(path));
    }
    let named = format!("kubectl.{number}");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let home = std::env::var_os("HOME").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|folder| folder.join(&named))
        .chain([Path::new(&home).join(".cache/raftsman/kubectl").join(number).join("kubectl")])
        .find(|path| path.is_file())
        .with_context(|| format!("no kubectl {number}: run `deploy/test` to install it, or set {variable}"))
}

/// Helm 4: `RAFTSMAN_HELM`, or the copy that `deploy/test` keeps.
///
/// # Errors
/// It is not installed.
pub fn helm() -> Result<PathBuf> {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let kept = || Path::new(&home).join(".cache/raftsman/helm/bin/helm");
    let path = std::env::var_os("RAFTSMAN_HELM").map_or_else(kept, PathBuf::from);
    Some(path).filter(|path| path.is_file()).context("no Helm 4: run `deploy/test` to install it, or set RAFTSMAN_HELM")
}
