//! The queues for the calls of an admission webhook and for the decoding of its responses.

use super::webhooks::{PODS, hook};
use super::*;
use crate::outbound::{CALLS_MAX, testing};

/// Requests `exec` in a pod with the name of the user, and returns the status code.
async fn exec_as(server: &Server, user: String) -> u16 {
    let request = Request::get(format!("{PODS}/{user}/exec?command=sh"));
    let request = request.body(RequestBody::default()).expect("a request");
    let info = RequestInfo::new(request.method(), request.uri()).expect("a path");
    let cx = RequestContext::new(info, Arc::new(UserInfo::new(user, ["system:masters"])));
    server.handlers.serve(&cx, request).await.status().as_u16()
}

#[tokio::test]
async fn users_take_turns_for_the_calls_of_a_webhook() {
    let backend = testing::Server::start(|_, review| match &review["request"] {
        request if request["name"] != "other" => json!("hang"),
        request => json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview",
            "response": {"uid": request["uid"], "allowed": false, "status": {"code": 403}}}),
    })
    .await;
    let server = Server::start().await;
    server.hooks("validating", &[hook(&backend, "any", "*/*")]).await;
    let running = (0..CALLS_MAX).map(|number| format!("user{number}"));
    let users = running.chain(["busy", "busy", "busy", "other"].map(String::from));
    // Unconstrained, so that one poll is enough to enter the queue.
    let mut calls: Vec<_> = users.map(|user| Box::pin(tokio::task::unconstrained(exec_as(&server, user)))).collect();
    for call in &mut calls {
        assert!(futures::poll!(call).is_pending());
    }
    // Frees one call for each of the two waiting users.
    drop(calls.drain(..2));
    let (code, ..) = futures::future::select_all(calls).await;
    assert_eq!(code, 403, "the other user has waited until a call timed out");
}

#[tokio::test]
async fn a_long_response_of_a_webhook_waits_for_a_turn_and_counts_as_memory() {
    let backend = testing::Server::start(|_, review| {
        let padding = " ".repeat(if review["request"]["name"] == "long" { 300_000 } else { 0 });
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "padding": padding,
            "response": {"uid": review["request"]["uid"], "allowed": true}})
    })
    .await;
    let server = Server::start().await;
    server.hooks("validating", &[hook(&backend, "any", "configmaps")]).await;
    let registry = server.handlers.registry();
    // Keeps the turn until it is polled again.
    let mut turn = Box::pin(tokio::task::unconstrained(registry.wait_for_turn(&server.user)));
    assert!(futures::poll!(&mut turn).is_pending());
    server.post(MAPS, &map("short")).await.expect(201);

    let long = map("long");
    let mut create = Box::pin(server.post(MAPS, &long));
    while registry.memory().reserve("other", 128 << 20).is_ok() {
        assert!(futures::poll!(&mut create).is_pending(), "the response was decoded without a turn");
        tokio::task::yield_now().await;
    }
    drop(turn);
    create.await.expect(201);
}
