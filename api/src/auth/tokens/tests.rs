use super::*;
use crate::auth::keys::KeyError;
use std::collections::BTreeMap;

/// Objects in memory: the uid by kind and name.
#[derive(Debug, Default)]
struct World(Mutex<BTreeMap<String, String>>);

impl World {
    fn set(&self, key: &str, uid: Option<&str>) {
        match uid {
            Some(uid) => self.0.lock().insert(key.to_owned(), uid.to_owned()),
            None => self.0.lock().remove(key),
        };
    }
}

#[async_trait]
impl Objects for World {
    async fn presence(&self, what: Bound, namespace: &str, name: &str, uid: &str) -> Result<Presence, String> {
        let objects = self.0.lock();
        let key = format!("{what:?} {namespace}/{name}");
        if objects.get(&key).is_none_or(|own| own != uid) {
            return Ok(Presence::Missing);
        }
        let deleted = objects.get(&format!("deletion of {key}"));
        Ok(deleted.map_or(Presence::Present, |at| Presence::Deleted { at_seconds: at.parse().expect("a number") }))
    }

    async fn token_in(&self, namespace: &str, secret: &str) -> Result<Option<SecretToken>, String> {
        Ok(self.0.lock().get(&format!("token {namespace}/{secret}")).cloned().map(SecretToken::Active))
    }

    async fn lists_secret(&self, namespace: &str, account: &str, uid: &str, _: &str) -> Result<Option<bool>, String> {
        Ok((self.presence(Bound::ServiceAccount, namespace, account, uid).await? == Presence::Present).then_some(false))
    }

    async fn bootstrap_secret(&self, name: &str) -> Result<Option<Value>, String> {
        Ok(self.0.lock().get(&format!("bootstrap {name}")).map(|text| serde_json::from_str(text).expect("JSON")))
    }

    async fn token_used(&self, namespace: &str, secret: &str, today: Date) -> Result<(), String> {
        self.set(&format!("used {namespace}/{secret}"), Some(&today.to_string()));
        Ok(())
    }
}

fn key() -> SigningKey {
    SigningKey::from_pem(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key").serialize_pem().as_bytes(),
    )
    .expect("P-256")
}

fn tokens(world: &Arc<World>) -> Tokens {
    world.set("ServiceAccount a/bot", Some("1"));
    world.set("Pod a/p", Some("2"));
    Tokens::new("https://kubernetes.default.svc".to_owned(), Vec::new(), key(), world.clone() as Arc<dyn Objects>)
}

impl Tokens {
    fn issue(&self, bound: Kubernetes, audiences: Vec<String>, now: u64, seconds: u64) -> Result<String, KeyError> {
        self.key.sign(&self.claims(bound, audiences, now, seconds))
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
}

fn bound(pod: Option<&str>) -> Kubernetes {
    Kubernetes {
        namespace: "a".to_owned(),
        pod: pod.map(|uid| Ref { name: "p".to_owned(), uid: uid.to_owned() }),
        serviceaccount: Ref { name: "bot".to_owned(), uid: "1".to_owned() },
        ..Kubernetes::default()
    }
}

// proves: SE-03
#[tokio::test]
async fn a_token_is_valid_while_its_service_account_and_the_pod_it_is_bound_to_exist() {
    let world = Arc::new(World::default());
    let tokens = tokens(&world);
    let token = tokens.issue(bound(Some("2")), Vec::new(), now(), 3600).expect("signs");
    let user = tokens.verify(&token, &[]).await.expect("valid").user;
    assert_eq!(user.name, "system:serviceaccount:a:bot");
    assert_eq!(user.groups, ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]);
    assert_eq!((user.extra[POD_NAME][0].as_str(), user.extra[POD_UID][0].as_str()), ("p", "2"));
    world.set("Pod a/p", Some("3"));
    assert_eq!(tokens.verify(&token, &[]).await.err(), Some(TokenError::Invalidated), "another pod of that name");
    world.set("Pod a/p", Some("2"));
    assert!(tokens.verify(&token, &[]).await.is_ok());
    world.set("ServiceAccount a/bot", None);
    assert_eq!(tokens.verify(&token, &[]).await.err(), Some(TokenError::Invalidated), "no account");
}

// proves: SE-03
#[tokio::test]
async fn a_token_is_rejected_a_minute_after_the_deletion_of_an_object_it_is_bound_to() {
    let world = Arc::new(World::default());
    let tokens = tokens(&world);
    let token = tokens.issue(bound(Some("2")), Vec::new(), now(), 3600).expect("signs");
    for key in ["Pod a/p", "ServiceAccount a/bot"] {
        let key = format!("deletion of {key}");
        for (age_seconds, is_valid) in [(-30, true), (30, true), (90, false)] {
            world.set(&key, Some(&(now() as i64 - age_seconds).to_string()));
            assert_eq!(tokens.verify(&token, &[]).await.is_ok(), is_valid, "{key}, {age_seconds} s ago");
        }
        world.set(&key, None);
    }
}

