//! Bootstrap tokens of new nodes: deletes expired ones, and signs the ConfigMap `kube-public/cluster-info` with the others, so
//! that a new node can verify the address and CA of the cluster (kube-controller-manager: `pkg/controller/bootstrap`).

use crate::objects::{ignore_gone_or_changed, name};
use crate::{Context, Informers};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use jsonwebtoken::{Algorithm, EncodingKey, crypto};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Type of the Secrets.
pub(crate) const TYPE: &str = "bootstrap.kubernetes.io/token";
/// Namespace of the Secrets.
pub(crate) const NAMESPACE: &str = "kube-system";
/// Name and namespace of the signed ConfigMap.
pub(crate) const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
const CLEANER: &str = "token-cleaner";
const SIGNER: &str = "bootstrap-signer";
/// Prefix of the ConfigMap's keys with signatures; the id of the token follows.
const SIGNATURE: &str = "jws-kubeconfig-";

pub fn start(context: &Context) {
    let (expired, signed): (Queue<Key>, Queue<Key>) = (Queue::new(CLEANER), Queue::new(SIGNER));
    let info = Key::new(CLUSTER_INFO.0, CLUSTER_INFO.1);
    let (keys, maps, map) = (expired.clone(), signed.clone(), info.clone());
    context.informers.bootstrap_secrets.on_change(move |delta| {
        keys.add(Key::of(delta.object().as_ref()));
        maps.add(map.clone());
    });
    let maps = signed.clone();
    context.informers.cluster_info.on_change(move |_| maps.add(info.clone()));
    let (client, informers) = ((context.client_for)(CLEANER), Arc::clone(&context.informers));
    worker::start(&expired, 1, &context.supervisor, move |key| clean_up(client.clone(), Arc::clone(&informers), key));
    let (client, informers) = ((context.client_for)(SIGNER), Arc::clone(&context.informers));
    worker::start(&signed, 1, &context.supervisor, move |key| sign(client.clone(), Arc::clone(&informers), key));
}

async fn clean_up(client: Client, informers: Arc<Informers>, key: Key) -> Result<Next, kube::Error> {
    let Some(secret) = informers.bootstrap_secrets.index().get(&key) else { return Ok(Next::Wait) };
    let left = match expiration(&secret) {
        Expiration::Never => return Ok(Next::Wait),
        Expiration::At(end) => Duration::try_from(end.duration_since(Timestamp::now())).unwrap_or_default(),
        Expiration::Unreadable => Duration::ZERO,
    };
    if !left.is_zero() {
        return Ok(Next::After(left));
    }
    let exactly = Preconditions { uid: secret.metadata.uid.clone(), resource_version: None };
    let params = DeleteParams { preconditions: Some(exactly), ..DeleteParams::default() };
    let secrets: Api<Secret> = Api::namespaced(client, NAMESPACE);
    ignore_gone_or_changed(secrets.delete(name(&secret.metadata), &params).await)?;
    Ok(Next::Wait)
}

async fn sign(client: Client, informers: Arc<Informers>, key: Key) -> Result<Next, kube::Error> {
    // An incomplete list would remove valid signatures.
    if !informers.bootstrap_secrets.is_synced() {
        return Ok(Next::Retry);
    }
    let Some(map) = informers.cluster_info.index().get(&key) else { return Ok(Next::Wait) };
    let secrets = informers.bootstrap_secrets.index().list();
    let Some(data) = signed(&map, secrets.iter().map(AsRef::as_ref), Timestamp::now()) else { return Ok(Next::Wait) };
    let new = ConfigMap { data: Some(data), ..(*map).clone() };
    let maps: Api<ConfigMap> = Api::namespaced(client, CLUSTER_INFO.0);
    ignore_gone_or_changed(maps.replace(CLUSTER_INFO.1, &PostParams::default(), &new).await)?;
    Ok(Next::Wait)
}

