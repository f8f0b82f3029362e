//! GETs that are sent at fixed times.

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::kubeconfig::Target;
use crate::report::Latencies;
use anyhow::Result;
use bytes::Bytes;
use http::Method;
use std::time::Duration;
use tokio::task::JoinSet;

/// Time between two GETs.
pub(super) const INTERVAL: Duration = Duration::from_millis(10);

/// Reads `path` in an open loop until `work` is done. Fails if a GET fails.
pub(super) async fn during(work: impl Future<Output = Result<()>>, user: &Target, path: &str) -> Result<Latencies> {
    let (mut drivers, mut gets) = (JoinSet::new(), JoinSet::new());
    let connection = Connection::open(user, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut work = std::pin::pin!(work);
    loop {
        let due = tokio::select! {
            done = &mut work => break done?,
            due = ticks.tick() => due,
        };
        let (mut connection, path) = (connection.clone(), path.to_owned());
        gets.spawn(
            async move { connection.count(Method::GET, &path, JSON, Bytes::new()).await.map(|_| due.elapsed()) },
        );
    }
    let mut latencies = Latencies::new();
    while let Some(get) = gets.join_next().await {
        latencies.record(get??);
    }
    Ok(latencies)
}
