//! Tests of the memory that a connection counts.

use super::*;
use ::http::{HeaderName, HeaderValue};

#[test]
fn a_connection_releases_the_slots_of_ended_responses() {
    let usage = Arc::new(Usage::default());
    for _ in 0..10_000 {
        drop(WorkingBytes::new(Some(&usage), 0));
    }
    usage.memory_bytes();
    assert!(usage.kept.lock().capacity() < 100);
}

#[test]
fn the_names_of_headers_count_as_memory() {
    let name = HeaderName::try_from("x".repeat(60_000)).unwrap();
    let usage = Arc::new(Usage::default());
    let _held = usage.hold_headers(&HeaderMap::from_iter([(name, HeaderValue::from_static("v"))]));
    assert!(usage.memory_bytes() > 60_000);
}

#[test]
fn each_value_of_a_repeated_header_counts_as_memory() {
    let mut headers = HeaderMap::new();
    for _ in 0..3_000 {
        headers.append("age", HeaderValue::from_static(""));
    }
    let usage = Arc::new(Usage::default());
    let _held = usage.hold_headers(&headers);
    assert!(usage.memory_bytes() > 3_000 * size_of::<HeaderValue>());
}

#[test]
fn the_longest_headers_of_http1_count_after_their_request() {
    let usage = Arc::new(Usage::default());
    usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
    let memory_after = |bytes| {
        usage.received(bytes);
        usage.count_buffered_headers();
        drop(usage.begin());
        usage.memory_bytes()
    };
    assert_eq!([1_000, HTTP1_BUFFER_BYTES + 90_000, 1_000].map(memory_after), [0, 90_000, 90_000]);
}