/// The data of the ConfigMap with the signatures of all tokens; `None` if it has them.
fn signed<'a>(
    map: &ConfigMap,
    secrets: impl Iterator<Item = &'a Secret>,
    now: Timestamp,
) -> Option<BTreeMap<String, String>> {
    let old = map.data.as_ref()?;
    let content = old.get("kubeconfig")?;
    let mut new = old.clone();
    new.retain(|key, _| !key.starts_with(SIGNATURE));
    for secret in secrets {
        let (id, token) = (text(secret, "token-id"), text(secret, "token-secret"));
        let is_valid = match expiration(secret) {
            Expiration::Never => true,
            Expiration::At(end) => end > now,
            Expiration::Unreadable => false,
        };
        let is_named = name(&secret.metadata).strip_prefix("bootstrap-token-") == Some(&id);
        if is_valid
            && is_named
            && !id.is_empty()
            && !token.is_empty()
            && text(secret, "usage-bootstrap-signing") == "true"
        {
            new.insert(format!("{SIGNATURE}{id}"), signature(content, &id, &token)?);
        }
    }
    (new != *old).then_some(new)
}

/// The signature without the content (RFC 7515, appendix F). Returns `None` if signing fails.
fn signature(content: &str, id: &str, token: &str) -> Option<String> {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    // New nodes compare the text, so the order of the fields matters.
    let header = encode(format!("{{\"alg\":\"HS256\",\"kid\":{}}}", json!(id)).as_bytes());
    let message = format!("{header}.{}", encode(content.as_bytes()));
    let signature =
        crypto::sign(message.as_bytes(), &EncodingKey::from_secret(token.as_bytes()).ok()?, Algorithm::HS256);
    signature.ok().map(|signature| format!("{header}..{signature}"))
}

enum Expiration {
    Never,
    At(Timestamp),
    Unreadable,
}

fn expiration(secret: &Secret) -> Expiration {
    match text(secret, "expiration") {
        text if text.is_empty() => Expiration::Never,
        text => api_machinery::time::parse_clamped(&text).map_or(Expiration::Unreadable, Expiration::At),
    }
}

fn text(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(changes: &[(&str, &str)]) -> Secret {
        let mut data = json!({});
        let defaults =
            [("token-id", "abcdef"), ("token-secret", "0123456789abcdef"), ("usage-bootstrap-signing", "true")];
        for (key, text) in defaults.iter().chain(changes) {
            data[*key] = json!(k8s_openapi::ByteString(text.as_bytes().to_vec()));
        }
        serde_json::from_value(json!({"metadata": {"name": "bootstrap-token-abcdef"}, "data": data})).expect("a secret")
    }

    // proves: CT-25
    #[test]
    fn the_cluster_info_has_a_signature_per_token() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a time");
        let map = |data| serde_json::from_value::<ConfigMap>(json!({ "data": data })).expect("a map");
        let info = map(json!({"kubeconfig": "x", "jws-kubeconfig-oldold": "y"}));
        let data = signed(&info, [secret(&[])].iter(), now).expect("changed");
        // Computed with another implementation of HMAC.
        let wanted = "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..0TaMGHmkUmrmJzX2IZH40z8KPjHdxhjPikTkoySmxlA";
        assert_eq!(data["jws-kubeconfig-abcdef"], wanted);
        assert_eq!(data.len(), 2);
        assert_eq!(signed(&map(json!(data)), [secret(&[])].iter(), now), None);
        for changes in [("expiration", "2026-01-01T00:00:00Z"), ("usage-bootstrap-signing", "false"), ("token-id", "b")]
        {
            let data = signed(&info, [secret(&[changes])].iter(), now).expect("changed");
            assert_eq!(data.len(), 1, "{changes:?}");
        }
    }

    #[test]
    fn a_token_can_expire_in_the_last_second_of_the_year_9999() {
        let expiration = expiration(&secret(&[("expiration", "9999-12-31T23:59:59Z")]));
        assert!(matches!(expiration, Expiration::At(end) if end == Timestamp::MAX));
    }
}
