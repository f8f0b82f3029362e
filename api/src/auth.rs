//! Authentication by client certificates and service-account tokens, and authorization (`authz`).
//!
//! `filters` calls this module for each request. It also signs tokens for TokenRequest and evaluates access reviews.

pub mod authority;
pub mod authz;
pub mod external;
mod extract;
pub mod jwks;
pub mod keys;
pub mod objects;
pub mod tokens;
pub mod user;
pub mod x509;

pub use user::UserInfo;
