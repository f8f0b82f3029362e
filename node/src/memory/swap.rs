//! Computes the swap space that a container may use with cgroup v2. Pure.

use crate::kubelet_config::Fields;
use crate::pods::resources::{amount, is_critical, qos_class, read};
use k8s_openapi::api::core::v1::{Container, Pod};

/// The setting `memorySwap.swapBehavior`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behavior {
    NoSwap,
    LimitedSwap,
}

impl Behavior {
    pub(crate) fn from_fields(fields: &mut Fields) -> Result<Self, String> {
        match fields.map("memorySwap")?.unwrap_or_default().get("swapBehavior").map(String::as_str) {
            None | Some("" | "NoSwap") => Ok(Self::NoSwap),
            Some("LimitedSwap") => Ok(Self::LimitedSwap),
            Some(other) => Err(format!("memorySwap: swapBehavior {other:?} is neither NoSwap nor LimitedSwap")),
        }
    }

    /// With `LimitedSwap`, a container of a Burstable pod gets the same share of the node's swap that it requests of the node's
    /// memory. Critical pods and containers that request their whole limit get none.
    pub(super) fn limit_bytes(self, pod: &Pod, container: &Container, memory_bytes: u64, swap_bytes: u64) -> u64 {
        if self == Self::NoSwap || qos_class(pod) != "Burstable" || is_critical(pod) {
            return 0;
        }
        let Some(own) = &container.resources else { return 0 };
        let [request, limit] = [&own.requests, &own.limits].map(|list| amount(&read(list.as_ref()), "memory"));
        match request {
            Some(bytes) if request != limit && (1..=memory_bytes).contains(&bytes) => {
                u64::try_from(u128::from(bytes) * u128::from(swap_bytes) / u128::from(memory_bytes)).unwrap_or(0)
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;
    use serde_json::json;

    // proves: KL-23
    #[test]
    fn only_burstable_containers_swap_and_only_with_limited_swap() {
        let limited = "memorySwap: {swapBehavior: LimitedSwap}";
        for (config, class, priority, request, limit, wanted) in [
            (limited, "Burstable", 0, Some("1000"), None, 250),
            (limited, "Burstable", 0, Some("2000"), Some("3000"), 500),
            (limited, "Burstable", 0, Some("1000"), Some("1k"), 0),
            (limited, "Burstable", 0, None, None, 0),
            (limited, "Burstable", 0, Some("9000"), None, 0),
            (limited, "Burstable", 2_000_000_000, Some("1000"), None, 0),
            (limited, "Guaranteed", 0, Some("1000"), None, 0),
            ("memorySwap: {swapBehavior: NoSwap}", "Burstable", 0, Some("1000"), None, 0),
            ("memorySwap: {}", "Burstable", 0, Some("1000"), None, 0),
            ("maxPods: 1", "Burstable", 0, Some("1000"), None, 0),
        ] {
            let pod = json!({"spec": {"containers": [], "priority": priority}, "status": {"qosClass": class}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let [requests, limits] = [request, limit].map(|bytes| bytes.map(|bytes| json!({ "memory": bytes })));
            let container = json!({"name": "c", "resources": {"requests": requests, "limits": limits}});
            let container: Container = serde_json::from_value(container).unwrap();
            let found = kubelet_config(config).unwrap().swap.limit_bytes(&pod, &container, 8000, 2000);
            assert_eq!(found, wanted, "{config} {class} {priority} {request:?} {limit:?}");
        }
        let error = kubelet_config("memorySwap: {swapBehavior: UnlimitedSwap}").unwrap_err();
        assert!(error.starts_with("memorySwap: "), "{error}");
    }
}
