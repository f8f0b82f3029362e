//! Custom resources: the kinds that CustomResourceDefinitions add while the server runs.
//!
//! Each version is an ordinary [`crate::registry::Kind`], so requests take the path of built-in kinds and see objects in the
//! version of their URL. Only `convert` knows that the store may have another one. [`Definitions`] turns the stored definitions
//! into snapshots; `controller` writes their status and deletes the objects of deleted ones.
//!
//! Not here: validation of definitions (`resources::apiextensions`), and the meaning of schemas (`api_machinery::structural`).

mod columns;
pub(crate) mod controller;
mod convert;
mod definitions;
mod resource;
mod schemas;
pub(crate) mod spec;
mod status;
mod strategy;
mod webhook;

pub use convert::check_import;
pub(crate) use definitions::Definitions;
pub(crate) use resource::SELECTABLE_FIELDS_MAX;
pub use strategy::Custom;

/// Group and resource of CustomResourceDefinitions.
pub(crate) const DEFINITIONS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");
