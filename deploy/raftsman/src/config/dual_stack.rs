//! Checks the settings of a cluster whose Services have addresses of both IP families.

use super::{Component, Config, PodNetwork};
use anyhow::{Result, ensure};
use controllers::node_ipam;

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
