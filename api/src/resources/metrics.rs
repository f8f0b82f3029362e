//! `metrics.k8s.io`: the CPU and memory that nodes and pods use. `handlers/resource_metrics.rs` computes the objects.

use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::value::{list, name, quantity, text};
use api_machinery::field::ErrorList;
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use serde_json::Value;

pub const GROUP: &str = "metrics.k8s.io";

const READ: &[&str] = &["get", "list"];
const NODE: KindInfo =
    KindInfo { verbs: READ, stored: false, ..KindInfo::cluster(GROUP, "NodeMetrics", "nodes", "nodemetrics") };
const POD: KindInfo =
    KindInfo { verbs: READ, stored: false, ..KindInfo::namespaced(GROUP, "PodMetrics", "pods", "podmetrics") };

pub static NODES: Metrics = Metrics(&NODE);
pub static PODS: Metrics = Metrics(&POD);
pub static BETA_NODES: Metrics = Metrics(&KindInfo { version: "v1beta1", ..NODE });
pub static BETA_PODS: Metrics = Metrics(&KindInfo { version: "v1beta1", ..POD });

#[derive(Debug)]
pub struct Metrics(&'static KindInfo);

impl Strategy for Metrics {
    fn info(&self) -> &'static KindInfo {
        self.0
    }

    fn validate(&self, _object: &Value) -> ErrorList {
        ErrorList::new()
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("cpu", "string"),
            Column::new("memory", "string"),
            Column::new("Window", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let total = |resource| {
            let parts =
                list(object, "containers").iter().chain([object]).filter_map(|part| quantity(&part["usage"][resource]));
            parts.reduce(Quantity::plus).unwrap_or(Quantity::ZERO).to_string().into()
        };
        vec![name(object).into(), total("cpu"), total("memory"), text(object, "window").into()]
    }
}
