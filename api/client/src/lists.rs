//! Reads lists from the API server one item at a time.
//!
//! kube decodes a whole response at once. A decoded object can occupy 30 MB, so one page could take gigabytes and block a thread
//! for seconds.

use crate::Key;
use futures::AsyncReadExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::api::{DynamicObject, ListParams};
use kube::core::{PartialObjectMeta, Request};
use kube::{Api, Client, Error};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Size of the read buffer. [`for_each`] yields to other tasks each time it has read this many bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// Sends a request, calls `visit` with each item of the list in the response, and returns the metadata of the list.
///
/// # Errors
/// The request failed, or its response is invalid or incomplete. Some items may have been visited.
pub async fn for_each<T: DeserializeOwned>(
    client: &Client,
    request: http::Request<Vec<u8>>,
    mut visit: impl FnMut(T),
) -> Result<ListMeta, Error> {
    let mut body = Box::pin(client.request_stream(request).await?);
    let (mut splitter, mut piece, mut bytes_since_yield) = (Splitter::default(), vec![0_u8; PIECE_BYTES], 0);
    loop {
        let length = body.read(&mut piece).await.map_err(Error::ReadEvents)?;
        if length == 0 {
            return splitter.finish().map_err(Error::SerdeError);
        }
        for &byte in &piece[..length] {
            if splitter.push(byte) {
                visit(serde_json::from_slice(&splitter.item).map_err(Error::SerdeError)?);
                splitter.item.clear();
            }
        }
        bytes_since_yield += length;
        if bytes_since_yield >= PIECE_BYTES {
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Reads one page of a list. Returns the key and resourceVersion of each object, and the metadata of the list.
///
/// # Errors
/// As [`for_each`].
pub async fn versions(
    api: &Api<DynamicObject>,
    params: &ListParams,
) -> Result<(Vec<(Key, Option<String>)>, ListMeta), Error> {
    let request = Request::new(api.resource_url()).list_metadata(params).map_err(Error::BuildRequest)?;
    let (client, mut objects) = (Client::from(api.clone()), Vec::new());
    let keep =
        |object: PartialObjectMeta<DynamicObject>| objects.push((Key::of(&object), object.metadata.resource_version));
    let list = for_each(&client, request, keep).await?;
    Ok((objects, list))
}

/// Separates the items of a list in JSON from its other fields.
#[derive(Default)]
struct Splitter {
    /// The current item.
    item: Vec<u8>,
    /// The list without items.
    rest: Vec<u8>,
    /// Number of open objects and arrays.
    depth: usize,
    is_in_items: bool,
    is_in_string: bool,
    is_escaped: bool,
}

#[derive(Deserialize)]
struct Rest {
    metadata: Option<ListMeta>,
}

impl Splitter {
    /// Adds a byte. Returns true if the current item is complete.
    fn push(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b' ' | b'\t' | b'\r' | b'\n' => return false,
            b'[' if self.depth == 1 && self.rest.ends_with(b"\"items\":") => {
                (self.is_in_items, self.depth) = (true, 2);
                return false;
            }
            b',' if self.is_in_items && self.depth == 2 => return true,
            b']' if self.is_in_items && self.depth == 2 => {
                (self.is_in_items, self.depth) = (false, 1);
                self.rest.extend_from_slice(b"[]");
                return !self.item.is_empty();
            }
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        let target = if self.is_in_items { &mut self.item } else { &mut self.rest };
        target.push(byte);
        false
    }

    fn finish(self) -> serde_json::Result<ListMeta> {
        Ok(serde_json::from_slice::<Rest>(&self.rest)?.metadata.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn split(text: &str) -> serde_json::Result<(Vec<Value>, Option<String>)> {
        let (mut splitter, mut items) = (Splitter::default(), Vec::new());
        for byte in text.bytes() {
            if splitter.push(byte) {
                items.push(serde_json::from_slice(&std::mem::take(&mut splitter.item))?);
            }
        }
        Ok((items, splitter.finish()?.continue_))
    }

    #[test]
    fn a_list_is_split_into_its_items_and_an_incomplete_one_is_an_error() {
        for items in [json!(null), json!([]), json!([{"a": "\"}], \\"}, {"items": [{}, [1, 2]]}, {}])] {
            let list = json!({"before": [1, 2], "items": items, "metadata": {"continue": "c"}});
            for text in [format!("{list}"), format!("{list:#}")] {
                let wanted = (items.as_array().cloned().unwrap_or_default(), Some("c".to_owned()));
                assert_eq!(split(&text).unwrap(), wanted);
                assert!((0..text.len()).all(|end| split(&text[..end]).is_err()));
            }
        }
    }
}
