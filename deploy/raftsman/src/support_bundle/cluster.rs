//! The parts of a support bundle that come from the API server. They are read with the administrator's kubeconfig.

use super::SOURCE_BYTES_MAX;
use crate::{https, kubeconfig, runtimes};
use anyhow::{Context, Result};
use futures::AsyncReadExt;
use kube::Client;
use kube::api::ListParams;
use serde_json::Value;
use std::path::Path;

const PAGE_OBJECTS: u32 = 100;
/// After a page that is too long, the number of objects per page is divided by this.
const PAGE_DIVISOR: u32 = 5;

/// The response to a GET request.
pub(super) fn page(data_dir: &Path, path: &str) -> Result<String> {
    runtimes::one()?.block_on(async {
        let request = http::Request::get(path).body(Vec::new())?;
        fetch(&connect(data_dir).await?, request).await
    })
}

/// The objects of a collection, one per line.
pub(super) fn objects(data_dir: &Path, path: &str) -> Result<String> {
    runtimes::one()?.block_on(async { list(&connect(data_dir).await?, path, SOURCE_BYTES_MAX).await })
}

/// Annotations are removed: programs keep their settings in them, and kubectl a copy of the object.
pub(super) async fn list(client: &Client, path: &str, bytes_max: usize) -> Result<String> {
    let (mut params, mut lines) = (ListParams::default().limit(PAGE_OBJECTS), String::new());
    loop {
        let page = fetch(client, kube::core::Request::new(path).list(&params)?).await?;
        if let Some(limit) = params.limit.as_mut().filter(|limit| page.len() >= SOURCE_BYTES_MAX && **limit > 1) {
            // The page was cut, for example because of large annotations.
            *limit = limit.div_ceil(PAGE_DIVISOR);
            continue;
        }
        let mut page: Value = serde_json::from_str(&page).context("the response is too large or not JSON")?;
        for object in page.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.retain(|field, _| field != "annotations" && field != "managedFields");
            }
            let line = format!("{object}\n");
            if lines.len() + line.len() > bytes_max {
                return Ok(lines + "\"further objects are left out\"\n");
            }
            lines += &line;
        }
        match page["metadata"]["continue"].as_str() {
            None | Some("") => return Ok(lines),
            Some(token) => params.continue_token = Some(token.to_owned()),
        }
    }
}

async fn connect(data_dir: &Path) -> Result<Client> {
    let path = kubeconfig::path(data_dir);
    // The error of the parser can quote the file, which contains a key.
    let config = kubeconfig::read(&path).await.ok().with_context(|| format!("cannot read {}", path.display()))?;
    Ok(https::client(config)?)
}

async fn fetch(client: &Client, request: http::Request<Vec<u8>>) -> Result<String> {
    let mut bytes = Vec::new();
    Box::pin(client.request_stream(request).await?).take(SOURCE_BYTES_MAX as u64).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
