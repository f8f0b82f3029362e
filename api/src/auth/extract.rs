//! The few texts that authentication and authorization need of an object, kept with its stored version.
//!
//! Both run before a request has seats, and tenants can store objects that take 50 ms to decode. So each version is decoded once.

use api_storage::{EncodingKey, Stored};
use bytes::Bytes;
use serde_json::Value;

/// Ends each text. No name, timestamp or token contains it.
const END: char = '\0';

/// A list of short texts of an object.
#[derive(Debug)]
pub(super) struct Extract(Bytes);

impl Extract {
    /// The texts that `pick` returns; none if the object cannot be decoded. A text above `text_bytes_max` is replaced by an empty one.
    pub(super) fn of(
        object: &Stored,
        key: EncodingKey,
        text_bytes_max: usize,
        pick: impl FnOnce(&Value) -> Vec<&str>,
    ) -> Self {
        Self(object.encoded(key, |object| {
            let mut joined = String::new();
            match object.decode() {
                Ok(value) => {
                    for text in pick(&value) {
                        if text.len() <= text_bytes_max && !text.contains(END) {
                            joined.push_str(text);
                        }
                        joined.push(END);
                    }
                }
                Err(error) => tracing::warn!(%error, "failed to decode an object; it grants no access"),
            }
            joined.into()
        }))
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        std::str::from_utf8(&self.0).unwrap_or_default().split_terminator(END)
    }

    /// The first text, or an empty one.
    pub(super) fn first(&self) -> &str {
        self.texts().next().unwrap_or_default()
    }
}
