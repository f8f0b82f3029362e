//! Evaluates the CEL expressions that select devices.

use super::inventory::Offer;
use api_machinery::cel::{Allowance, Budget, EvalError, Program, Val};
use k8s_openapi::api::resource::v1::DeviceAttribute;
use std::collections::BTreeMap;

/// Length of all selectors of a pod, including those of its classes.
const SELECTOR_BYTES_MAX: usize = 256 * 1024;
/// Attributes and capacities of a device that are converted in one step of a search.
const ENTRIES_PER_STEP: usize = 2;

/// Compiles the selectors of one pod, and limits their memory.
#[derive(Debug)]
pub(super) struct Compiler {
    bytes: usize,
    allowance: Allowance,
}

#[derive(Debug)]
pub(super) struct Selector {
    program: Program,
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
        Ok(Selector { program })
    }
}

impl Selector {
    /// Steps that an evaluation takes besides its CEL cost.
    pub(super) const STEPS: usize = 10;

    pub(super) fn matches(&self, variable: &Variable, budget: &Budget) -> Result<bool, EvalError> {
        let result = self.program.eval(&[variable.0.clone()?], budget)?;
        result.as_bool().ok_or_else(|| EvalError::Failed("the result is not a bool".to_owned()))
    }
}

/// The variable `device`, which the selectors of a request share.
pub(super) struct Variable<'a>(Result<Val<'a>, EvalError>);

impl<'a> Variable<'a> {
    pub(super) fn of(offer: &'a Offer) -> Self {
        Self(device_value(offer))
    }

    /// Steps that [`Self::of`] takes.
    pub(super) fn steps(Offer { device, .. }: &Offer) -> usize {
        let attributes = device.attributes.as_ref().map_or(0, BTreeMap::len);
        (attributes + device.capacity.as_ref().map_or(0, BTreeMap::len)) / ENTRIES_PER_STEP
    }
}

fn device_value<'a>(Offer { slice, device, .. }: &'a Offer) -> Result<Val<'a>, EvalError> {
    let attributes = device.attributes.iter().flatten().filter_map(|(name, one)| Some((name, value(one)?)));
    let capacity = device
        .capacity
        .iter()
        .flatten()
        .filter_map(|(name, one)| Some((name, Val::quantity(one.value.0.parse().ok()?))));
    Val::map(vec![
        (Val::Str("driver"), Val::Str(&slice.driver)),
        (Val::Str("allowMultipleAllocations"), Val::Bool(device.allow_multiple_allocations == Some(true))),
        (Val::Str("attributes"), by_domain(&slice.driver, attributes)?),
        (Val::Str("capacity"), by_domain(&slice.driver, capacity)?),
    ])
}

/// Groups the attributes or capacities of a device. `NAME` means `DRIVER/NAME`; if both exist, the second one wins.
fn by_domain<'a>(driver: &'a str, values: impl Iterator<Item = (&'a String, Val<'a>)>) -> Result<Val<'a>, EvalError> {
    let mut domains: BTreeMap<&str, BTreeMap<&str, Val<'a>>> = BTreeMap::new();
    for (name, value) in values {
        match name.split_once('/') {
            Some((domain, name)) => _ = domains.entry(domain).or_default().insert(name, value),
            None => _ = domains.entry(driver).or_default().entry(name).or_insert(value),
        }
    }
    let entries = domains.into_iter().map(|(domain, values)| {
        let values = values.into_iter().map(|(name, value)| (Val::Str(name), value));
        Ok((Val::Str(domain), Val::map(values.collect())?))
    });
    Val::map_with_empty_default(entries.collect::<Result<_, EvalError>>()?)
}

fn value(attribute: &DeviceAttribute) -> Option<Val<'_>> {
    let DeviceAttribute { bool, int, string, version, .. } = attribute;
    bool.map(Val::Bool)
        .or(int.map(Val::Int))
        .or(string.as_deref().map(Val::Str))
        .or_else(|| Val::semver(version.as_ref()?))
}
