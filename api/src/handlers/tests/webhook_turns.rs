//! The queue of an admission webhook whose concurrent calls are all in use.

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
