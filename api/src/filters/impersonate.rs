//! Impersonation: replaces the user of a request with the one that its `Impersonate-*` headers name.
//!
//! The user needs the verb `impersonate` on every part of that identity: name, uid, each group and each extra value. This
//! holds for the group `system:masters` too. The headers are removed, so that no handler sees them.

mod constrained;

use crate::auth::UserInfo;
use crate::auth::authz::{Attributes, Authorizer};
use crate::auth::user::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED};
use crate::filters::request_info::RequestInfo;
use crate::http::query;
use ::http::header::{HeaderMap, HeaderName, HeaderValue};
use api_machinery::gotext::quote;
use api_machinery::names::{is_dns1123_label, is_dns1123_subdomain};
use api_machinery::status::Status;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::Arc;

const USER: HeaderName = HeaderName::from_static("impersonate-user");
const GROUP: HeaderName = HeaderName::from_static("impersonate-group");
const UID: HeaderName = HeaderName::from_static("impersonate-uid");
/// Prefix of the headers with extra attributes.
const EXTRA: &str = "impersonate-extra-";
/// Impersonation headers of one request. Each costs an authorization decision, so more get 400.
/// A user of Active Directory can have about 1,000 groups.
const PARTS_MAX: usize = 1_100;
/// The error about a missing name does not quote longer headers. With HPACK, a request of 50 bytes could cause 500 KB of escapes.
const QUOTED_BYTES_MAX: usize = 2 * 1024;
/// API group of the virtual resources `uids` and `userextras`, which only impersonation rules name.
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Returns the impersonated user, or `user` if the request has no impersonation headers. If constrained impersonation has
/// allowed the request, also returns its mode.
///
/// # Errors
/// 403 with kube-apiserver's message for the first part that `user` may not impersonate; 400 if the headers name no user.
pub async fn apply(
    authorizer: &Authorizer,
    user: Arc<UserInfo>,
    info: &RequestInfo,
    headers: &mut HeaderMap,
) -> Result<(Arc<UserInfo>, Option<&'static str>), Status> {
    if !is_requested(headers) {
        return Ok((user, None));
    }
    let mut wanted = Identity::take(headers)?;
    if wanted.name.is_empty() {
        return Ok((user, None));
    }
    // Clients without credentials take no capacity, so they must not cause calls of an authorization webhook.
    if user.name == ANONYMOUS {
        let denied = Attributes::on_object(&user, "impersonate", "", "users", &wanted.name);
        return Err(Status::not_authorized(&denied.for_status(), ""));
    }
    // kube-apiserver tries the constrained modes first. The order matters only for a node, to which they add `system:nodes`.
    // For other users they come last, because they would cost a call of an authorization webhook for each new target.
    let is_node = wanted.node().is_some();
    if is_node && let Some(mode) = wanted.granting_mode(authorizer, &user, info).boxed().await {
        return Ok((Arc::new(wanted.user()), Some(mode)));
    }
    let unconstrained = wanted.check(authorizer, &user, "impersonate", "").boxed().await;
    let mode = match unconstrained {
        Ok(()) => None,
        Err(status) if is_node => return Err(status),
        Err(status) => Some(wanted.granting_mode(authorizer, &user, info).boxed().await.ok_or(status)?),
    };
    Ok((Arc::new(wanted.user()), mode))
}

/// True if a request has impersonation headers.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with("impersonate-"))
}

