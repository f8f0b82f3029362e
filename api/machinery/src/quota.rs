//! Rules of ResourceQuotas: the quotas that limit an object, the amounts that it uses, and whether a request exceeds a limit.
//!
//! The API server charges requests with these rules, and the resourcequota controller recomputes the usage with them.

mod charge;
mod coverage;
mod scope;
mod usage;

pub use charge::{Request, charge};
pub use coverage::{Coverage, LimitedResource};
pub use scope::is_in_scope;
pub use usage::{count_name, is_limited, needs_objects, storage_class, usage};
