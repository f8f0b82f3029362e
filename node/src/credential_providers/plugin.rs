//! Runs a plugin: the request is its input, and the response its output. Its time and output are limited.

use super::config::{Config, Lifetime};
use crate::programs::ProcessGroup;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// A plugin that takes longer is killed, as by the kubelet.
pub(super) const RUN_MAX: Duration = Duration::from_secs(60);
/// A plugin with a longer response is killed.
const RESPONSE_BYTES_MAX: u64 = 256 << 10;
/// The rest of a plugin's standard error is dropped.
const MESSAGE_BYTES_MAX: u64 = 2 << 10;

/// Credentials by the pattern of the images for which they are.
pub(super) type Logins = BTreeMap<String, Login>;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Login {
    username: String,
    pub(super) password: String,
}

/// The images for which a response can be reused.
#[derive(Clone, Copy, Deserialize)]
pub(super) enum KeyType {
    Image,
    Registry,
    Global,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Response {
    api_version: String,
    kind: String,
    pub(super) cache_key_type: KeyType,
    pub(super) cache_duration: Option<Lifetime>,
    pub(super) auth: Option<Logins>,
}

/// The message of an error never contains the plugin's output, which can have passwords.
pub(super) async fn call(
    program: &Path,
    config: &Config,
    request: &Value,
    limit: Duration,
) -> Result<Response, String> {
    let mut command = Command::from(node_cri::child::command(program));
    command.args(config.args.iter().flatten());
    command.envs(config.env.iter().flatten().map(|variable| (&variable.name, &variable.value)));
    let output = tokio::time::timeout(limit, run(command, request.to_string())).await;
    let output = output.map_err(|_| "the plugin timed out".to_owned())?.map_err(|error| error.to_string())?;
    let response =
        serde_json::from_slice::<Response>(&output).ok().filter(|it| it.kind == "CredentialProviderResponse");
    match response {
        Some(response) if response.api_version == config.api_version => Ok(response),
        Some(_) => Err(format!("the response of the plugin does not have the apiVersion {}", config.api_version)),
        None => Err("the output of the plugin is not a valid CredentialProviderResponse".to_owned()),
    }
}

async fn run(mut command: Command, input: String) -> io::Result<Vec<u8>> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (mut child, group) = ProcessGroup::spawn(&mut command)?;
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    let stdout = child.stdout.take().expect("the output is a pipe");
    let mut stderr = child.stderr.take().expect("the messages are a pipe");
    let write = async move {
        // A plugin need not read its input.
        let _ = stdin.write_all(input.as_bytes()).await;
        Ok::<(), io::Error>(())
    };
    let read_output = async move {
        let mut output = Vec::<u8>::new();
        stdout.take(RESPONSE_BYTES_MAX + 1).read_to_end(&mut output).await?;
        if output.len() as u64 > RESPONSE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the output of the plugin is longer than {RESPONSE_BYTES_MAX} bytes"
            )));
        }
        Ok::<_, io::Error>(output)
    };
    let read_message = async move {
        let mut message = Vec::<u8>::new();
        (&mut stderr).take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
        Ok::<_, io::Error>(message)
    };
    let ((), output, message) = tokio::try_join!(write, read_output, read_message)?;
    let status = child.wait().await?;
    group.release();
    if !status.success() {
        let message = String::from_utf8_lossy(&message);
        return Err(io::Error::other(format!("the plugin failed ({status}): {}", message.trim())));
    }
    Ok(output)
}
