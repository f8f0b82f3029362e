//! Sets the header `Audit-ID` of each response: the id that the client sent, or a new one.

use ::http::header::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// A longer id from a client is replaced by a new one.
const ID_BYTES_MAX: usize = 64;

/// Returns the client's id, or a new UUID.
pub fn of(request: &HeaderMap) -> HeaderValue {
    match request.get(AUDIT_ID) {
        Some(id) if !id.is_empty() && id.len() <= ID_BYTES_MAX => id.clone(),
        _ => {
            let mut text = uuid::Uuid::encode_buffer();
            let text: &str = uuid::Uuid::new_v4().hyphenated().encode_lower(&mut text);
            HeaderValue::from_str(text).expect("hexadecimal digits and hyphens")
        }
    }
}

/// Sets the header of a response.
pub fn write(mut id: HeaderValue, response: &mut HeaderMap) {
    // Keeps the id out of the HPACK table, where it would evict the headers that repeat.
    id.set_sensitive(true);
    response.insert(AUDIT_ID, id);
}
