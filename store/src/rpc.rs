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
mod exchange;
mod headers;
mod health;
mod http2;
mod http_service;
mod key_calls;
mod listener;
mod member_client;
mod pages;
mod range_stream;
mod services;
mod snapshot;
mod status;
mod stream_end;
mod tls;
mod unary;
mod wakers;
mod watch;

#[allow(unreachable_pub, clippy::all)]
mod proto {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

pub(crate) use listener::{addresses, bind, serve_clients, serve_metrics, serve_peers};
pub(crate) use member_client::MemberClient;
pub(crate) use tls::{ClientTls, ServerTls};
