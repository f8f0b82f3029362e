//! Tests with real packets between network namespaces. They need root; `RAFTSMAN_E2E_NO_CONTAINERS=1` skips them.

mod held;
#[cfg(feature = "ipvs-tests")]
mod ipvs;
mod lab;
mod policies;
mod repair;
mod services;
