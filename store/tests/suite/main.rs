//! Tests with real members, alone and in clusters, in one process.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod backup;
mod bugs;
mod channel;
mod cluster;
mod conformance;
mod consistency;
mod copies;
mod full_disk;
mod hanging_disk;
mod lost_log;
mod maintenance;
mod members;
mod metrics;
mod mounts;
mod old_data;
mod quota;
mod single;
mod snapshots;
mod support;
mod tls;
mod txn_limit;
mod watch;
mod wire;
