//! Extenders: HTTP services that filter and score nodes, review preemption and bind pods, with kube-scheduler's protocol.

mod settings;

pub(crate) use settings::Settings;

use crate::algorithm::Filtered;
use crate::config::Connect;
use crate::framework::{Failure, Plugin, Rejection, SCORE_MAX, Step};
use crate::plugins::default_preemption::Candidate;
use crate::pod_info::{PodInfo, json_bytes};
use crate::snapshot::Snapshot;
use api_client::leader::Fence;
use api_machinery::codec;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use serde_json::{Map, Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// A response can contain hundreds of whole nodes. The call fails if it is longer.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// The same limit for bindings. Many of them run at the same time, and their responses contain only an error.
const BIND_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Total JSON of the whole pods that are sent as victims. Candidates whose victims do not fit are dropped.
const VICTIMS_BYTES_MAX: usize = 4 << 20;
/// Longer errors and reasons are cut, because they are copied to logs, events and the status of pods.
const MESSAGE_BYTES_MAX: usize = 1024;
/// The name of all extenders in rejections and errors.
const NAME: &str = "Extender";
/// Highest score of an extender.
const PRIORITY_MAX: i64 = 10;

pub(crate) struct Extender {
    settings: Settings,
    client: Client,
    timeout: Duration,
}

impl Extender {
    pub(crate) async fn new(settings: Settings, connect: Connect) -> Result<Self, String> {
        if !settings.prioritize_verb.is_empty() && settings.weight == 0 {
            return Err("prioritizeVerb needs a positive weight".to_owned());
        }
        let timeout = settings.http_timeout.as_deref().map_or(Some(Duration::ZERO), api_machinery::duration::parse);
        let timeout = timeout.ok_or("httpTimeout is not a duration")?;
        let client = settings.client(connect).await.map_err(|error| error.to_string())?;
        Ok(Self { settings, client, timeout: if timeout.is_zero() { DEFAULT_TIMEOUT } else { timeout } })
    }

    pub(crate) fn is_interested(&self, pod: &PodInfo) -> bool {
        let managed = &self.settings.managed_resources;
        // As in kube-scheduler, an amount of zero counts.
        let containers = pod.spec().containers.iter().chain(pod.spec().init_containers.iter().flatten());
        let lists = containers.filter_map(|one| one.resources.as_ref()).flat_map(|one| [&one.requests, &one.limits]);
        managed.is_empty() || lists.flatten().any(|list| managed.iter().any(|one| list.contains_key(&one.name)))
    }

    /// Removes the nodes that the extender rejects. It cannot add nodes.
    pub(crate) async fn filter(&self, pod: &Pod, snapshot: &Snapshot, found: &mut Filtered) -> Result<(), String> {
        if self.settings.filter_verb.is_empty() || found.feasible.is_empty() {
            return Ok(());
        }
        let response = match self.call(&self.settings.filter_verb, self.arguments(pod, snapshot, &found.feasible)).await
        {
            Ok(response) => response,
            Err(error) => return self.tolerate(error),
        };
        let whole = items(&field(&response, "Nodes")["items"]).iter().map(|node| &node["metadata"]["name"]);
        let accepted: HashSet<&str> = match field(&response, "NodeNames").as_array() {
            Some(names) if self.settings.node_cache_capable => names.iter().filter_map(Value::as_str).collect(),
            _ => whole.filter_map(Value::as_str).collect(),
        };
        for position in std::mem::take(&mut found.feasible) {
            let name = snapshot.nodes()[position].name();
            let reason = |list| field(&response, list)[name].as_str().map(shortened);
            let rejection = (!accepted.contains(name)).then(|| {
                reason("FailedAndUnresolvableNodes")
                    .map(Rejection::unresolvable)
                    .or_else(|| reason("FailedNodes").map(Rejection::resolvable))
                    .unwrap_or_else(|| Rejection::unresolvable("node(s) were rejected by an extender"))
            });
            found.record(position, rejection.map(|rejection| (NAME, rejection)).as_ref());
        }
        Ok(())
    }

    /// Adds the extender's scores. After an error the other scores decide.
    pub(crate) async fn score(&self, pod: &Pod, snapshot: &Snapshot, nodes: &[usize], scores: &mut [i64]) {
        if self.settings.prioritize_verb.is_empty() {
            return;
        }
        let response = match self.call(&self.settings.prioritize_verb, self.arguments(pod, snapshot, nodes)).await {
            Ok(response) => response,
            Err(error) => return tracing::warn!(error, "failed to get the scores of an extender"),
        };
        let entry = |entry| Some((snapshot.position(field(entry, "Host").as_str()?)?, field(entry, "Score").as_i64()?));
        let own: HashMap<usize, i64> = items(&response).iter().filter_map(entry).collect();
        let factor = i64::from(self.settings.weight) * (SCORE_MAX / PRIORITY_MAX);
        for (score, position) in scores.iter_mut().zip(nodes) {
            *score = score.saturating_add(own.get(position).unwrap_or(&0).saturating_mul(factor));
        }
    }

    /// Lets the extender drop candidates for preemption and change their victims.
    pub(crate) async fn preempt(
        &self,
        pod: &Pod,
        snapshot: &Snapshot,
        candidates: &mut Vec<Candidate>,
    ) -> Result<(), String> {
        if self.settings.preempt_verb.is_empty() || candidates.is_empty() {
            return Ok(());
        }
        let by_uid = self.settings.node_cache_capable;
        if !by_uid {
            limit_victims(candidates);
        }
        let entry = |candidate: &Candidate| {
            let pods =
                candidate.victims.iter().map(|one| if by_uid { json!({ "UID": one.uid() }) } else { json!(one.pod) });
            (
                candidate.node.clone(),
                json!({ "Pods": pods.collect::<Value>(), "NumPDBViolations": candidate.violations }),
            )
        };
        let list = if by_uid { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        let arguments = json!({ "Pod": pod, list: candidates.iter().map(entry).collect::<Map<_, _>>() });
        let response = match self.call(&self.settings.preempt_verb, arguments).await {
            Ok(response) => response,
            Err(error) => return self.tolerate(error),
        };
        let revise = |Candidate { node, .. }| {
            let (entry, info) = (field(&response, "NodeNameToMetaVictims").get(&node)?, snapshot.node(&node)?);
            let victims =
                items(field(entry, "Pods")).iter().map(|one| info.pods.get(field(one, "UID").as_str()?).cloned());
            let victims = victims.collect::<Option<Vec<_>>>().filter(|victims| !victims.is_empty())?;
            Some(Candidate {
                node,
                victims,
                violations: field(entry, "NumPDBViolations").as_u64().unwrap_or(0) as usize,
            })
        };
        *candidates = candidates.drain(..).filter_map(revise).collect();
        Ok(())
    }

    fn tolerate(&self, error: String) -> Result<(), String> {
        if !self.settings.ignorable {
            return Err(error);
        }
        tracing::warn!(error, "failed to call an ignorable extender; skipping it");
        Ok(())
    }

    fn arguments(&self, pod: &Pod, snapshot: &Snapshot, nodes: &[usize]) -> Value {
        let nodes = nodes.iter().map(|position| &snapshot.nodes()[*position]);
        if self.settings.node_cache_capable {
            return json!({ "Pod": pod, "NodeNames": nodes.map(|node| node.name()).collect::<Vec<_>>() });
        }
        json!({ "Pod": pod, "Nodes": { "items": nodes.map(|node| &node.node).collect::<Vec<_>>() } })
    }

    async fn call(&self, verb: &str, arguments: Value) -> Result<Value, String> {
        let response = tokio::time::timeout(self.timeout, self.post(verb, arguments)).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        response.map_err(|error| format!("failed {verb} with extender at URL {}: {error}", self.settings.url_prefix))
    }

    async fn post(&self, verb: &str, arguments: Value) -> Result<Value, Box<dyn std::error::Error + Send + Sync>> {
        let request = http::Request::post(format!("/{verb}")).header("content-type", "application/json");
        let sent = codec::encode(&arguments);
        let response = self.client.send(request.body(sent.clone().into())?).await?;
        if response.status() != http::StatusCode::OK {
            return Err(format!("code {}", response.status().as_u16()).into());
        }
        let bytes_max = if verb == self.settings.bind_verb { BIND_RESPONSE_BYTES_MAX } else { RESPONSE_BYTES_MAX };
        let body = api_streams::body::read(response.into_body(), bytes_max).await?;
        let response = codec::decode_response(&body, &sent)?;
        match field(&response, "Error").as_str() {
            None | Some("") => Ok(response),
            Some(error) => Err(shortened(error).into()),
        }
    }
}

/// Binds pods through an extender during one term of leadership. The extender writes with its own client, which has no fence.
pub(crate) struct Binder {
    pub(crate) extender: Arc<Extender>,
    pub(crate) fence: Fence,
}

impl Plugin for Binder {
    fn name(&self) -> &'static str {
        NAME
    }

    fn bind<'a>(&'a self, pod: &'a PodInfo, node: &'a str) -> Option<Step<'a>> {
        let Self { extender, fence } = self;
        if !extender.settings.binds() || !extender.is_interested(pod) {
            return None;
        }
        let arguments =
            json!({ "PodName": pod.name(), "PodNamespace": pod.namespace(), "PodUID": pod.uid(), "Node": node });
        Some(Box::pin(async move {
            fence.check().map_err(|error| Failure::new(error.to_string()))?;
            extender.call(&extender.settings.bind_verb, arguments).await.map(drop).map_err(Failure::new)
        }))
    }
}

fn limit_victims(candidates: &mut Vec<Candidate>) {
    let mut left = VICTIMS_BYTES_MAX;
    candidates.retain(|candidate| {
        let after = candidate.victims.iter().try_fold(left, |left, one| left.checked_sub(json_bytes(&one.pod)));
        left = after.unwrap_or(left);
        after.is_some()
    });
}

/// Finds a field in any case, as Go's decoder does. Extenders use several spellings.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object;

    #[tokio::test]
    async fn an_extender_is_called_for_pods_that_name_a_managed_resource() {
        let settings = object(json!({"managedResources": [{"name": "example.com/gpu"}]}));
        let client = api_client::testing::Server::default().client();
        let extender = Extender { settings, client, timeout: DEFAULT_TIMEOUT };
        for (name, amount, wanted) in
            [("example.com/gpu", "1", true), ("example.com/gpu", "0", true), ("cpu", "1", false)]
        {
            let container = json!({"name": "c", "resources": {"requests": {name: amount}}});
            let pod = PodInfo::new(Arc::new(object(json!({"metadata": {}, "spec": {"containers": [container]}}))));
            assert_eq!(extender.is_interested(&pod), wanted, "{name}: {amount}");
        }
    }
}
