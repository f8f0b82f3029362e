//! Reads the device requests of a claim, finds their classes and compiles their selectors.

use super::selector::{Compiler, Selector};
use api_client::{Index, Key};
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceSubRequest, DeviceToleration, ExactDeviceRequest, ResourceClaim,
};
use std::sync::Arc;

/// Requests in all claims of a pod. This limits the depth of the search.
const REQUESTS_MAX: usize = 64;
/// Tolerations of one request, which are compared with each taint and copied for each allocated device. The API documents this
/// limit, but kube-apiserver does not enforce it.
const TOLERATIONS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Request {
    /// Position among the pending claims.
    pub(super) claim: usize,
    /// `REQUEST` or `REQUEST/SUBREQUEST`.
    pub(super) name: String,
    pub(super) class: Arc<DeviceClass>,
    /// Those of the class first.
    pub(super) selectors: Vec<Selector>,
    /// `None` for all matching devices.
    pub(super) count: Option<usize>,
    /// Minimum number of devices for the later requests of the claim.
    pub(super) later_count: usize,
    /// True if the devices are only administered, and stay available to others.
    pub(super) is_admin: bool,
    pub(super) tolerations: Option<Vec<DeviceToleration>>,
}

/// Adds the requests of a claim, each as a list of alternatives. The error is a message.
pub(super) fn read(
    claim: &ResourceClaim,
    position: usize,
    classes: &Index<DeviceClass>,
    compiler: &mut Compiler,
    requests: &mut Vec<Vec<Request>>,
) -> Result<(), String> {
    let first = requests.len();
    for request in
        claim.spec.iter().flat_map(|spec| &spec.devices).flat_map(|devices| devices.requests.iter().flatten())
    {
        if requests.len() == REQUESTS_MAX {
            return Err(format!("the claims of the pod have more than {REQUESTS_MAX} requests"));
        }
        let subrequests = request
            .first_available
            .iter()
            .flatten()
            .map(|one| (format!("{}/{}", request.name, one.name), as_exact(one.clone())));
        let all = request.exactly.iter().map(|exact| (request.name.clone(), exact.clone())).chain(subrequests);
        let all = all.map(|(name, exact)| {
            Request::new(position, &name, exact, classes, compiler).map_err(|error| format!("request {name}: {error}"))
        });
        requests.push(all.collect::<Result<_, _>>()?);
    }
    let mut later_count = 0;
    for alternatives in requests[first..].iter_mut().rev() {
        alternatives.iter_mut().for_each(|one| one.later_count = later_count);
        let least = alternatives.iter().map(|one| one.count.unwrap_or(1)).min();
        later_count = least.unwrap_or(0).saturating_add(later_count);
    }
    Ok(())
}

impl Request {
    /// True if a constraint or configuration with this list of requests applies.
    pub(super) fn is_among(&self, names: Option<&[String]>) -> bool {
        let (names, parent) = (names.unwrap_or_default(), self.name.split('/').next());
        names.is_empty() || names.iter().any(|name| *name == self.name || Some(name.as_str()) == parent)
    }

    fn new(
        claim: usize,
        name: &str,
        exact: ExactDeviceRequest,
        classes: &Index<DeviceClass>,
        compiler: &mut Compiler,
    ) -> Result<Self, String> {
        if exact.capacity.is_some() || exact.derived_attributes.is_some() {
            return Err("this scheduler does not support capacity and derivedAttributes yet".to_owned());
        }
        if exact.tolerations.as_ref().is_some_and(|all| all.len() > TOLERATIONS_MAX) {
            return Err(format!("has more than {TOLERATIONS_MAX} tolerations"));
        }
        let class = classes.get(&Key::new("", &exact.device_class_name));
        let class = class.ok_or_else(|| format!("device class {} does not exist", exact.device_class_name))?;
        let selectors = class.spec.iter().flat_map(|spec| &spec.selectors).chain(&exact.selectors).flatten();
        let selectors = selectors
            .flat_map(|one| &one.cel)
            .map(|cel| compiler.compile(&cel.expression))
            .collect::<Result<_, _>>()?;
        let count = usize::try_from(exact.count.unwrap_or(1)).unwrap_or(usize::MAX);
        let count = (exact.allocation_mode.as_deref() != Some("All")).then_some(count);
        let (is_admin, tolerations) = (exact.admin_access == Some(true), exact.tolerations);
        Ok(Self { claim, name: name.to_owned(), class, selectors, count, later_count: 0, is_admin, tolerations })
    }
}

fn as_exact(request: DeviceSubRequest) -> ExactDeviceRequest {
    ExactDeviceRequest {
        admin_access: None,
        allocation_mode: request.allocation_mode,
        capacity: request.capacity,
        count: request.count,
        derived_attributes: request.derived_attributes,
        device_class_name: request.device_class_name,
        selectors: request.selectors,
        tolerations: request.tolerations,
    }
}
