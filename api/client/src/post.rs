//! Creates objects whose stored state the client does not need, such as bindings and events.

use crate::retry::may_repeat;
use futures::future::BoxFuture;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Method, Request, Response, Uri};
use kube::client::Body;
use kube::core::Status;
use kube::{Client, Error};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tower::BoxError;

/// Initial size of the buffer for a body; enough for most events.
const BODY_BYTES: usize = 1024;

/// Sends a request to an API server in the same process, without retries. It may omit the body of a successful response.
pub type Direct = dyn Fn(Request<Body>) -> BoxFuture<'static, Result<Response<Vec<u8>>, BoxError>> + Send + Sync;

/// Posts objects. Unlike [`kube::Api::create`], it does not decode the response. Cheap to clone.
#[derive(Clone)]
pub struct Poster {
    client: Client,
    direct: Option<Arc<Direct>>,
}

impl From<Client> for Poster {
    fn from(client: Client) -> Self {
        Self { client, direct: None }
    }
}

impl Poster {
    /// Makes the first attempt of each post with `direct`, which must have the identity and the fence of `client`. This avoids
    /// the queue of the client and the copies for its retries, which took a tenth of the scheduler's CPU time.
    pub fn with_direct(client: Client, direct: Arc<Direct>) -> Self {
        Self { client, direct: Some(direct) }
    }

    /// The client for other requests.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Posts an object to a path. The object is encoded at once.
    ///
    /// # Errors
    /// The server rejected the request or could not be reached.
    pub fn post<'a, T: Serialize>(
        &'a self,
        path: String,
        object: &T,
    ) -> impl Future<Output = Result<(), Error>> + use<'a, T> {
        let mut body = Vec::with_capacity(BODY_BYTES);
        let encoded = serde_json::to_writer(&mut body, object).map_err(Error::SerdeError);
        async move {
            encoded?;
            self.send(Uri::try_from(path).map_err(|error| Error::HttpError(error.into()))?, body).await
        }
    }

    async fn send(&self, uri: Uri, body: Vec<u8>) -> Result<(), Error> {
        if let Some(direct) = &self.direct {
            let response = direct(request(uri.clone(), Body::from(body.clone()))).await.map_err(Error::Service)?;
            if !may_repeat(&Method::POST, response.status()) {
                return check(&response);
            }
            let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            tokio::time::sleep(Duration::from_secs(seconds.unwrap_or(0))).await;
        }
        // Boxed, so that direct posts do not copy this large future.
        Box::pin(self.client.request_text(request(uri, body))).await.map(drop)
    }
}

fn request<B>(uri: Uri, body: B) -> Request<B> {
    let mut request = Request::new(body);
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, uri);
    request.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    request
}

fn check(response: &Response<Vec<u8>>) -> Result<(), Error> {
    if response.status().is_success() {
        return Ok(());
    }
    let status = serde_json::from_slice(response.body()).unwrap_or_else(|_| {
        Status::failure(&String::from_utf8_lossy(response.body()), "").with_code(response.status().as_u16())
    });
    Err(Error::Api(Box::new(status)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use parking_lot::Mutex;
    use std::convert::Infallible;
    use tokio::time::Instant;

    /// Posts an object where the direct attempt gets this response. Returns the code of the error, and the requests of the client.
    async fn post(code: u16, body: &'static str) -> (Option<u16>, Vec<String>) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let server = tower::service_fn(move |request: Request<Body>| {
            let log = Arc::clone(&log);
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect_bytes().await.unwrap();
                log.lock().push(format!("{} {} {}", head.method, head.uri, String::from_utf8_lossy(&body)));
                Ok::<_, Infallible>(Response::new(Body::empty()))
            }
        });
        let direct = move |_: Request<Body>| {
            let response = Response::builder().status(code).header(RETRY_AFTER, "3").body(Vec::from(body));
            std::future::ready(response.map_err(BoxError::from)).boxed()
        };
        let poster = Poster::with_direct(Client::new(server, "a"), Arc::new(direct));
        let code = poster.post("/things".to_owned(), &[1]).await.err().map(|error| match error {
            Error::Api(status) => status.code,
            other => panic!("{other}"),
        });
        (code, requests.lock().clone())
    }

    #[tokio::test]
    async fn the_result_of_a_direct_post_is_final() {
        assert_eq!(post(201, "").await, (None, Vec::new()));
        assert_eq!(post(404, r#"{"kind":"Status","status":"Failure","code":404}"#).await, (Some(404), Vec::new()));
        assert_eq!(post(500, "no JSON").await, (Some(500), Vec::new()));
        assert_eq!(post(504, "").await, (Some(504), Vec::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_repeats_a_post_after_the_delay_that_an_overloaded_server_demands() {
        let start = Instant::now();
        assert_eq!(post(429, "").await, (None, vec!["POST /things [1]".to_owned()]));
        assert_eq!(start.elapsed(), Duration::from_secs(3));
    }
}
