//! Evaluates the CEL expressions that select devices.

use super::inventory::Offer;
use api_machinery::cel::{Allowance, Budget, EvalError, Program, Val};
use k8s_openapi::api::resource::v1::DeviceAttribute;
use std::collections::BTreeMap;

/// Length of all selectors of a pod, including those of its classes.
const SELECTOR_BYTES_MAX: usize = 256 * 1024;

/// Compiles the selectors of one pod, and limits their memory.
#[derive(Debug)]
pub(super) struct Compiler {
    bytes: usize,
    allowance: Allowance,
}

#[derive(Debug)]
pub(super) struct Selector {
    program: Program,
    /// The texts after `[` in the expression. A domain that a device lacks is an empty map and no error, so these are added to
    /// each device. A domain that the expression computes must exist.
    domains: Vec<String>,
}

impl Default for Compiler {
    fn default() -> Self {
        Self { bytes: 0, allowance: Allowance::small() }
    }
}

impl Compiler {
    pub(super) fn compile(&mut self, expression: &str) -> Result<Selector, String> {
        self.bytes += expression.len();
        if self.bytes > SELECTOR_BYTES_MAX {
            return Err(format!("the selectors of the pod's claims have more than {SELECTOR_BYTES_MAX} bytes"));
        }
        let program = Program::compile_device_selector(expression, &mut self.allowance)?;
        let domains = expression.split('[').skip(1).filter_map(|rest| rest.split(['"', '\'']).nth(1));
        Ok(Selector { program, domains: domains.map(str::to_owned).collect() })
    }
}

impl Selector {
    /// Steps that an evaluation takes besides its CEL cost.
    pub(super) fn steps(&self) -> usize {
        10 + self.domains.len()
    }

    pub(super) fn matches(&self, Offer { slice, device, .. }: &Offer, budget: &Budget) -> Result<bool, EvalError> {
        let attributes = device.attributes.iter().flatten().filter_map(|(name, one)| Some((name, value(one)?)));
        let capacity = device
            .capacity
            .iter()
            .flatten()
            .filter_map(|(name, one)| Some((name, Val::quantity(one.value.0.parse().ok()?))));
        let device = Val::map(vec![
            (Val::Str("driver"), Val::Str(&slice.driver)),
            (Val::Str("allowMultipleAllocations"), Val::Bool(device.allow_multiple_allocations == Some(true))),
            (Val::Str("attributes"), self.by_domain(&slice.driver, attributes)?),
            (Val::Str("capacity"), self.by_domain(&slice.driver, capacity)?),
        ])?;
        self.program
            .eval(&[device], budget)?
            .as_bool()
            .ok_or_else(|| EvalError::Failed("the result is not a bool".to_owned()))
    }

    fn by_domain<'a>(
        &'a self,
        driver: &'a str,
        values: impl Iterator<Item = (&'a String, Val<'a>)>,
    ) -> Result<Val<'a>, EvalError> {
        let mut domains: BTreeMap<&str, Vec<_>> =
            self.domains.iter().map(|domain| (domain.as_str(), Vec::new())).collect();
        for (name, value) in values {
            let (domain, name) = name.split_once('/').unwrap_or((driver, name));
            domains.entry(domain).or_default().push((Val::Str(name), value));
        }
        let entries = domains.into_iter().map(|(domain, entries)| Ok((Val::Str(domain), Val::map(entries)?)));
        Val::map(entries.collect::<Result<_, EvalError>>()?)
    }
}

fn value(attribute: &DeviceAttribute) -> Option<Val<'_>> {
    let DeviceAttribute { bool, int, string, version, .. } = attribute;
    bool.map(Val::Bool)
        .or(int.map(Val::Int))
        .or(string.as_deref().map(Val::Str))
        .or_else(|| Val::semver(version.as_ref()?))
}
