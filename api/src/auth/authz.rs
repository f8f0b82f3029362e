//! Authorization: the Node authorizer, then RBAC, both evaluated in memory. Webhooks can come before or after them.
//!
//! [`Authorizer`] holds all roles and bindings, indexed by user and group; [`feed`] keeps them up to date. Requests of
//! kubelets go to [`node`] first. The group `system:masters` may do everything, so that a broken policy can be repaired.
//!
//! Not here: the RBAC kinds (`resources::rbac`). They call [`escalation`] before a role or binding is written.

pub mod attributes;
mod chain;
pub mod escalation;
pub mod feed;
pub mod node;
pub mod policy;
pub mod review;
pub mod rule;

use crate::auth::external::Link;
use crate::auth::user::{MASTERS, UserInfo};
use crate::outbound::turns::Turns;
use crate::registry::lane::Lane;
use futures::FutureExt;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;

pub use attributes::Attributes;
pub use node::NodeAuthorizer;
pub use policy::Policy;
pub use rule::Rule;

/// A decision and its reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    /// The binding that allows the request, or the reason of a denial, such as a missing role. Often empty.
    pub reason: String,
    /// True if a webhook has forbidden the request, so that later authorizers were not asked.
    pub denied: bool,
    /// The failure of a webhook or of the Node authorizer, or empty.
    pub error: String,
}

/// Authorizes requests by the current roles, bindings and pods. No lock is held for longer than one decision.
#[derive(Debug, Default)]
pub struct Authorizer {
    policy: RwLock<Policy>,
    /// The barriers of the four RBAC kinds, for [`Self::catch_up`]. Empty if no [`feed::Feed`] updates the policy.
    barriers: RwLock<Arc<[feed::barrier::Barrier]>>,
    nodes: Option<NodeAuthorizer>,
    chain: RwLock<Option<Arc<[Link]>>>,
    slow_turns: Turns<1, { usize::MAX }>,
    /// Runs the long comparisons of escalation checks.
    comparisons: Lane,
}

impl Authorizer {
    /// An authorizer with this policy and without a Node authorizer: RBAC alone decides about nodes.
    pub fn new(policy: Policy) -> Self {
        Self { policy: RwLock::new(policy), ..Self::default() }
    }

    /// Adds a Node authorizer.
    pub fn with_nodes(self, nodes: NodeAuthorizer) -> Self {
        Self { nodes: Some(nodes), ..self }
    }

    /// Waits until the policy for a namespace has every change that was acknowledged before the call. Returns false if that fails.
    /// The caller must limit the time.
    pub(crate) async fn catch_up(&self, namespace: &str) -> bool {
        let barriers = Arc::clone(&self.barriers.read());
        let waits = barriers.iter().map(|barrier| barrier.wait(namespace));
        futures::future::join_all(waits).await.iter().all(Option::is_some)
    }

    pub(crate) fn nodes(&self) -> Option<&NodeAuthorizer> {
        self.nodes.as_ref()
    }

    /// True if the cached state allows the request. Private, because it ignores webhooks.
    fn allows(&self, attributes: &Attributes<'_>) -> bool {
        attributes.user.in_group(MASTERS)
            || matches!(self.authorize_node(attributes), Some(Ok(())))
            || self.policy.read().grant(attributes).is_some()
    }