// proves: SE-03
#[tokio::test]
async fn a_token_is_valid_only_for_its_audience_and_until_it_expires() {
    let world = Arc::new(World::default());
    let tokens = tokens(&world);
    let vault = vec!["vault".to_owned()];
    let token = tokens.issue(bound(None), vault.clone(), now(), 600).expect("signs");
    assert!(matches!(tokens.verify(&token, &[]).await, Err(TokenError::Audience { .. })));
    assert_eq!(tokens.verify(&token, &vault).await.expect("for the vault").audiences, vault);
    let old = tokens.issue(bound(None), Vec::new(), now() - 7200, 3600).expect("signs");
    assert!(matches!(tokens.verify(&old, &[]).await, Err(TokenError::Invalid(_))));
    let early = tokens.issue(bound(None), Vec::new(), now() + 7200, 3600).expect("signs");
    assert!(matches!(tokens.verify(&early, &[]).await, Err(TokenError::Invalid(_))));
}

// proves: SE-03
#[tokio::test]
async fn forged_tokens_are_rejected() {
    let world = Arc::new(World::default());
    let (ours, theirs) = (tokens(&world), tokens(&world));
    let forged = theirs.issue(bound(None), Vec::new(), now(), 600).expect("signs");
    assert!(matches!(ours.verify(&forged, &[]).await, Err(TokenError::Invalid(_))));
    let token = ours.issue(bound(None), Vec::new(), now(), 600).expect("signs");
    let (head, rest) = token.split_once('.').expect("three parts");
    let none = "eyJhbGciOiJub25lIn0";
    for bad in [format!("{none}.{rest}"), format!("{head}.{rest}x"), "abc".to_owned(), String::new()] {
        assert!(ours.verify(&bad, &[]).await.is_err(), "{bad}");
    }
    assert_eq!(ours.verify("abc", &[]).await.err(), Some(TokenError::Foreign));
}

#[tokio::test]
async fn a_token_from_a_secret_is_valid_while_the_secret_contains_it() {
    let world = Arc::new(World::default());
    let tokens = tokens(&world);
    let claims = serde_json::json!({
        "iss": "kubernetes/serviceaccount",
        "sub": "system:serviceaccount:a:bot",
        "kubernetes.io/serviceaccount/namespace": "a",
        "kubernetes.io/serviceaccount/secret.name": "bot-token",
        "kubernetes.io/serviceaccount/service-account.name": "bot",
        "kubernetes.io/serviceaccount/service-account.uid": "1",
    });
    let token = tokens.key().sign(&claims).expect("signs");
    assert_eq!(tokens.verify(&token, &[]).await.err(), Some(TokenError::Invalidated), "no secret contains it");
    world.set("token a/bot-token", Some(&token));
    let user = tokens.verify(&token, &[]).await.expect("valid").user;
    assert_eq!(user.name, "system:serviceaccount:a:bot");
    assert_eq!(user.groups, ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]);
    let used = world.0.lock().remove("used a/bot-token").map(|day| day.parse::<Date>());
    assert!(matches!(used, Some(Ok(_))), "{used:?}");
    assert!(matches!(tokens.verify(&token, &["vault".to_owned()]).await, Err(TokenError::Audience { .. })));
    world.set("token a/bot-token", Some("another"));
    assert!(matches!(tokens.verify(&token, &[]).await, Err(TokenError::Invalid(_))));
    world.set("token a/bot-token", Some(&token));
    world.set("ServiceAccount a/bot", Some("2"));
    assert_eq!(tokens.verify(&token, &[]).await.err(), Some(TokenError::Invalidated), "another account of that name");
    world.set("ServiceAccount a/bot", Some("1"));
    world.set("deletion of ServiceAccount a/bot", Some(&now().to_string()));
    assert_eq!(tokens.verify(&token, &[]).await.err(), Some(TokenError::Invalidated), "the account is being deleted");
    let forged = key().sign(&claims).expect("signs");
    assert!(matches!(tokens.verify(&forged, &[]).await, Err(TokenError::Invalid(_))));
    assert_eq!(world.0.lock().get("used a/bot-token"), None, "a rejected token was not used");
}

#[tokio::test]
async fn tokens_with_many_audiences_are_valid_but_not_cached() {
    let tokens = tokens(&Arc::default());
    for (count, cached) in [(2000, 0), (2, 1)] {
        let token = tokens.issue(bound(Some("2")), vec!["a".to_owned(); count], now(), 3600).expect("signs");
        assert_eq!(tokens.verify(&token, &["b".to_owned(), "a".to_owned()]).await.expect("valid").audiences, ["a"]);
        assert_eq!(tokens.remembered.lock().len(), cached);
    }
}

/// Takes minutes if each audience is compared with all others.
#[test]
fn long_lists_of_audiences_are_compared_in_linear_time() {
    let numbers = |first: u32| (first..first + 100_000).map(|number| number.to_string()).collect::<Vec<_>>();
    assert_eq!(common_audiences(&numbers(0), &numbers(99_999)), ["99999"]);
}

#[tokio::test]
async fn an_expired_token_gets_the_message_of_kube_apiserver() {
    let tokens = tokens(&Arc::new(World::default()));
    let old = tokens.issue(bound(None), Vec::new(), now() - 7200, 3600).expect("signs");
    let error = tokens.verify(&old, &[]).await.expect_err("it has expired");
    assert_eq!(error.to_string(), "service account token has expired");
}
