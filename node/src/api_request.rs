//! The time limit of requests to the API server.

use std::time::Duration;

/// Longest wait for the API server. Without this limit, containers would not be restarted while the API server does not respond,
/// for example because the store has no quorum.
pub(crate) const API_MAX: Duration = Duration::from_secs(10);

/// Makes a request with the time limit [`API_MAX`]. An error message begins with `failed to {action}`.
pub(crate) async fn request<T>(action: &str, request: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(API_MAX, request).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(kube::Error::Api(status))) => Err(format!("failed to {action}: {}", status.message)),
        Ok(Err(error)) => Err(format!("failed to {action}: {error}")),
        Err(_) => Err(format!("failed to {action}: the API server does not respond")),
    }
}
