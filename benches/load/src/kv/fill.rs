//! Fills a store with many keys, in transactions.

use super::connection::{Connection, RANGE, TXN};
use super::message;
use anyhow::Result;
use clap::Args;
use std::ops::Range;
use tokio::task::JoinSet;

/// All keys are below this one.
pub(crate) const DIRECTORY: &str = "/registry/pods";
/// Puts in one transaction: etcd's limit.
pub(crate) const TRANSACTION_PUTS: u64 = 128;
const CLIENTS: u64 = 8;
const NAMESPACES: u64 = 1_000;

/// Flags for the contents of a store.
#[derive(Args, Clone, Copy)]
pub(crate) struct Contents {
    /// Number of keys, of 52 bytes each
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) keys: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 1024)]
    pub(crate) value_bytes: usize,
}

impl Contents {
    /// Writes all keys.
    pub(crate) async fn fill(self, authority: &str) -> Result<()> {
        let (mut drivers, mut clients) = (JoinSet::new(), JoinSet::new());
        for client in 0..CLIENTS {
            let mut connection = Connection::open(authority, &mut drivers).await?;
            clients.spawn(async move {
                for first in (client * TRANSACTION_PUTS..self.keys).step_by((CLIENTS * TRANSACTION_PUTS) as usize) {
                    self.write(&mut connection, first..self.keys.min(first + TRANSACTION_PUTS)).await?;
                }
                anyhow::Ok(())
            });
        }
        clients.join_all().await.into_iter().collect()
    }

    /// Writes the keys with these numbers in one transaction.
    pub(crate) async fn write(self, connection: &mut Connection, numbers: Range<u64>) -> Result<()> {
        let pairs = numbers.map(|number| (key(number % self.keys), message::value(number, self.value_bytes)));
        connection.call(TXN, message::puts(pairs)).await.map(drop)
    }
}

/// A key like that of a pod. The order of the keys is not that of their numbers.
pub(crate) fn key(number: u64) -> String {
    let scattered = message::scatter(number);
    format!("{DIRECTORY}/namespace-{:04}/pod-{scattered:018x}", (scattered >> 32) % NAMESPACES)
}

/// Counts the keys below `directory` with a linearizable range.
pub(crate) async fn count(authority: &str, directory: &str) -> Result<u64> {
    let mut drivers = JoinSet::new();
    let mut connection = Connection::open(authority, &mut drivers).await?;
    message::counted(&connection.call(RANGE, message::count(directory)).await?)
}
