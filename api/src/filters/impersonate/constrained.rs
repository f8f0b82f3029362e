//! Constrained impersonation (KEP-5284): a user may act as another one only for some requests.
//!
//! It takes two permissions: the verb `impersonate:MODE` on the identity, and `impersonate-on:MODE:VERB` on the target of the
//! request.
//!
//! A WebSocket begins with GET. As in kube-apiserver, `impersonate-on:MODE:get` on `pods/exec` is therefore enough to run
//! commands if the impersonated user may do so: the additional check of `create` applies only to that user.

use super::{AUTHENTICATION, Identity, on_part};
use crate::auth::UserInfo;
use crate::auth::authz::{Attributes, Authorizer};
use crate::auth::tokens::NODE_NAME;
use crate::auth::user::{MASTERS, NODES};
use crate::filters::request_info::RequestInfo;
use crate::resources::check;
use api_machinery::field::{ErrorList, Path};
use api_machinery::machines;
use api_machinery::names::is_dns1123_subdomain;

const ASSOCIATED_NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

impl Identity {
    /// The mode that allows the user to send this request with the identity. A node then gets its group.
    pub(super) async fn granting_mode(
        &mut self,
        authorizer: &Authorizer,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Option<&'static str> {
        for &mode in self.modes(user) {
            let without_values = (mode == "associated-node").then(|| with_keys_of_extra(user));
            let user = without_values.as_ref().unwrap_or(user);
            let (action, verb) =
                (format!("impersonate-on:{mode}:{}", info.verb().as_str()), format!("impersonate:{mode}"));
            if !authorizer.permits(&Attributes { verb: &action, ..Attributes::of_request(user, info) }).await {
                continue;
            }
            let Some(node) = self.node() else {
                return self.check(authorizer, user, &verb, AUTHENTICATION).await.is_ok().then_some(mode);
            };
            let name = if mode == "associated-node" { "*" } else { node };
            if authorizer.permits(&on_part(user, &verb, AUTHENTICATION, "nodes", name)).await {
                self.groups = vec![NODES.to_owned()];
                return Some(mode);
            }
        }
        None
    }

    pub(super) fn node(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|name| is_dns1123_subdomain(name).is_empty())
    }

    /// The modes that can apply to this identity.
    fn modes(&self, user: &UserInfo) -> &'static [&'static str] {
        let has_only_name = self.uid.is_empty() && self.groups.is_empty() && self.extra.is_empty();
        // Machines open the tunnel of their node with GET, so a grant for reads would let a user take over that tunnel.
        let is_ordinary = self.groups.iter().all(|group| !["", MASTERS, machines::GROUP].contains(&group.as_str()))
            && self.extra.iter().all(|(key, values)| is_extra_key(key) && !values.contains(&String::new()));
        let runs_on = |node: &str| {
            user.name.starts_with("system:serviceaccount:")
                && user.extra.get(NODE_NAME).is_some_and(|own| *own == [node])
        };
        match (self.node(), self.account()) {
            (None, None) if is_ordinary => &["user-info"],
            _ if !has_only_name => &[],
            (Some(node), _) if runs_on(node) => &["associated-node", "arbitrary-node"],
            (Some(_), _) => &["arbitrary-node"],
            (None, _) => &["serviceaccount"],
        }
    }
}

/// The user as authorizers see it in the mode `associated-node`. As in kube-apiserver, their decision cannot depend on the node.
fn with_keys_of_extra(user: &UserInfo) -> UserInfo {
    let keys = user.extra.keys().cloned().collect();
    UserInfo { extra: [(ASSOCIATED_NODE_KEYS.to_owned(), keys)].into(), ..user.clone() }
}

/// True for `DOMAIN/PATH` in lower case.
fn is_extra_key(key: &str) -> bool {
    let mut errors = ErrorList::new();
    check::domain_prefixed_path(key, &Path::root("extra"), &mut errors);
    errors.is_empty() && !key.bytes().any(|byte| byte.is_ascii_uppercase())
}
