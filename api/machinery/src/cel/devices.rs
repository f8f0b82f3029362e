//! Expressions that select devices for ResourceClaims. Validation and the scheduler compile them in the same way.

use super::library::quantities;
use super::{Allowance, Program, Type};
use serde_json::json;

/// Maximum number of attributes or capacities of one device, and so of their domains.
const ENTRIES_MAX: u64 = 32;
/// Estimated cost of a selector; the limit of kube-apiserver.
const COST_MAX: u64 = 1_000_000;

impl Program {
    /// Compiles a condition whose only variable is `device`.
    ///
    /// # Errors
    /// As [`Self::compile`], or if the result cannot be a boolean.
    pub fn compile_device_selector(expression: &str, allowance: &mut Allowance) -> Result<Self, String> {
        let by_domain = |value| Type::map(Type::String, Type::map(Type::String, value));
        let device = Type::object(&[
            ("driver", Type::String),
            ("allowMultipleAllocations", Type::Bool),
            ("attributes", by_domain(Type::Dyn)),
            ("capacity", by_domain(Type::Named(quantities::TYPE))),
        ]);
        let program = Self::compile_within(expression, &[("device", device)], allowance)?;
        match program.result() {
            Type::Bool | Type::Dyn => Ok(program),
            other => Err(format!("must evaluate to bool or the unknown type, not {other}")),
        }
    }

    /// True if the estimated cost is above the limit. Only loops directly over `device.attributes` and `device.capacity` count.
    pub fn is_too_complex_for_devices(&self) -> bool {
        let domains = json!({"additionalProperties": {}, "maxProperties": ENTRIES_MAX});
        self.estimate(&json!({"properties": {"attributes": domains, "capacity": domains}}), Some(1)) > COST_MAX
    }
}
