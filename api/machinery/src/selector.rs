//! Label and field selectors: parsing with kube-apiserver's error messages, and matching without allocation.
//!
//! Both match against a closure that returns the value of a key, so the caller can store labels in any form.

mod field;
mod label;
mod lexer;
mod object;
mod parser;
mod requirement;

pub use field::{FieldRequirement, FieldSelector};
pub use label::LabelSelector;
pub use object::validate_label_selector;
pub use requirement::{Operator, Requirement};

/// Maximum length of a selector as text; longer ones are rejected. No URL is longer, but access reviews contain selectors in
/// their body, and parsing takes about a microsecond and 100 bytes of memory per token.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;

fn check_length(text: &str) -> Result<(), String> {
    if text.len() <= TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(format!("a selector may have at most {TEXT_BYTES_MAX} bytes"))
}

#[cfg(test)]
mod tests;
