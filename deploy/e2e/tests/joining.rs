//! The commands that prepare a new machine: `raftsman check`, also as a part of a server's start, and `raftsman token`.

use anyhow::{Context, Result, bail, ensure};
use e2e::server::{client_of, free_port};
use e2e::{Process, Server, binary};
use k8s_openapi::api::authentication::v1::TokenReview;
use kube::Api;
use kube::api::PostParams;
use serde_json::json;
use std::io::Write;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Long enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

// proves: DI-24
#[test]
fn check_names_all_that_a_machine_lacks_and_starts_nothing() -> Result<()> {
    let (folder, used) = (tempfile::tempdir()?, TcpListener::bind("127.0.0.1:0")?);
    let (data_dir, port) = (folder.path().join("data"), used.local_addr()?.port());
    // The exit code and the subjects of the errors.
    let check = |flags: &str| {
        let output = raftsman(&format!("check {flags}"), &data_dir)?.output()?;
        let report = String::from_utf8(output.stdout)?;
        let errors = report.lines().filter_map(|line| line.strip_prefix("error")?.split_whitespace().next());
        anyhow::Ok((output.status.code(), errors.collect::<Vec<_>>().join(" ")))
    };
    assert_eq!(check(&format!("--no-node --secure-port 0 --peer-port {port}"))?, (Some(0), String::new()));
    assert_eq!(check(&format!("--no-node --secure-port {port}"))?, (Some(1), "--secure-port".to_owned()));
    let (code, errors) = check(&format!("--agent --kubelet-port {port}"))?;
    assert!(code == Some(1) && errors.contains("--kubelet-port") && errors.contains("container"), "{errors}");
    assert_eq!(std::fs::read_dir(folder.path())?.count(), 0);
    Ok(())
}

#[tokio::test]
async fn a_server_reports_what_its_node_lacks_and_runs_without_it() -> Result<()> {
    // Fails if another test has installed it.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let folder = tempfile::tempdir()?;
    let (data_dir, log) = (folder.path().join("data"), folder.path().join("log"));
    let server = Process::start(raftsman(&format!("server --secure-port {}", free_port()?), &data_dir)?, &log)?;
    let responds = async || -> Result<()> {
        client_of(&data_dir.join("admin.kubeconfig")).await?.apiserver_version().await?;
        Ok(())
    };
    until(responds).await.with_context(|| server.log_tail())?;
    // The server writes its log on another thread.
    let is_logged = async || -> Result<()> {
        ensure!(std::fs::read_to_string(&log)?.contains("this machine does not meet the requirements"), "no report");
        Ok(())
    };
    until(is_logged).await.with_context(|| server.log_tail())?;
    let log = std::fs::read_to_string(&log)?;
    let report = log.lines().find(|line| line.contains("this machine does not meet the requirements"));
    assert!(report.is_some_and(|line| line.contains("container runtime: ")), "{log}");
    Ok(())
}

// proves: DI-04
#[tokio::test]
async fn a_rotated_token_replaces_the_old_one() -> Result<()> {
    let server = Server::start(0).await?;
    let token = |arguments: &str| -> Result<String> {
        let output = raftsman(&format!("token {arguments}"), &server.data_dir())?.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    let (old, listed) = (token("create --description workers")?, token("list")?);
    let new = token(&format!("rotate {}", &old[..6]))?;
    assert_eq!(token("list")?, listed);
    assert!(token("rotate absent").is_err_and(|error| error.to_string().contains("not found")));
    let (old, old_hash) = old.rsplit_once('.').context("no hash")?;
    let (new, new_hash) = new.rsplit_once('.').context("no hash")?;
    assert_eq!(old_hash, new_hash);
    let reviews: Api<TokenReview> = Api::all(server.client().await?);
    for (bearer, is_valid) in [(new, true), (old, false)] {
        let review: TokenReview = serde_json::from_value(json!({"metadata": {}, "spec": {"token": bearer}}))?;
        // The server reads tokens from its watch cache.
        until(async || {
            let status = reviews.create(&PostParams::default(), &review).await?.status.unwrap_or_default();
            ensure!(status.authenticated.unwrap_or(false) == is_valid, "{status:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// All users of a machine can read the arguments of a process.
#[tokio::test]
async fn commands_for_new_machines_have_the_token_in_the_environment() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (data_dir, log) = (folder.path().join("data"), folder.path().join("log"));
    let flags = format!("server --no-node --secure-port {} --join-port {}", free_port()?, free_port()?);
    let server = Process::start(raftsman(&flags, &data_dir)?, &log)?;
    for arguments in ["member add", "token create --print-join-command"] {
        until(async || {
            ensure!(raftsman(arguments, &data_dir)?.output()?.status.success(), "{}", server.log_tail());
            Ok(())
        })
        .await?;
        let printed = String::from_utf8(raftsman(arguments, &data_dir)?.output()?.stdout)?;
        assert!(printed.contains("RAFTSMAN_TOKEN=") && !printed.contains("--token"), "{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_command_exits_although_standard_error_is_blocked() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut full, _unread) = UnixStream::pair()?;
    full.set_nonblocking(true)?;
    while full.write_all(b"x").is_ok() {}
    full.set_nonblocking(false)?;
    // It fails because no server is running.
    let mut command = raftsman("member add", &folder.path().join("data"))?;
    command.stderr(OwnedFd::from(full));
    let exit = tokio::task::spawn_blocking(move || command.status());
    let status = tokio::time::timeout(STEP_TIMEOUT, exit).await.context("the command does not exit")???;
    assert_eq!(status.code(), Some(1));
    Ok(())
}

/// The command cannot find containerd.
fn raftsman(arguments: &str, data_dir: &Path) -> Result<Command> {
    let mut command = Command::new(binary::raftsman()?);
    command.args(arguments.split(' ')).arg("--data-dir").arg(data_dir).env("PATH", "").env_remove("RAFTSMAN_LOG");
    Ok(command)
}

async fn until(check: impl AsyncFn() -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while let Err(error) = check().await {
        if Instant::now() > deadline {
            bail!("timed out: {error:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
