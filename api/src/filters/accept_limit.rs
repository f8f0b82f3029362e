//! Limits the headers `Accept` and `Accept-Encoding`.
//!
//! Their items are parsed without seats, also for anonymous requests. With HPACK, 31 bytes can repeat a header to 124,000 items.

use ::http::header::{ACCEPT, ACCEPT_ENCODING, HeaderMap};
use api_machinery::status::Status;

/// Length of all values of one of these headers, each with a separator; more get 431. Real clients send a few hundred bytes.
const BYTES_MAX: usize = 2 * 1024;

pub(crate) fn check(headers: &HeaderMap) -> Result<(), Status> {
    for name in [ACCEPT, ACCEPT_ENCODING] {
        let bytes: usize = headers.get_all(&name).iter().map(|value| value.len() + 1).sum();
        if bytes > BYTES_MAX {
            return Err(Status::failure(431, "", format!("the header {name} must be shorter than {BYTES_MAX} bytes")));
        }
    }
    Ok(())
}
