//! The response of a write waits for its event in a task, which outlives the connection.

use super::*;
use crate::http::usage::Usage;

#[tokio::test]
async fn the_response_of_a_write_counts_as_memory_and_a_long_one_is_freed_when_its_connection_closes() {
    for (bytes, is_long) in [(100_000, false), (3_000_000, true)] {
        let (fixture, connection) = (Fixture::new(Mode::Blocking), Arc::new(Usage::default()));
        let full = fixture.audit.log.fill().await;
        let body = Bytes::from(format!(r#"{{"kind":"Pod","a":"{}"}}"#, "x".repeat(bytes)));
        let response = respond::json(StatusCode::CREATED, body.clone());
        let mut writing = Box::pin(fixture.record().complete_write(response, Some(&connection), async {}));
        assert!(futures::poll!(&mut writing).is_pending());
        assert_eq!(connection.held_bytes(), body.len());

        connection.close();
        assert!(futures::poll!(&mut writing).is_pending());
        assert_eq!(body.is_unique(), is_long);
        drop(full);
        writing.await;
        let event = fixture.events().await.remove(0);
        assert_eq!(event["responseStatus"]["code"], 201);
        assert_eq!(event["responseObject"].is_null(), is_long);
        assert_eq!(event["annotations"]["audit.k8s.io/truncated"] == "true", is_long);
    }
}

#[tokio::test]
async fn the_object_of_a_request_counts_with_its_escapes_for_html() {
    let fixture = Fixture::new(Mode::Batch);
    let add = |character: &str| {
        fixture.record().request_options(|| serde_json::json!({"a": character.repeat(OBJECT_BYTES_MAX / 5)}))
    };
    assert_eq!(add("x"), Ok(()));
    assert_eq!(add("<").map_err(|status| status.code), Err(413));
}
