//! Creates objects whose stored state the client does not need.

use http::Request;
use http::header::CONTENT_TYPE;
use kube::{Client, Error};
use serde::Serialize;

/// Posts an object to a path. Unlike [`kube::Api::create`], it does not decode the response.
///
/// # Errors
/// The server rejected the request or could not be reached.
pub async fn post(client: &Client, path: &str, object: &impl Serialize) -> Result<(), Error> {
    let body = serde_json::to_vec(object).map_err(Error::SerdeError)?;
    let request = Request::post(path).header(CONTENT_TYPE, "application/json").body(body);
    client.request_text(request.map_err(Error::HttpError)?).await.map(drop)
}
