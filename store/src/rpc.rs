//! etcd's v3 gRPC API on a member.
//!
//! Status codes and messages are etcd's, because its clients compare the messages. The services pass requests unchanged to
//! [`crate::local_store::LocalStore`]; only the watch stream has state of its own.

mod authority;
pub(crate) mod call_metrics;
mod cluster;
mod connection;
mod dispatch;
pub(crate) mod encoded;
mod health;
mod http_service;
mod listener;
mod pages;
mod range_stream;
mod services;
mod snapshot;
mod status;
mod streams;
mod tls;
mod unary;
mod watch;

#[allow(unreachable_pub, clippy::all)]
mod proto {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

pub(crate) use listener::{addresses, bind, serve_clients, serve_metrics, serve_peers};
pub(crate) use tls::{ServerTls, client_config};
