//! Kubernetes semantics as pure functions: names, selectors, patches, codecs, status and quantities.
//!
//! This crate has no IO, clock or source of randomness: times and random numbers are arguments. Objects that are being
//! written are [`serde_json::Value`]; objects that are only read stay encoded and are not decoded here.
//!
//! Modules in reading order:

pub mod addresses;
pub mod amounts;
pub mod apply;
pub mod cel;
pub mod certificates;
pub mod codec;
pub mod conversion;
pub mod cron;
pub mod duration;
pub mod field;
pub mod flowcontrol;
mod formats;
pub mod gotext;
pub mod gvk;
pub mod intstr;
pub mod isolation;
pub mod jsonpath;
pub mod list;
pub mod machines;
pub mod message;
pub mod meta;
pub mod names;
pub mod partial;
pub mod patch;
pub mod pod;
pub mod pod_security;
pub mod quantity;
pub mod quota;
pub mod schema;
pub mod selector;
pub mod status;
pub mod structural;
pub mod table;
pub mod textdiff;
pub mod time;
mod url;
pub mod value;
