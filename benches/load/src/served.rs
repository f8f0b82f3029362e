//! Waits until the server serves a path, for example after its start or after the creation of a definition.

use anyhow::{Result, ensure};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Maximum time until a path is served.
pub(crate) const SERVED_WITHIN: Duration = Duration::from_secs(120);
const SERVED_POLL: Duration = Duration::from_millis(10);

/// Repeats a request until it succeeds. Returns its last error after [`SERVED_WITHIN`].
pub(crate) async fn until_success(mut request: impl AsyncFnMut() -> Result<u64>) -> Result<()> {
    let started = Instant::now();
    while let Err(error) = timeout(SERVED_WITHIN, request()).await? {
        ensure!(started.elapsed() < SERVED_WITHIN, "{error:#}");
        sleep(SERVED_POLL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_is_repeated_until_it_succeeds() {
        let mut attempts = 0;
        let request = async || {
            attempts += 1;
            if attempts < 3 { Err(anyhow::anyhow!("not found")) } else { Ok(0) }
        };
        until_success(request).await.unwrap();
        assert_eq!(attempts, 3);
    }
}