    /// The decision by the cached state, with its reason. It ignores webhooks, and pods that are not decoded yet.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        self.authorize_after(self.authorize_node(attributes).as_ref(), attributes)
    }

    /// As [`Self::authorize`], with a known result of the Node authorizer.
    fn authorize_after(&self, of_node: Option<&node::Outcome>, attributes: &Attributes<'_>) -> Decision {
        if attributes.user.in_group(MASTERS) {
            return Decision { allowed: true, reason: String::new(), ..Decision::default() };
        }
        let denial = match of_node {
            Some(Ok(())) => return Decision { allowed: true, reason: String::new(), ..Decision::default() },
            Some(Err(denial)) if !denial.reason.is_empty() => format!("node: {}", denial.reason),
            _ => String::new(),
        };
        let policy = self.policy.read();
        if let Some(grant) = policy.grant(attributes) {
            return Decision { allowed: true, reason: format!("RBAC: allowed by {grant}"), ..Decision::default() };
        }
        let missing_roles = policy.missing_roles(attributes.user, attributes.namespace);
        let reasons: Vec<String> = [denial, missing_roles].into_iter().filter(|reason| !reason.is_empty()).collect();
        Decision { allowed: false, reason: reasons.join("\n"), ..Decision::default() }
    }

    /// Authorizes a request by all authorizers.
    pub async fn decide(&self, attributes: &Attributes<'_>) -> Decision {
        let turn = if self.is_slow(attributes) { self.wait_for_turn(attributes.caller).boxed().await } else { None };
        let chain = self.chain.read().clone();
        if let Some(chain) = chain.filter(|_| !attributes.user.in_group(MASTERS)) {
            // A webhook must not delay the other requests of the caller.
            drop(turn);
            return self.decide_by(&chain, attributes).boxed().await;
        }
        let of_node = self.authorize_node(attributes);
        let decision = self.authorize_after(of_node.as_ref(), attributes);
        drop(turn);
        match of_node {
            Some(Err(denial)) if !decision.allowed && denial.is_unrelated => {
                match self.recheck(denial, attributes).boxed().await {
                    Ok(outcome) => self.authorize_after(Some(&outcome), attributes),
                    Err(error) => Decision { error, ..Decision::default() },
                }
            }
            _ => decision,
        }
    }

    /// As [`Self::decide`], but without the reason, which costs more than the decision.
    pub async fn permits(&self, attributes: &Attributes<'_>) -> bool {
        let has_chain = self.chain.read().is_some();
        if has_chain {
            return self.decide(attributes).boxed().await.allowed;
        }
        let turn = if self.is_slow(attributes) { self.wait_for_turn(attributes.caller).boxed().await } else { None };
        if self.allows(attributes) {
            return true;
        }
        drop(turn);
        let (Some(nodes), Some(node)) = (self.nodes(), attributes.user.node_name()) else { return false };
        match nodes.authorize(node, attributes) {
            // A concurrent request has decoded the pod.
            Ok(()) => true,
            Err(denial) => denial.is_unrelated && nodes.find_relation(node, attributes).boxed().await,
        }
    }

    fn is_slow(&self, attributes: &Attributes<'_>) -> bool {
        let user = attributes.user;
        // The Node authorizer also runs for a node that an access review puts into `system:masters`.
        self.nodes().zip(user.node_name()).is_some_and(|(nodes, node)| nodes.is_slow(node, attributes))
            || (!user.in_group(MASTERS) && self.policy.read().is_slow(user, attributes.namespace))
    }

    /// Lets the slow decisions of a caller continue one by one, and other tasks run between them. The turn ends when the result is dropped.
    async fn wait_for_turn(&self, caller: &UserInfo) -> Option<tokio::sync::OwnedSemaphorePermit> {
        let turn = self.slow_turns.take(caller, Duration::MAX).await;
        tokio::task::yield_now().await;
        turn.ok()
    }

    /// A kubelet can learn of a new pod before the pod cache of this server does, so its requests are denied only after the cache
    /// has caught up and its pods are decoded. Fails if the cache shows no relation and could not catch up.
    async fn recheck(&self, denial: node::Denial, attributes: &Attributes<'_>) -> Result<node::Outcome, String> {
        let (Some(nodes), Some(node)) = (self.nodes(), attributes.user.node_name()) else { return Ok(Err(denial)) };
        if nodes.find_relation(node, attributes).await {
            return Ok(Ok(()));
        }
        let caught_up = nodes.catch_up(attributes).await;
        // All decisions that have waited for the cache continue at the same time.
        if self.is_slow(attributes) {
            self.wait_for_turn(attributes.caller).await;
        }
        if nodes.find_relation(node, attributes).await { Ok(Ok(())) } else { caught_up.map(|()| Err(denial)) }
    }

    /// The decision of the Node authorizer; `None` if the user is not a node.
    fn authorize_node(&self, attributes: &Attributes<'_>) -> Option<node::Outcome> {
        let nodes = self.nodes.as_ref()?;
        Some(nodes.authorize(attributes.user.node_name()?, attributes))
    }

    /// True for kubelets. Their permissions cannot be listed as rules, because they depend on the pods of the node.
    pub fn is_node(&self, user: &UserInfo) -> bool {
        self.nodes.is_some() && user.node_name().is_some()
    }

    /// The RBAC rules that apply to the user in the namespace and at the cluster scope.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> policy::Listed {
        self.policy.read().rules_for(user, namespace)
    }

    /// Changes the policy.
    pub fn update(&self, change: impl FnOnce(&mut Policy)) {
        change(&mut self.policy.write());
    }

    /// Reads the policy.
    pub fn read<R>(&self, read: impl FnOnce(&Policy) -> R) -> R {
        read(&self.policy.read())
    }
}

#[cfg(test)]
mod tests;
