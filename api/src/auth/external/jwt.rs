//! Verifies the JSON Web Tokens of one issuer, and maps their claims to a user.

mod config;
mod keys;

use super::Expression;
use crate::auth::UserInfo;
use api_machinery::cel::Val;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) use config::Config;
pub(super) use keys::Keys;

/// A token is accepted this long before its `nbf`, because clocks differ.
const LEEWAY_SECONDS: f64 = 60.0;

/// A token that has not been verified. Its claims stay encoded, because decoded ones can need a hundred times their length.
pub(super) struct Token<'t> {
    header: Header,
    origin: Origin,
    claims: &'t str,
    signed: &'t str,
    signature: &'t str,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Origin {
    iss: String,
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

impl<'t> Token<'t> {
    pub(super) fn parse(token: &'t str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self { header: decode(header)?, origin: decode(claims)?, claims, signed, signature })
    }

    pub(super) fn issuer(&self) -> &str {
        &self.origin.iss
    }
}

#[derive(Debug)]
pub(super) struct Issuer {
    pub keys: Arc<Keys>,
    audiences: Vec<String>,
    /// Claims with the values that they must have.
    required: Vec<(String, String)>,
    /// Expressions with the messages for their failure.
    claim_rules: Vec<(Expression, String)>,
    user_rules: Vec<(Expression, String)>,
    username: Mapping,
    groups: Mapping,
    uid: Mapping,
    extra: Vec<(String, Mapping)>,
}

/// The source of an attribute of the user.
#[derive(Debug)]
enum Mapping {
    None,
    Claim { name: String, prefix: String },
    Expression(Expression),
}

impl Issuer {
    pub(super) async fn verify(&self, token: &Token<'_>) -> Result<UserInfo, String> {
        self.keys.verify(token).await?;
        let claims: Value = decode(token.claims).ok_or("oidc: malformed claims")?;
        self.check_claims(&claims, jiff::Timestamp::now().as_second() as f64)?;
        self.user(&claims)
    }

    fn check_claims(&self, claims: &Value, now_seconds: f64) -> Result<(), String> {
        let is_by_email = matches!(&self.username, Mapping::Claim { name, .. } if name == "email");
        let checks = [
            (claims["exp"].as_f64().is_some_and(|end| now_seconds < end), "token is expired"),
            (
                claims
                    .get("nbf")
                    .is_none_or(|start| start.as_f64().is_some_and(|start| start <= now_seconds + LEEWAY_SECONDS)),
                "token is not valid yet",
            ),
            (texts(&claims["aud"])?.iter().any(|one| self.audiences.contains(one)), "token is for another audience"),
            (!is_by_email || claims.get("email_verified").is_none_or(|flag| *flag == true), "email not verified"),
            (self.required.iter().all(|(name, value)| claims[name] == *value), "required claim does not match"),
            // Without its groups, the user would skip the rules and webhooks that deny one of them.
            (!self.groups.is_distributed(claims), "distributed claims are not supported for groups"),
        ];
        match checks.iter().find(|(holds, _)| !holds) {
            Some((_, error)) => Err(format!("oidc: {error}")),
            None => check_rules(&self.claim_rules, claims),
        }
    }

    fn user(&self, claims: &Value) -> Result<UserInfo, String> {
        let (name, prefix) = self.username.one(claims)?;
        if name.is_empty() {
            return Err("oidc: the username must be a string that is not empty".to_owned());
        }
        let mut user =
            UserInfo { name: format!("{prefix}{name}"), groups: self.groups.all(claims)?, ..UserInfo::default() };
        if !matches!(self.uid, Mapping::None) {
            user.uid = self.uid.one(claims)?.0;
        }
        for (key, mapping) in &self.extra {
            user.extra.insert(key.clone(), mapping.all(claims)?);
        }
        user.extra.retain(|_, values| !values.is_empty());
        if let Some(id) = claims["jti"].as_str() {
            user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![format!("JTI={id}")]);
        }
        let UserInfo { name, uid, groups, extra, .. } = user;
        check_rules(&self.user_rules, &json!({"username": name, "uid": uid, "groups": groups, "extra": extra}))?;
        Ok(UserInfo { uid, extra, ..UserInfo::new(name, groups) })
    }
}

impl Mapping {
    /// True if the token only refers to the claim (OpenID Connect Core 1.0, section 5.6.2).
    fn is_distributed(&self, claims: &Value) -> bool {
        let Self::Claim { name, .. } = self else { return false };
        claims.get(name).is_none() && claims["_claim_names"].get(name).is_some()
    }

