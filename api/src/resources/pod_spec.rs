//! Defaults and validation of a PodSpec, which pods and pod templates share.
//!
//! Field paths and error messages are those of kube-apiserver (`pkg/apis/core/validation`), because clients match on them.
//! Validation expects an object with defaults.

pub(crate) mod affinity;
pub(crate) mod annotations;
pub(crate) mod containers;
pub(crate) mod defaults;
pub(crate) mod disks;
pub(crate) mod env;
pub(crate) mod images;
pub(crate) mod mounts;
pub(crate) mod pod_resources;
pub(crate) mod probes;
pub(crate) mod projected;
pub(crate) mod quantities;
pub(crate) mod scheduling;
pub(crate) mod security;
pub(crate) mod spec;
pub(crate) mod template;
pub(crate) mod volume_files;
pub(crate) mod volumes;
mod windows;

pub(crate) use defaults::default_pod_spec;
pub(crate) use spec::validate_pod_spec;
pub(crate) use template::{default_template, default_template_of, validate_template, validate_template_spec};

#[cfg(test)]
mod tests;
