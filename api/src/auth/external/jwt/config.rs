//! Reads and validates an item of `jwt` in an AuthenticationConfiguration.

use super::keys::Keys;
use super::{Expression, Issuer, Mapping};
use crate::outbound::ca_bundle_error;
use api_machinery::cel::{self, Type};
use api_machinery::names::is_dns1123_subdomain;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;
use std::collections::HashSet;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Config {
    pub issuer: Source,
    claim_validation_rules: Vec<Rule>,
    claim_mappings: Mappings,
    user_validation_rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Source {
    pub url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mappings {
    username: Attribute,
    groups: Attribute,
    uid: Attribute,
    extra: Vec<Extra>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Attribute {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Extra {
    key: String,
    value_expression: String,
}

impl Issuer {
    pub(crate) fn new(config: Config) -> Result<Self, String> {
        config.validate()?;
        let Config { issuer, claim_validation_rules, claim_mappings: mappings, user_validation_rules } = config;
        let discovery = issuer
            .discovery_url
            .unwrap_or_else(|| format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/')));
        let (computed, fixed): (Vec<_>, Vec<_>) =
            claim_validation_rules.into_iter().partition(|rule| rule.claim.is_empty());
        let rules = |rules: Vec<Rule>, compile: fn(&str) -> Result<Expression, String>| {
            rules
                .into_iter()
                .map(|rule| Ok((compile(&rule.expression)?.into_condition()?, rule.message)))
                .collect::<Result<Vec<_>, String>>()
        };
        let extra = mappings
            .extra
            .into_iter()
            .map(|extra| Ok((extra.key, Mapping::Expression(of_claims(&extra.value_expression)?))));
        Ok(Self {
            keys: Keys::new(issuer.url, discovery, &issuer.certificate_authority).into(),
            audiences: issuer.audiences,
            required: fixed.into_iter().map(|rule| (rule.claim, rule.required_value)).collect(),
            claim_rules: rules(computed, of_claims)?,
            user_rules: rules(user_validation_rules, of_user)?,
            username: mappings.username.mapping()?,
            groups: mappings.groups.mapping()?,
            uid: mappings.uid.mapping()?,
            extra: extra.collect::<Result<_, String>>()?,
        })
    }
}

impl Config {
    fn validate(&self) -> Result<(), &'static str> {
        let Self {
            issuer,
            claim_validation_rules: rules,
            claim_mappings: Mappings { username, groups, extra, .. },
            ..
        } = self;
        let is_url = |url: &String| url.starts_with("https://") && !url.contains(['?', '#', '@']);
        let mut expressions = rules
            .iter()
            .map(|rule| &rule.expression)
            .chain(extra.iter().map(|one| &one.value_expression))
            .chain([&username.expression]);
        let uses_email =
            username.expression.split(|one: char| !one.is_alphanumeric() && one != '_').any(|word| word == "email");
        let extra_keys: HashSet<&String> = extra.iter().map(|one| &one.key).collect();
        let checks = [
            (
                issuer.discovery_url.iter().chain([&issuer.url]).all(is_url),
                "URLs must be https, without user, query or fragment",
            ),
            (
                ca_bundle_error(&json!({"caBundle": STANDARD.encode(&issuer.certificate_authority)})).is_none(),
                "certificateAuthority must contain certificates in PEM",
            ),
            (!issuer.audiences.is_empty() && !issuer.audiences.contains(&String::new()), "audiences must not be empty"),
            (
                matches!((&*issuer.audience_match_policy, issuer.audiences.len()), ("MatchAny", _) | ("", 1)),
                "audienceMatchPolicy must be MatchAny",
            ),
            (!username.claim.is_empty() || !username.expression.is_empty(), "username needs a claim or an expression"),
            (
                [username, groups].iter().all(|one| one.claim.is_empty() == one.prefix.is_none()),
                "username and groups need a prefix, which can be empty, exactly if they have a claim",
            ),
            (
                rules.iter().all(|rule| rule.claim.is_empty() != rule.expression.is_empty()),
                "a rule needs either a claim or an expression",
            ),
            (
                rules.iter().all(|rule| rule.expression.is_empty() || rule.required_value.is_empty()),
                "a rule with an expression cannot have a requiredValue",
            ),
            (
                extra.iter().all(|one| is_extra_key(&one.key)),
                "an extra key must be DOMAIN/PATH in lower case, outside of k8s.io and kubernetes.io",
            ),
            (extra_keys.len() == extra.len(), "extra keys must be unique"),
            (
                !uses_email || expressions.any(|source| cel::mentions(source, "email_verified")),
                "an expression must check claims.email_verified if the username uses claims.email",
            ),
        ];
        checks.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, error)| Err(error))
    }
}

impl Attribute {
    fn mapping(self) -> Result<Mapping, String> {
        match (&*self.claim, &*self.expression) {
            ("", "") => Ok(Mapping::None),
            ("", source) => of_claims(source).map(Mapping::Expression),
            (_, "") => Ok(Mapping::Claim { name: self.claim, prefix: self.prefix.unwrap_or_default() }),
            _ => Err("claim and expression cannot both be set".to_owned()),
        }
    }
}

/// The domains of Kubernetes are reserved, because authorization trusts their keys.
fn is_extra_key(key: &str) -> bool {
    let Some((domain, path)) = key.split_once('/') else { return false };
    let is_reserved = [".k8s.io", ".kubernetes.io"].iter().any(|reserved| format!(".{domain}").ends_with(reserved));
    !is_reserved && is_dns1123_subdomain(domain).is_empty() && !path.is_empty() && path == path.to_lowercase()
}

fn of_claims(source: &str) -> Result<Expression, String> {
    Expression::new(source, "claims", Type::map(Type::String, Type::Dyn))
}

fn of_user(source: &str) -> Result<Expression, String> {
    let texts = || Type::list(Type::String);
    let extra = Type::map(Type::String, texts());
    let fields = [("username", Type::String), ("uid", Type::String), ("groups", texts()), ("extra", extra)];
    Expression::new(source, "user", Type::object(&fields))
}
