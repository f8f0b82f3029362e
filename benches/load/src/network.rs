//! The network namespace of the measurements that need addresses outside of 127.0.0.0/8.

use anyhow::{Result, ensure};
use std::net::Ipv4Addr;
use tokio::process::Command;

/// After [`set_up`], all addresses of its /24 network belong to this machine.
pub(crate) const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Adds [`ADDRESS`] to the loopback interface. Fails unless the network namespace is empty.
pub(crate) async fn set_up() -> Result<()> {
    let script = format!(r#"[ -z "$(ip link show up)" ] && ip link set lo up && ip address add {ADDRESS}/24 dev lo"#);
    ensure!(Command::new("sh").args(["-c", &script]).status().await?.success(), "run this with `sudo unshare --net`");
    Ok(())
}