    /// The value and its prefix.
    fn read(&self, claims: &Value) -> Result<(Value, &str), String> {
        match self {
            Self::None => Ok((Value::Null, "")),
            Self::Claim { name, prefix } => Ok((claims[name].clone(), prefix)),
            Self::Expression(expression) => Ok((expression.eval(Val::escaped(claims))?, "")),
        }
    }

    /// As [`Self::read`], for a value that must be a string.
    fn one(&self, claims: &Value) -> Result<(String, &str), String> {
        match self.read(claims)? {
            (Value::String(text), prefix) => Ok((text, prefix)),
            _ => Err("oidc: username and uid must be strings".to_owned()),
        }
    }

    fn all(&self, claims: &Value) -> Result<Vec<String>, String> {
        let (value, prefix) = self.read(claims)?;
        Ok(texts(&value)?.iter().filter(|text| !text.is_empty()).map(|text| format!("{prefix}{text}")).collect())
    }
}

fn check_rules(rules: &[(Expression, String)], input: &Value) -> Result<(), String> {
    for (rule, message) in rules {
        if !rule.holds(Val::escaped(input))? {
            return Err(format!("oidc: validation expression failed: {message}"));
        }
    }
    Ok(())
}

/// Reads null, a string, or a list of strings.
pub(super) fn texts(value: &Value) -> Result<Vec<String>, String> {
    let items = match value {
        Value::Null => &[][..],
        Value::Array(items) => items,
        one => std::slice::from_ref(one),
    };
    let texts: Option<_> = items.iter().map(|item| item.as_str().map(str::to_owned)).collect();
    texts.ok_or_else(|| "expected a string or a list of strings".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_with_distributed_groups_is_rejected() {
        let config = json!({"issuer": {"url": "https://a", "audiences": ["cluster"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "groups": {"claim": "teams", "prefix": ""}},
            "userValidationRules": [{"expression": "!('suspended' in user.groups)"}]});
        let issuer = Issuer::new(serde_json::from_value(config).unwrap()).unwrap();
        for (distributed, included, is_valid) in
            [("other", "more", true), ("teams", "teams", true), ("teams", "more", false)]
        {
            let claims = json!({"aud": "cluster", "exp": 1, "sub": "jane", included: ["dev"],
                "_claim_names": {distributed: "source"}, "_claim_sources": {"source": {"endpoint": "https://a/b"}}});
            let user = issuer.check_claims(&claims, 0.0).and_then(|()| issuer.user(&claims));
            assert_eq!(user.is_ok(), is_valid, "{claims}");
        }
    }

    #[test]
    fn the_uid_may_be_empty_but_not_the_name() {
        let config = json!({"issuer": {"url": "https://a", "audiences": ["cluster"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": "a:"}, "uid": {"expression": "claims.?oid.orValue('')"}}});
        let issuer = Issuer::new(serde_json::from_value(config).unwrap()).unwrap();
        assert_eq!(issuer.user(&json!({"sub": "jane"})).map(|user| user.uid), Ok(String::new()));
        assert!(issuer.user(&json!({"sub": ""})).is_err());
        assert!(issuer.user(&json!({"sub": "jane", "oid": 1})).is_err());
    }

    #[test]
    fn rules_with_escaped_names_reject_a_token() {
        let plain = json!({"aud": "cluster", "exp": 1, "sub": "jane", "orgs": [{}]});
        let (of_claims, of_user) = ("claimValidationRules", "userValidationRules");
        let revoked = "!('JTI=1' in user.extra.?authentication__dot__kubernetes__dot__io__slash__credential__dash__id\
            .orValue([]))";
        for (rules, expression, claim, value) in [
            (of_claims, "!has(claims.is__dash__guest)", "is-guest", json!(true)),
            (of_claims, "!('is-guest' in claims)", "is-guest", json!(null)),
            (of_claims, "claims.?a__dot__io.?__namespace__.orValue('') != 'b'", "a.io", json!({"namespace": "b"})),
            (of_claims, "!has(claims.orgs[0].is__dash__locked)", "orgs", json!([{"is-locked": true}])),
            (of_user, revoked, "jti", json!("1")),
        ] {
            let mut config = json!({"issuer": {"url": "https://a", "audiences": ["cluster"]},
                "claimMappings": {"username": {"claim": "sub", "prefix": ""}}});
            config[rules] = json!([{"expression": expression, "message": "denied"}]);
            let issuer = Issuer::new(serde_json::from_value(config).unwrap()).unwrap();
            let error = |claims: &Value| issuer.check_claims(claims, 0.0).and_then(|()| issuer.user(claims)).err();
            assert_eq!(error(&plain), None, "{expression}");
            let mut claims = plain.clone();
            claims[claim] = value;
            assert_eq!(error(&claims).as_deref(), Some("oidc: validation expression failed: denied"), "{expression}");
        }
    }
}
