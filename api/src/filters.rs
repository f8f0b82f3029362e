//! Filters that every request passes before its handler: authentication, authorization, limits and deadlines.
//!
//! Each file is one filter. `server::dispatch` calls them in kube-apiserver's order.

pub mod accept_limit;
pub mod audit_id;
pub mod authenticate;
pub mod authorize;
pub mod blocked;
pub mod body_limit;
pub mod capacity;
pub mod compress;
pub mod contain;
pub mod deadline;
pub mod impersonate;
pub mod in_flight;
pub mod request_info;
pub mod warnings;
