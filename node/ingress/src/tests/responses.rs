//! The trailers of responses, and the memory that unread responses keep.

use super::*;

#[tokio::test]
async fn an_endpoint_is_not_read_while_many_of_its_chunks_are_unsent() {
    let chunks = "1\r\na\r\n".repeat(100);
    let (_forwarder, response) = forwarded(&format!("Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n")).await;
    let (mut body, mut unsent) = (response.into_body(), Vec::new());
    for _ in 0..1000 {
        tokio::select! {
            biased;
            Some(frame) = body.frame() => unsent.push(frame.unwrap()),
            () = tokio::task::yield_now() => {}
        }
    }
    let mut count = unsent.len();
    assert!(count < 50, "{count}");
    drop(unsent);
    while let Some(Ok(_)) = body.frame().await {
        count += 1;
    }
    assert_eq!(count, 100);
}

#[tokio::test]
async fn the_headers_and_chunks_of_an_endpoint_keep_no_input_buffer() {
    // The two values are 6 bytes apart in the input, and so are the two chunks.
    let (_forwarder, mut response) =
        forwarded("A: 1\r\nB: 2\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n").await;
    let first = response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
    let second = response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
    assert_ne!(first.as_ptr().wrapping_add(6), second.as_ptr());
    let [first, second] = ["a", "b"].map(|name| response.headers()[name].as_bytes().as_ptr());
    assert_ne!(first.wrapping_add(6), second);
}

#[tokio::test]
async fn trailers_of_an_endpoint_that_would_reset_the_stream_are_removed() {
    let (_forwarder, mut response) =
        forwarded("Transfer-Encoding: chunked\r\n\r\n0\r\nUpgrade: a\r\nX: b\r\n\r\n").await;
    let sent = response.body_mut().frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent["x"], "b");
}

#[tokio::test]
async fn a_response_keeps_no_capacity_for_removed_headers() {
    let removed = "Keep-Alive: a\r\n".repeat(90);
    let (_forwarder, response) = forwarded(&format!("{removed}A: 1\r\nA: 2\r\nContent-Length: 0\r\n\r\n")).await;
    assert_eq!(response.headers().len(), 3);
    assert!(response.headers().capacity() < 10, "{}", response.headers().capacity());
}

#[test]
fn the_task_of_an_unread_response_does_not_keep_the_state_of_forwarding() {
    fn output_bytes<A, B, C, Output>(_: impl FnOnce(A, B, C) -> Output) -> usize {
        size_of::<Output>()
    }
    let bytes = output_bytes(Forwarder::respond);
    assert!(bytes < 1024, "{bytes}");
}

#[tokio::test]
async fn the_content_length_of_a_chunked_response_is_not_forwarded() {
    let (_forwarder, response) =
        forwarded("Transfer-Encoding: chunked\r\nContent-Length: 2\r\n\r\n5\r\nhello\r\n0\r\n\r\n").await;
    assert_eq!(response.headers().get("content-length"), None);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "hello");
}
