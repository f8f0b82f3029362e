//! YAML decoder and encoder, compatible with go-yaml 2, which kube-apiserver and its clients use.
//!
//! granit-parser reads the syntax. Types, aliases and merge keys are resolved here; see `decisions/2027-01-08-yaml-decoder.md`.

mod decode;
mod encode;
mod scalar;
mod steps;
#[cfg(test)]
mod tests;

pub(super) use decode::decode;
pub(super) use encode::encode;

use super::{DecodeError, append_name};

fn invalid(message: impl Into<String>) -> DecodeError {
    DecodeError::Yaml(message.into())
}

/// A text of the document as an error message shows it. A long one is truncated.
fn shortened(text: &str) -> String {
    let mut shown = String::new();
    append_name(&mut shown, text);
    shown
}
