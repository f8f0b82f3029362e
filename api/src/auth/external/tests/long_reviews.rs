//! Long reviews must neither skip an authorization webhook nor take much memory.

use super::*;

#[tokio::test]
async fn failing_long_reviews_let_no_request_skip_the_webhook() {
    let fits = |review: &Value| review.to_string().len() < 9_000;
    let server =
        Server::start(move |_, review| if fits(review) { json!({"status": {"denied": true}}) } else { json!("hang") })
            .await;
    let webhook = &webhook_of(&server);
    let (user, name) = (UserInfo::new("jane", ["dev"]), "a".repeat(10_000));
    let long = Attributes::on_object(&user, "watch", "", "pods", &name);
    let ask = || Box::pin(tokio::task::unconstrained(webhook.authorize(&long)));
    // Enough to occupy all turns of the user for several timeouts.
    let mut flood: Vec<_> = (0..3 * crate::outbound::turns::USER_CALLS_MAX).map(|_| ask()).collect();
    for call in &mut flood {
        assert!(futures::poll!(call).is_pending());
    }
    let mut flood = futures::future::join_all(flood);
    tokio::select! {
        short = ask_for_watch(webhook, user.clone()) => assert_eq!(short.allows, Some(false)),
        _ = &mut flood => panic!("the short request has waited for the long ones"),
    }
    tokio::time::pause();
    assert_eq!(ask().await.allows, Some(false));
}

#[tokio::test]
async fn a_huge_access_review_is_denied_without_a_call() {
    let server = Server::start(|_, _| json!({"status": {"allowed": true}})).await;
    let (authorizer, user) = (Authorizer::default(), UserInfo::new("jane", ["dev"]));
    add_webhook(&authorizer, &server);
    let spec = json!({"resourceAttributes": {"verb": "get", "resource": "pods", "name": "\x01".repeat(300_000)}});
    let status = crate::auth::authz::review::access(&authorizer, &user, &user, &spec).await;
    assert!(server.take().is_empty());
    assert_eq!(status["denied"], true);
}
