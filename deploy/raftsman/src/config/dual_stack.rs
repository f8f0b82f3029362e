//! Checks the settings of a cluster whose Services have addresses of both IP families.

use super::{Component, Config, PodNetwork};
use anyhow::{Result, bail, ensure};
use controllers::node_ipam;
use std::net::IpAddr;

/// The second address of `--node-ip`.
pub(super) fn second_ip(given: &[IpAddr], advertised: IpAddr) -> Result<Option<IpAddr>> {
    match *given {
        [first, ..] if first != advertised => {
            bail!("--node-ip: the first address must be the advertised one, {advertised}")
        }
        [] | [_] => Ok(None),
        [first, second] if first.is_ipv4() != second.is_ipv4() && !second.is_unspecified() => Ok(Some(second)),
        _ => bail!("--node-ip: expected one address, or one of each IP family"),
    }
}

pub(super) fn check(config: &Config) -> Result<()> {
    if !config.service_cidr.is_dual_stack() {
        return Ok(());
    }
    // The Service `kubernetes` has only the first family. A loopback address gets a relay, which can change the family.
    let own = config.advertise_address;
    ensure!(
        own.is_loopback() || own.is_ipv4() == config.service_cidr.first().addr().is_ipv4(),
        "--service-cidr: the first network must have the IP family of this server's address {own}"
    );
    let node = &config.node;
    let assigns_ranges =
        !config.disabled.contains(&Component::Controllers) && config.controllers.contains(node_ipam::NAME);
    let has_foreign_cni = node.pod_network == PodNetwork::Cni || node.runtime_socket.is_some();
    let uses_pools = !has_foreign_cni && (assigns_ranges || (node.is_wanted && node.pod_cidr.is_none()));
    ensure!(
        !uses_pools || config.pod_pools.len() == 2,
        "--service-cidr has both IP families, so --cluster-cidr needs both, too, such as 10.42.0.0/16,fd00:42::/56"
    );
    ensure!(
        node.pod_cidr.is_none_or(|ranges| ranges.is_dual_stack()),
        "--service-cidr has both IP families, so --pod-cidr needs both, too"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::Settings;

    const SERVICES: &str = "service-cidr = '10.96.0.0/16,fd96::/112'\n";
    const PODS: &str = "cluster-cidr = ['10.42.0.0/16', 'fd42::/56']\n";

    /// The error, or nothing.
    fn resolve(text: &str) -> String {
        toml::from_str::<Settings>(text).unwrap().resolve().err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_node_has_the_advertised_address_and_one_of_the_other_family() {
        let error = |addresses: &str| resolve(&format!("bind-address = '192.0.2.1'\nnode-ip = [{addresses}]"));
        assert_eq!(["'192.0.2.1'", "'192.0.2.1', '2001:db8::1'"].map(error), ["", ""]);
        for addresses in ["'192.0.2.2'", "'192.0.2.1', '192.0.2.2'", "'192.0.2.1', '::'", "'192.0.2.1', '::1', '::2'"] {
            assert!(error(addresses).starts_with("--node-ip: "), "{addresses}");
        }
    }

    // proves: NW-08
    #[test]
    fn services_with_both_families_need_pods_with_both() {
        for rest in [PODS, "pod-network = 'cni'", "no-node = true\ndisable = ['controllers']"] {
            assert_eq!(resolve(&format!("{SERVICES}{rest}")), "", "{rest}");
        }
        for (rest, wanted) in [
            (String::new(), "--cluster-cidr needs both"),
            (format!("{PODS}pod-cidr = '10.42.0.0/24'"), "--pod-cidr needs both"),
            (format!("{PODS}bind-address = '2001:db8::1'"), "the IP family of this server's address"),
        ] {
            assert!(resolve(&format!("{SERVICES}{rest}")).contains(wanted), "{rest}");
        }
    }
}
