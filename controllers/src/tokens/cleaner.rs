//! Invalidates and deletes token Secrets that are not used (kube-controller-manager:
//! `legacy-serviceaccount-token-cleaner-controller`).

use super::plan::ACCOUNT_NAME;
use super::unused::{self, INVALID_SINCE, Step};
use crate::objects::{annotation, ignore_gone_or_changed, name};
use crate::{Context, Informers};
use api_client::worker::{self, Next};
use api_client::{Key, Queue, lists};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Error};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "legacy-service-account-token-cleaner";
/// The only key in the queue.
const ALL: Key = Key { namespace: String::new(), name: String::new() };
/// ConfigMap with the date since which the API server records when tokens are used.
const TRACKING_NAMESPACE: &str = "kube-system";
const TRACKING_NAME: &str = "kube-apiserver-legacy-service-account-token-tracking";
/// Time between two checks (kube-controller-manager: one day).
const CHECK_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new(NAME);
    queue.add(ALL);
    // Pods are read with the identity of the controller manager, because the cleaner's role does not permit it.
    let (client, manager) = ((context.client_for)(NAME), context.client.clone());
    let informers = Arc::clone(&context.informers);
    worker::start(&queue, 1, &context.supervisor, move |_| {
        let (client, manager, informers) = (client.clone(), manager.clone(), Arc::clone(&informers));
        async move {
            if !informers.token_secrets.is_synced() {
                return Ok(Next::Retry);
            }
            let maps: Api<ConfigMap> = Api::namespaced(client.clone(), TRACKING_NAMESPACE);
            let tracking = maps.get(TRACKING_NAME).await?;
            let since = tracking.data.as_ref().and_then(|data| data.get("since")?.parse().ok());
            let now = Timestamp::now();
            if since.is_some_and(|since| unused::is_tracked_long_enough(since, now)) {
                clean_up(&client, &manager, &informers, now).await;
            }
            Ok::<_, Error>(Next::After(CHECK_PERIOD))
        }
    });
}

async fn clean_up(client: &Client, manager: &Client, informers: &Informers, now: Timestamp) {
    for secret in informers.token_secrets.index().list() {
        // If one Secret fails, the others are still checked, and the next check tries it again.
        if let Err(error) = clean_up_secret(client, manager, informers, &secret, now).await {
            let meta = &secret.metadata;
            tracing::warn!(namespace = meta.namespace, secret = meta.name, %error, "failed to clean up a token Secret");
        }
    }
}

async fn clean_up_secret(
    client: &Client,
    manager: &Client,
    informers: &Informers,
    secret: &Secret,
    now: Timestamp,
) -> Result<(), Error> {
    let namespace = secret.metadata.namespace.as_deref().unwrap_or_default();
    let account = annotation(&secret.metadata, ACCOUNT_NAME).unwrap_or_default();
    let account = informers.service_accounts.index().get(&Key::new(namespace, account));
    let mut step = unused::step(secret, account.as_deref(), &[], now);
    if step == Step::Keep {
        return Ok(());
    }
    // Pods in the informer are trimmed and lack the names of the Secrets that they use.
    let pods: Api<Pod> = Api::namespaced(manager.clone(), namespace);
    let request =
        kube::core::Request::new(pods.resource_url()).list(&ListParams::default()).map_err(Error::BuildRequest)?;
    let check = |pod: Pod| {
        if step != Step::Keep {
            step = unused::step(secret, account.as_deref(), &[pod], now);
        }
    };
    lists::for_each(manager, request, check).await?;
    carry_out(&Api::namespaced(client.clone(), namespace), secret, step).await
}

async fn carry_out(secrets: &Api<Secret>, secret: &Secret, step: Step) -> Result<(), Error> {
    let own = name(&secret.metadata);
    let outcome = match step {
        Step::Keep => return Ok(()),
        Step::Invalidate(day) => {
            let labels = json!({ INVALID_SINCE: day.to_string() });
            let patch = json!({ "metadata": { "uid": secret.metadata.uid, "labels": labels } });
            secrets.patch(own, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
        }
        Step::Delete => {
            let resource_version = secret.metadata.resource_version.clone();
            let preconditions = Some(Preconditions { uid: None, resource_version });
            let parameters = DeleteParams { preconditions, ..DeleteParams::default() };
            secrets.delete(own, &parameters).await.map(drop)
        }
    };
    ignore_gone_or_changed(outcome)
}
