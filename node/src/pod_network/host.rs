//! Reads and changes the network of this machine with the programs of iproute2 and nftables.

use super::plan::ROUTE_PROTOCOL;
use ipnet::IpNet;
use node_cri::supervise::find_program;
use serde_json::Value;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A program is killed after this time.
const RUN_MAX: Duration = Duration::from_secs(30);
/// Characters of a program's messages in an error. There can be a message for each node.
const MESSAGE_CHARACTERS_MAX: usize = 500;

/// A network device.
#[derive(Clone, Debug, Default)]
pub struct Interface {
    pub name: String,
    pub mtu: u64,
    /// The hardware address, such as `02:00:00:00:00:01`.
    pub mac: String,
    /// Its addresses, each with the prefix length of its network.
    pub addresses: Vec<IpNet>,
}

/// # Errors
/// As for [`run`].
pub async fn interfaces() -> io::Result<Vec<Interface>> {
    let address = |entry: &Value| format!("{}/{}", entry["local"].as_str()?, entry["prefixlen"]).parse().ok();
    let interface = |entry: &Value| Interface {
        name: entry["ifname"].as_str().unwrap_or_default().to_owned(),
        mtu: entry["mtu"].as_u64().unwrap_or_default(),
        mac: entry["address"].as_str().unwrap_or_default().to_owned(),
        addresses: entry["addr_info"].as_array().into_iter().flatten().filter_map(address).collect(),
    };
    Ok(list(&["-json", "address", "show"]).await?.iter().map(interface).collect())
}

/// Destination and device of the routes that an agent has added.
pub(super) async fn routes() -> io::Result<Vec<(IpNet, String)>> {
    let routes = list(&["-json", "route", "show", "table", "all", "proto", ROUTE_PROTOCOL]).await?;
    let route = |entry: &Value| Some((entry["dst"].as_str()?.parse().ok()?, entry["dev"].as_str()?.to_owned()));
    Ok(routes.iter().filter_map(route).collect())
}

/// Runs all commands, also after one has failed.
pub(super) async fn batch(program: &str, commands: &[String]) -> io::Result<()> {
    if !commands.is_empty() {
        run(program, &["-force", "-batch", "-"], &(commands.join("\n") + "\n")).await?;
    }
    Ok(())
}

async fn list(arguments: &[&str]) -> io::Result<Vec<Value>> {
    Ok(serde_json::from_str(&run("ip", arguments, "").await?)?)
}

/// Runs a program with this input and returns its output.
///
/// # Errors
/// The program is not installed (`NotFound`), fails or takes too long.
pub async fn run(program: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{program} is not installed"));
    let mut command = Command::new(find_program(program).ok_or_else(missing)?);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    // If the program stops reading, its exit status and messages contain the reason.
    let written = async move { stdin.write_all(input.as_bytes()).await };
    let output = tokio::time::timeout(RUN_MAX, async { tokio::join!(written, child.wait_with_output()).1 }).await??;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program}: {:.MESSAGE_CHARACTERS_MAX$}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
