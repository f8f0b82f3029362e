//! Runs common commands with the oldest and the newest kubectl and with Helm, and compares the output with that for kube-apiserver.

use anyhow::{Context, Result, ensure};
use e2e::Server;
use e2e::binary;
use e2e::transcript::{self, Shell};
use std::path::{Path, PathBuf};

/// The test fails if the transcripts have fewer commands, for example because a file was not found.
const COMMANDS_MIN: usize = 60;

/// The transcripts, in the order of the numbers in their names. Later ones may use objects of earlier ones.
fn transcripts() -> Result<Vec<PathBuf>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubectl");
    let entries = std::fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = entries.collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    Ok(files)
}

/// A shell that runs in `folder` of the tests, with this kubectl. Its programs are in `home/bin`, and its kubeconfig is `home/kubeconfig`.
fn shell(version: &str, home: &Path, folder: &str) -> Result<Shell> {
    let programs = home.join("bin");
    std::fs::create_dir(&programs)?;
    std::os::unix::fs::symlink(binary::kubectl(version)?, programs.join("kubectl"))?;
    let mut path = vec![programs];
    path.extend(std::env::split_paths(&std::env::var_os("PATH").context("no PATH")?));
    Ok(Shell {
        version: version.to_owned(),
        variables: vec![
            ("PATH".to_owned(), std::env::join_paths(path)?.into()),
            ("KUBECONFIG".to_owned(), home.join("kubeconfig")),
            // Keeps kubectl from using the discovery cache and preferences of the current user.
            ("HOME".to_owned(), home.to_owned()),
        ],
        folder: Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(folder),
    })
}

async fn run_all(version: &str) -> Result<()> {
    let home = tempfile::tempdir()?;
    let shell = shell(version, home.path(), "kubectl/manifests")?;
    let server = Server::start(2).await?;
    let config = home.path().join("kubeconfig");
    let (mut commands, mut failures) = (0, Vec::new());
    for file in transcripts()? {
        std::fs::copy(server.kubeconfig(), &config)?;
        let (file, shell) = (file.clone(), shell.clone());
        match tokio::task::spawn_blocking(move || transcript::run(&file, &shell)).await? {
            Ok(count) => commands += count,
            Err(error) => failures.push(error.to_string()),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    ensure!(commands >= COMMANDS_MIN, "only {commands} commands");
    println!("{commands} commands with kubectl {version}");
    Ok(())
}

#[tokio::test]
async fn the_oldest_kubectl_prints_the_same_as_with_kube_apiserver() -> Result<()> {
    run_all("1.27").await
}

// proves: EX-09
#[tokio::test]
async fn the_newest_kubectl_prints_the_same_as_with_kube_apiserver() -> Result<()> {
    run_all("newest").await
}

// proves: AD-06
#[tokio::test]
async fn helm_installs_tests_upgrades_rolls_back_and_uninstalls_a_chart() -> Result<()> {
    let home = tempfile::tempdir()?;
    let shell = shell("newest", home.path(), "helm")?;
    std::os::unix::fs::symlink(binary::helm()?, home.path().join("bin/real-helm"))?;
    std::os::unix::fs::symlink(shell.folder.join("helm"), home.path().join("bin/helm"))?;
    let server = Server::start(2).await?;
    std::fs::copy(server.kubeconfig(), home.path().join("kubeconfig"))?;
    tokio::task::spawn_blocking(move || transcript::run(&shell.folder.join("release.txt"), &shell)).await??;
    Ok(())
}
