//! Authentication by a webhook.

use super::*;

fn reviewed_by(server: &Server) -> Arc<Tokens> {
    let folder = TempDir::new().unwrap();
    load(Settings { token_webhook: kubeconfig(&folder, server, "/"), ..Settings::default() }).unwrap().tokens
}

// proves: SE-07
#[tokio::test]
async fn a_webhook_reviews_each_unknown_token_once() {
    let server = Server::start(|_, review| {
        let token = &review["spec"]["token"];
        json!({"status": {"authenticated": token != "bad", "user": {"username": "jane", "groups": ["dev"]},
            "audiences": (token == "vault").then_some(["vault"])}})
    })
    .await;
    let tokens = reviewed_by(&server);
    for _ in 0..2 {
        assert_eq!(*tokens.verify("good", &[]).await.unwrap().user, UserInfo::new("jane", ["dev"]));
        assert!(tokens.verify("bad", &[]).await.is_err() && tokens.verify("vault", &[]).await.is_err());
    }
    assert_eq!(server.take().len(), 3);
}

/// A token webhook that accepts all tokens, after it has sent `failure` once.
async fn token_webhook(failure: Option<&str>) -> (Server, Arc<Tokens>) {
    let failure = Mutex::new(failure.map(Value::from));
    let accepted = json!({"status": {"authenticated": true, "user": {"username": "jane"}}});
    let server = Server::start(move |_, _| failure.lock().take().unwrap_or_else(|| accepted.clone())).await;
    let tokens = reviewed_by(&server);
    (server, tokens)
}

#[tokio::test]
async fn one_failed_call_of_the_token_webhook_does_not_reject_a_token() {
    let (_server, tokens) = token_webhook(Some("unready")).await;
    assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
}

#[tokio::test]
async fn requests_that_have_waited_for_the_token_webhook_use_the_result_of_earlier_ones() {
    let (server, tokens) = token_webhook(None).await;
    futures::future::try_join_all((0..300).map(|_| tokens.verify("token", &[]))).await.unwrap();
    assert!(server.take().len() <= crate::outbound::CALLS_MAX);
}

#[tokio::test]
async fn a_token_is_reviewed_again_after_the_webhook_has_reported_an_error() {
    let status = Arc::new(Mutex::new(json!({"error": "the directory is overloaded"})));
    let served = Arc::clone(&status);
    let server = Server::start(move |_, _| json!({"status": *served.lock()})).await;
    let tokens = reviewed_by(&server);
    let error = tokens.verify("token", &[]).await.unwrap_err().to_string();
    *status.lock() = json!({"authenticated": true, "user": {"username": "jane"}});
    assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
    assert!(error.contains("the directory is overloaded"), "{error}");
}

#[tokio::test]
async fn a_reviewed_user_may_have_nulls_but_no_wrong_types() {
    let server = Server::start(|_, review| {
        let uid = (review["spec"]["token"] == "number").then_some(1);
        json!({"status": {"authenticated": true, "user": {"username": "jane", "uid": uid, "extra": {"roles": null}}}})
    })
    .await;
    let tokens = reviewed_by(&server);
    assert!(tokens.verify("null", &[]).await.unwrap().user.extra["roles"].is_empty());
    let error = tokens.verify("number", &[]).await.unwrap_err().to_string();
    assert!(error.contains("failed to decode the user"), "{error}");
}

#[tokio::test]
async fn the_token_of_a_user_with_many_groups_is_reviewed_once() {
    let server = Server::start(|_, _| {
        let groups: Vec<String> = (0..1_000).map(|number| format!("CN={number},OU=Groups,DC=example,DC=com")).collect();
        json!({"status": {"authenticated": true, "user": {"username": "jane", "groups": groups}}})
    })
    .await;
    let tokens = reviewed_by(&server);
    for _ in 0..2 {
        assert_eq!(tokens.verify("token", &[]).await.unwrap().user.name, "jane");
    }
    assert_eq!(server.take().len(), 1);
}

// proves: SE-07
#[tokio::test]
async fn guessed_tokens_do_not_keep_a_valid_one_from_the_webhook() {
    let server = Server::start(|_, review| {
        json!({"status": {"authenticated": review["spec"]["token"] == "good", "user": {"username": "jane"}}})
    })
    .await;
    let tokens = reviewed_by(&server);
    let sent: Vec<String> = (0..300).map(|number| format!("guess{number}")).chain(["good".to_owned()]).collect();
    let mut outcomes = futures::future::join_all(sent.iter().map(|token| tokens.verify(token, &[]))).await;
    assert_eq!(outcomes.pop().unwrap().unwrap().user.name, "jane");
}

#[tokio::test]
async fn guessed_tokens_do_not_delay_those_from_other_networks() {
    let server = Server::start(|_, review| match review["spec"]["token"].as_str().unwrap() {
        "good" => json!({"status": {"authenticated": true, "user": {"username": "jane"}}}),
        _ => json!("hang"),
    })
    .await;
    let tokens = reviewed_by(&server);
    let verify = |address: String, token| {
        Box::pin(tokio::task::unconstrained(tokens.verify_from(Some(address.parse().unwrap()), token, &[])))
    };
    let mut flood: Vec<_> = (0..300).map(|number| verify(format!("2001:db8::{number}"), "guess")).collect();
    for call in &mut flood {
        assert!(futures::poll!(call).is_pending());
    }
    tokio::select! {
        biased;
        _ = futures::future::join_all(flood) => panic!("the valid token has waited for the guessed ones"),
        valid = verify("2001:db8:1::1".to_owned(), "good") => assert_eq!(valid.unwrap().user.name, "jane"),
    }
}

#[tokio::test]
async fn an_identity_provider_cannot_put_a_user_into_the_group_of_machines() {
    let server = Server::start(|_, _| {
        json!({"status": {"authenticated": true, "user": {"username": "jane", "groups": ["raftsman:machines", "dev"]}}})
    })
    .await;
    let tokens = reviewed_by(&server);
    // The second result is cached.
    for _ in 0..2 {
        assert_eq!(*tokens.verify("good", &[]).await.unwrap().user, UserInfo::new("jane", ["dev"]));
    }
}

#[tokio::test]
async fn tokens_that_wait_for_a_retry_do_not_keep_a_valid_one_from_the_webhook() {
    let server = Server::start(|_, review| match review["spec"]["token"] == "good" {
        true => json!({"status": {"authenticated": true, "user": {"username": "jane"}}}),
        false => json!("unready"),
    })
    .await;
    let tokens = reviewed_by(&server);
    let verify = |token| Box::pin(tokio::task::unconstrained(tokens.verify(token, &[])));
    let all = std::iter::repeat_n("bad", crate::outbound::CALLS_MAX).chain(["good"]).map(verify);
    let (first, ..) = futures::future::select_all(all).await;
    assert!(first.is_ok());
}
