//! Reads and changes the network of this machine with the programs of iproute2 and nftables.

use super::plan::ROUTE_PROTOCOL;
use crate::programs::{run, run_with_input};
use ipnet::IpNet;
use serde_json::Value;
use std::io;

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
/// `ip` is not installed or fails.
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
        run_with_input(program, &["-force", "-batch", "-"], &(commands.join("\n") + "\n")).await?;
    }
    Ok(())
}

async fn list(arguments: &[&str]) -> io::Result<Vec<Value>> {
    Ok(serde_json::from_str(&run("ip", arguments).await?)?)
}