/// The identity that the headers ask for.
#[derive(Debug, Default)]
struct Identity {
    name: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Identity {
    /// Reads the headers and removes them.
    fn take(headers: &mut HeaderMap) -> Result<Self, Status> {
        let text = |value: &HeaderValue| {
            let text = std::str::from_utf8(value.as_bytes()).map(str::to_owned);
            text.map_err(|_| Status::bad_request("impersonation headers must be text"))
        };
        // If a header for a single value is repeated, the first one counts.
        let first = |name| headers.get(name).map(text).transpose().map(Option::unwrap_or_default);
        let mut wanted = Self { name: first(USER)?, uid: first(UID)?, ..Self::default() };
        let (mut parts, mut bytes) = (0, 0);
        for (name, value) in &*headers {
            let name = name.as_str();
            if !name.starts_with("impersonate-") {
                continue;
            }
            let text = text(value)?;
            parts += 1;
            bytes += name.len() + value.len();
            if name == GROUP.as_str() {
                wanted.groups.push(text);
            } else if let Some(key) = name.strip_prefix(EXTRA) {
                let key = query::unescape(key, b'+').unwrap_or(key.into());
                wanted.extra.entry(key.into_owned()).or_default().push(text);
            }
        }
        let names: Vec<HeaderName> =
            headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
        for name in names {
            headers.remove(name);
        }
        if parts > PARTS_MAX {
            return Err(Status::bad_request("too many impersonation headers"));
        }
        let has_other_parts = !wanted.uid.is_empty() || !wanted.groups.is_empty() || !wanted.extra.is_empty();
        if wanted.name.is_empty() && has_other_parts {
            if bytes > QUOTED_BYTES_MAX {
                return Err(Status::bad_request("requested an identity without impersonating a user name"));
            }
            return Err(Status::bad_request(wanted.missing_name()));
        }
        Ok(wanted)
    }

    /// kube-apiserver's message for an identity without a name. It prints the identity like Go's `%#v`.
    fn missing_name(&self) -> String {
        let list = |values: &[String]| match values {
            [] => "[]string(nil)".to_owned(),
            values => {
                let quoted: Vec<String> = values.iter().map(|value| quote(value)).collect();
                format!("[]string{{{}}}", quoted.join(", "))
            }
        };
        let extra = match self.extra.is_empty() {
            true => "map[string][]string(nil)".to_owned(),
            false => {
                let pairs: Vec<String> =
                    self.extra.iter().map(|(key, values)| format!("{}:{}", quote(key), list(values))).collect();
                format!("map[string][]string{{{}}}", pairs.join(", "))
            }
        };
        format!(
            "requested &user.DefaultInfo{{Name:\"\", UID:{}, Groups:{}, Extra:{extra}}} without impersonating a user \
             name",
            quote(&self.uid),
            list(&self.groups)
        )
    }

    /// The namespace and name, if this is a service account.
    fn account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        (is_dns1123_label(namespace).is_empty() && is_dns1123_subdomain(name).is_empty()).then_some((namespace, name))
    }

    /// Checks that the user has the verb on every part. Users, service accounts and groups are resources of `api_group`.
    async fn check(&self, authorizer: &Authorizer, user: &UserInfo, verb: &str, api_group: &str) -> Result<(), Status> {
        let on = |group, resource, name| on_part(user, verb, group, resource, name);
        let identity = match self.account() {
            Some((namespace, name)) => on(api_group, "serviceaccounts", name).in_namespace(namespace),
            None => on(api_group, "users", &self.name),
        };
        require(authorizer, identity).await?;
        if !self.uid.is_empty() {
            require(authorizer, on(AUTHENTICATION, "uids", &self.uid)).await?;
        }
        for group in &self.groups {
            require(authorizer, on(api_group, "groups", group)).await?;
        }
        for (key, values) in &self.extra {
            for value in values {
                require(authorizer, Attributes { subresource: key, ..on(AUTHENTICATION, "userextras", value) }).await?;
            }
        }
        Ok(())
    }

    /// The impersonated user, with the groups that kube-apiserver adds.
    fn user(self) -> UserInfo {
        let mut groups = self.groups.clone();
        if groups.is_empty()
            && let Some((namespace, _)) = self.account()
        {
            groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
        }
        let known = |groups: &[String], name: &str| groups.iter().any(|group| group == name);
        if self.name == ANONYMOUS {
            if !known(&groups, UNAUTHENTICATED) {
                groups.push(UNAUTHENTICATED.to_owned());
            }
        } else if !known(&groups, AUTHENTICATED) && !known(&groups, UNAUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        UserInfo { name: self.name, uid: self.uid, groups, extra: self.extra, is_impersonated: true }
    }
}

/// The attributes of a verb on one part of an identity.
fn on_part<'a>(user: &'a UserInfo, verb: &'a str, group: &'a str, resource: &'a str, name: &'a str) -> Attributes<'a> {
    Attributes { version: "v1", ..Attributes::on_object(user, verb, group, resource, name) }
}

