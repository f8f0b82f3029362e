//! Decisions by a configured order of authorizers, which can include webhooks.

use super::{Attributes, Authorizer, Decision};
use crate::auth::external::{Link, Opinion};
use crate::filters::request_info::BRIEF_SELECTORS_BYTES_MAX;

impl Authorizer {
    /// Replaces the order of the authorizers; `None` is the Node authorizer and then RBAC.
    pub(crate) fn set_chain(&self, chain: Option<Vec<Link>>) {
        *self.chain.write() = chain.map(Into::into);
    }

    pub(crate) fn has_webhook(&self) -> bool {
        self.chain.read().as_deref().unwrap_or_default().iter().any(|link| matches!(link, Link::Webhook(_)))
    }

    pub(super) async fn decide_by(&self, chain: &[Link], attributes: &Attributes<'_>) -> Decision {
        let (mut reasons, mut errors) = (Vec::new(), Vec::new());
        for link in chain {
            let Opinion { allows, reason, error } = match link {
                Link::Node => self.node_opinion(attributes).await,
                Link::Rbac => self.rbac_opinion(attributes),
                Link::Webhook(webhook) => {
                    // The selectors are parsed again for each webhook, which is slow if they are long.
                    if attributes.field_selector.len() + attributes.label_selector.len() > BRIEF_SELECTORS_BYTES_MAX {
                        self.wait_for_turn(attributes.caller).await;
                    }
                    webhook.authorize(attributes).await
                }
            };
            if let Some(allowed) = allows {
                return Decision { allowed, denied: !allowed, reason, error };
            }
            reasons.extend((!reason.is_empty()).then_some(reason));
            errors.extend((!error.is_empty()).then_some(error));
        }
        Decision { reason: reasons.join("\n"), error: errors.join(", "), ..Decision::default() }
    }

    async fn node_opinion(&self, attributes: &Attributes<'_>) -> Opinion {
        let outcome = match self.authorize_node(attributes) {
            Some(Err(denial)) if denial.is_unrelated => match self.recheck(denial, attributes).await {
                Ok(outcome) => Some(outcome),
                Err(error) => return Opinion { error, ..Opinion::default() },
            },
            outcome => outcome,
        };
        match outcome {
            Some(Err(denial)) => Opinion { reason: denial.reason.to_string(), ..Opinion::default() },
            allowed => Opinion { allows: allowed.map(|_| true), ..Opinion::default() },
        }
    }

    fn rbac_opinion(&self, attributes: &Attributes<'_>) -> Opinion {
        let policy = self.policy.read();
        let (allows, reason) = match policy.grant(attributes) {
            Some(grant) => (Some(true), format!("RBAC: allowed by {grant}")),
            None => (None, policy.missing_roles(attributes.user, attributes.namespace)),
        };
        Opinion { allows, reason, error: String::new() }
    }
}