/// Returns 403 unless the authorizer allows this part of an identity.
async fn require(authorizer: &Authorizer, part: Attributes<'_>) -> Result<(), Status> {
    let decision = authorizer.decide(&part).await;
    if decision.allowed { Ok(()) } else { Err(Status::not_authorized(&part.for_status(), &decision.reason)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authz::policy::Policy;
    use crate::auth::user::MASTERS;
    use ::http::HeaderValue;
    use serde_json::json;

    fn authorizer() -> Authorizer {
        let mut policy = Policy::default();
        let role = json!({"rules": [
            {"verbs": ["impersonate"], "apiGroups": [""], "resources": ["users"], "resourceNames": ["jane"]},
            {"verbs": ["impersonate"], "apiGroups": [""], "resources": ["groups"], "resourceNames": ["dev"]},
            {"verbs": ["impersonate"], "apiGroups": [""], "resources": ["serviceaccounts"]},
            {"verbs": ["impersonate"], "apiGroups": ["authentication.k8s.io"], "resources": ["userextras/scopes"]},
            {"verbs": ["impersonate:user-info", "impersonate:associated-node"], "apiGroups": ["*"], "resources": ["*"]},
            {"verbs": ["impersonate-on:user-info:list", "impersonate-on:associated-node:list"], "apiGroups": [""],
                "resources": ["pods"]},
        ]});
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": "i"}, "subjects": [{"kind": "Group", "name": "ops"}]});
        policy.set_role("", "i", serde_json::from_value(role).expect("a role"));
        policy.set_binding("", "i", serde_json::from_value(binding).expect("a binding"));
        Authorizer::new(policy)
    }

    fn impersonate(user: UserInfo, sent: &[(&'static str, &'static str)]) -> Result<Arc<UserInfo>, Status> {
        request("/api/v1/secrets", user, sent)
    }

    fn request(path: &str, user: UserInfo, sent: &[(&'static str, &'static str)]) -> Result<Arc<UserInfo>, Status> {
        let info = RequestInfo::new(&::http::Method::GET, &path.parse().unwrap()).unwrap();
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let outcome = apply(&authorizer(), Arc::new(user), &info, &mut headers).now_or_never().unwrap();
        assert!(headers.is_empty(), "the headers are removed");
        outcome.map(|(user, _)| user)
    }

    fn op() -> UserInfo {
        UserInfo::new("op", ["ops"])
    }

    // proves: SE-09
    #[test]
    fn a_user_with_the_verb_impersonate_gets_exactly_the_identity_of_the_other() {
        let jane = impersonate(op(), &[("impersonate-user", "jane"), ("impersonate-group", "dev")]).expect("granted");
        assert_eq!((jane.name.as_str(), jane.groups.join(" ")), ("jane", "dev system:authenticated".to_owned()));
        let bot = impersonate(op(), &[("impersonate-user", "system:serviceaccount:a:bot")]).expect("granted");
        assert_eq!(bot.groups, ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]);
        let extra =
            impersonate(op(), &[("impersonate-user", "jane"), ("impersonate-extra-scopes", "view")]).expect("granted");
        assert_eq!(extra.extra["scopes"], ["view"]);
        assert_eq!(impersonate(op(), &[]).expect("no headers").name, "op");
    }

    // proves: SE-09
    #[test]
    fn a_constrained_grant_holds_only_for_its_requests_and_identities() {
        let (pods, joe) = ("/api/v1/pods", ("impersonate-user", "joe"));
        assert_eq!(request(pods, op(), &[joe]).unwrap().name, "joe");
        assert!(request("/api/v1/secrets", op(), &[joe]).is_err());
        assert!(request(pods, op(), &[joe, ("impersonate-group", MASTERS)]).is_err());
        let mut agent = UserInfo::new("system:serviceaccount:a:agent", ["ops"]);
        agent.extra.insert(crate::auth::tokens::NODE_NAME.into(), vec!["n1".into()]);
        assert_eq!(
            request(pods, agent.clone(), &[("impersonate-user", "system:node:n1")]).unwrap().node_name(),
            Some("n1")
        );
        assert!(request(pods, agent, &[("impersonate-user", "system:node:n2")]).is_err());
    }

    #[test]
    fn a_constrained_grant_does_not_hold_for_machines() {
        for (group, is_granted) in [("dev", true), ("raftsman:machines", false)] {
            let sent = [("impersonate-user", "raftsman:machine:n1"), ("impersonate-group", group)];
            assert_eq!(request("/api/v1/pods", op(), &sent).is_ok(), is_granted, "{group}");
        }
    }

    #[test]
    fn a_name_that_no_service_account_can_have_is_that_of_a_user() {
        for name in ["system:serviceaccount:a:Bad Name", "system:serviceaccount:a.b:bot"] {
            let error = impersonate(op(), &[("impersonate-user", name)]).expect_err("granted for service accounts");
            assert!(error.message.starts_with("users "), "{}", error.message);
        }
    }

    #[test]
    fn an_identity_without_a_user_name_gets_400() {
        for (sent, want) in [
            (("impersonate-group", "dev"), r#"UID:"", Groups:[]string{"dev"}, Extra:map[string][]string(nil)"#),
            (("impersonate-uid", "u"), r#"UID:"u", Groups:[]string(nil), Extra:map[string][]string(nil)"#),
        ] {
            let status = impersonate(op(), &[sent]).expect_err(want);
            let message =
                format!(r#"requested &user.DefaultInfo{{Name:"", {want}}} without impersonating a user name"#);
            assert_eq!((status.code, status.message), (400, message));
        }
        assert_eq!(
            impersonate(op(), &[("impersonate-mood", "good")]).expect("an unknown header is ignored").name,
            "op"
        );
    }

    // proves: SE-09
    #[test]
    fn every_part_needs_its_own_grant() {
        for (sent, want) in [
            (
                &[("impersonate-user", "joe")][..],
                r#"users "joe" is forbidden: User "op" cannot impersonate resource "users" in API group "" at the cluster scope"#,
            ),
            (
                &[("impersonate-user", "jane"), ("impersonate-group", "system:masters")],
                r#"groups "system:masters" is forbidden: User "op" cannot impersonate resource "groups" in API group "" at the cluster scope"#,
            ),
            (
                &[("impersonate-user", "jane"), ("impersonate-uid", "1")],
                "uids.authentication.k8s.io \"1\" is forbidden: User \"op\" cannot impersonate resource \"uids\" in API \
                 group \"authentication.k8s.io\" at the cluster scope",
            ),
            (
                &[("impersonate-user", "jane"), ("impersonate-extra-secret", "x")],
                "userextras.authentication.k8s.io \"x\" is forbidden: User \"op\" cannot impersonate resource \
                 \"userextras/secret\" in API group \"authentication.k8s.io\" at the cluster scope",
            ),
        ] {
            let error = impersonate(op(), sent).expect_err("not granted");
            assert_eq!((error.http_code(), error.message.as_str()), (403, want));
        }
        assert!(impersonate(op(), &[("impersonate-group", "dev")]).is_err(), "a group without a user");
        let root = UserInfo::new("root", [MASTERS]);
        assert!(impersonate(root, &[("impersonate-user", "joe"), ("impersonate-group", MASTERS)]).is_ok());
    }

    #[test]
    fn a_name_that_no_node_can_have_is_that_of_a_user() {
        for name in ["system:node:", "system:node:Bad Name"] {
            let user = request("/api/v1/pods", op(), &[("impersonate-user", name)]).expect("granted for users");
            assert_eq!(user.groups, ["system:authenticated"]);
        }
    }

    #[test]
    fn a_constrained_grant_needs_extra_keys_with_a_domain_and_in_lower_case() {
        for (header, is_granted) in [
            ("impersonate-extra-example.com%2fa", true),
            ("impersonate-extra-%2fa", false),
            ("impersonate-extra-example.com%2f", false),
            ("impersonate-extra-no_domain%2fa", false),
            ("impersonate-extra-example.com%2fa%20b", false),
            ("impersonate-extra-example.com%2f%41", false),
        ] {
            let outcome = request("/api/v1/pods", op(), &[("impersonate-user", "joe"), (header, "x")]);
            assert_eq!(outcome.is_ok(), is_granted, "{header}");
        }
    }

    #[test]
    fn a_node_gets_its_group_if_both_kinds_of_impersonation_are_allowed() {
        let node = impersonate(UserInfo::new("root", [MASTERS]), &[("impersonate-user", "system:node:n1")]).unwrap();
        assert_eq!(node.groups, ["system:nodes", "system:authenticated"]);
    }
}
