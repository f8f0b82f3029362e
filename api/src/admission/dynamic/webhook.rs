//! Calls an admission webhook.

use super::activation::Scope;
use super::environment::Environment;
use super::matching::{Matcher, strings};
use super::request::{Request, configures_webhooks};
use super::response::{Failure, Response};
use super::view::View;
use crate::admission::webhook_users::Users;
use crate::registry::Kind;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::registry::memory::Reserved;
use crate::{fairness, metrics, outbound};
use api_machinery::status::Status;
use api_machinery::value::{i64_at, items_at, str_or_empty};
use api_machinery::{meta, patch};
use serde::Serialize;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Size of a response: enough for a patch that replaces the largest object, in base64. A larger one fails the request.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
const TIMEOUT_SECONDS_DEFAULT: u64 = 10;

#[derive(Debug)]
pub(super) struct Webhook {
    /// Unique among the mutating webhooks and policies.
    pub id: String,
    pub reinvokes: bool,
    name: String,
    configuration: String,
    is_mutating: bool,
    matcher: Matcher,
    scope: Scope,
    client: outbound::Client,
    timeout: Duration,
    ignores_failure: bool,
    has_side_effects: bool,
    review_version: String,
}

/// The round of a call and the index of its webhook, for the keys of audit annotations.
type Position = (usize, usize);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Review<'a> {
    kind: &'a str,
    api_version: &'a str,
    request: ReviewRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReviewRequest<'a> {
    uid: &'a str,
    #[serde(flatten)]
    attributes: Value,
    object: &'a Value,
    old_object: &'a Value,
}

impl Webhook {
    /// The webhooks of a MutatingWebhookConfiguration or a ValidatingWebhookConfiguration.
    pub(super) fn all(configuration: &Value, users: &Users) -> Vec<Arc<Self>> {
        let hooks = items_at(configuration, &["webhooks"]);
        hooks.iter().map(|hook| Arc::new(Self::new(configuration, hook, users))).collect()
    }

    fn new(configuration: &Value, hook: &Value, users: &Users) -> Self {
        let mut client = outbound::Client::of(&hook["clientConfig"]);
        if let Some(credentials) = users.find(client.authority()) {
            client = client.with_credentials(credentials);
        }
        let mut environment = Environment::new(false);
        let conditions = environment.conditions(hook);
        let name = str_or_empty(hook, &["name"]);
        let version = strings(hook, "admissionReviewVersions").into_iter().find(|one| one == "v1" || one == "v1beta1");
        Self {
            id: format!("{}/{name}", meta::name(configuration)),
            reinvokes: hook["reinvocationPolicy"] == "IfNeeded",
            name: name.to_owned(),
            configuration: meta::name(configuration).to_owned(),
            is_mutating: configuration["kind"] == "MutatingWebhookConfiguration",
            matcher: Matcher::of_webhook(hook),
            scope: Scope { conditions, variables: [].into(), needs: environment.needs },
            client,
            timeout: Duration::from_secs(
                i64_at(hook, &["timeoutSeconds"]).map_or(TIMEOUT_SECONDS_DEFAULT, i64::unsigned_abs),
            ),
            ignores_failure: hook["failurePolicy"] == "Ignore",
            has_side_effects: !matches!(str_or_empty(hook, &["sideEffects"]), "None" | "NoneOnDryRun"),
            review_version: format!("admission.k8s.io/{}", version.as_deref().unwrap_or("v1")),
        }
    }

    /// The kind in the version that the webhook gets; `None` if its rules or selectors do not match.
    /// Callers must also check [`Self::matches_conditions`].
    pub(super) async fn select<'a>(
        &self,
        request: &'a Request<'a>,
        object: &Value,
    ) -> Result<Option<&'a Kind>, Status> {
        if configures_webhooks(request.kind) {
            return Ok(None);
        }
        self.matcher.select(request, object).await
    }

    pub(super) async fn matches_conditions(&self, view: &View<'_>) -> Result<bool, Status> {
        view.request.cx.deadline.check()?;
        match self.scope.matches(view, &Value::Null).await? {
            Err(error) if !self.ignores_failure => Err(view.request.forbidden(view.original, &error)),
            matches => Ok(matches == Ok(true)),
        }
    }

    /// An error comes with a reservation of its memory, because it waits for the other validating webhooks.
    pub(super) async fn validate(&self, view: &View<'_>, index: usize) -> (Result<(), Status>, Option<Reserved>) {
        let Err(status) = self.call(view, (0, index)).await else { return (Ok(()), None) };
        let causes_bytes = status.details.as_ref().map_or(0, |details| size_of_val(details.causes.as_slice()));
        let request = view.request;
        match request.registry.memory().reserve(request.cx.user.owner(), status.to_json().len() + causes_bytes) {
            Ok(memory) => (Err(status), Some(memory)),
            Err(overloaded) => (Err(overloaded), None),
        }
    }

    /// Returns the object if the webhook has patched it.
    pub(super) async fn mutate(&self, mut view: View<'_>, position: Position) -> Result<Option<Value>, Status> {
        let request = view.request;
        let outcome = self.call_and_patch(&mut view, position).await;
        request.annotate(|| {
            let is_mutated = matches!(&outcome, Ok(Some(before)) if *before != view.object);
            self.annotation("mutation", position, &format!(r#""mutated":{is_mutated}"#))
        });
        if outcome?.is_none() {
            return Ok(None);
        }
        view.finish().await.map(Some)
    }

    /// Returns the previous object of the view if the webhook has patched it.
    async fn call_and_patch<'a>(
        &self,
        view: &mut View<'a>,
        position: Position,
    ) -> Result<Option<Cow<'a, Value>>, Status> {
        let request = view.request;
        let Some(patch) = self.call(view, position).await? else { return Ok(None) };
        if view.object.is_null() {
            let why = "attempted to modify the object, which is not supported for this operation";
            return Err(Status::internal_error(format_args!("admission webhook {:?} {why}", self.name)));
        }
        if request.http.audit.as_ref().is_some_and(|audit| audit.has_objects()) {
            request.annotate(|| {
                self.annotation("patch", position, &format!(r#""patch":{patch},"patchType":"JSONPatch""#))
            });
        }
        view.replace(patch::apply_json(patch, &view.object).map_err(Status::internal_error)?).map(Some)
    }

    /// An audit annotation whose value is a JSON object that ends with `members`, in the order of kube-apiserver.
    fn annotation(&self, prefix: &str, position: Position, members: &str) -> (String, String) {
        let (configuration, webhook) = (json!(self.configuration), json!(self.name));
        (
            annotation_key(prefix, position),
            format!(r#"{{"configuration":{configuration},"webhook":{webhook},{members}}}"#),
        )
    }

    /// Sends the review and applies the failure policy. Returns the patch, if there is one.
    async fn call(&self, view: &View<'_>, position: Position) -> Result<Option<Value>, Status> {
        let (request, name) = (view.request, &self.name);
        request.cx.deadline.check()?;
        if request.cx.dry_run && self.has_side_effects {
            return Err(Status::bad_request(format!("admission webhook {name:?} does not support dry run")));
        }
        let uid = uuid::Uuid::new_v4().to_string();
        let asked =
            ReviewRequest { uid: &uid, attributes: view.attributes(), object: &view.object, old_object: &view.old };
        let body =
            serde_json::to_vec(&Review { kind: "AdmissionReview", api_version: &self.review_version, request: asked });
        let body = body.map_err(Status::internal_error)?;
        let review_bytes = body.len();
        let _memory = request.registry.memory().reserve(request.cx.user.owner(), review_bytes)?;
        let started = Instant::now();
        let owner = request.cx.queue_owner();
        let call = self.client.post(request.registry, Some(owner), body.into(), self.timeout, RESPONSE_BYTES_MAX);
        let is_overloaded = || self.client.is_overloaded(Instant::now());
        let response = match fairness::wait_for_webhook(request.http, review_bytes, is_overloaded, call).await {
            Ok(bytes) => {
                if bytes.len() > BRIEF_OBJECT_BYTES_MAX {
                    // The limit of concurrent calls does not bound the responses that wait.
                    let _waiting = request.registry.memory().reserve(request.cx.user.owner(), bytes.len())?;
                    request.registry.wait_for_turn(request.cx.user).await;
                }
                Response::read(&bytes, &self.review_version, &uid, self.is_mutating)
            }
            Err(error) => Err(Failure::from(error)),
        };
        let outcome = match response {
            Ok(response) => response.apply(request, name),
            Err(Failure { message: error, is_fatal: false }) if self.ignores_failure => {
                tracing::warn!(webhook = name, error, "failed to call an admission webhook; ignoring it");
                metrics::admission::failed_open(name, self.is_mutating);
                let prefix = if self.is_mutating { "failed-open.mutation" } else { "failed-open.validating" };
                request.annotate(|| (annotation_key(prefix, position), name.clone()));
                Ok(None)
            }
            Err(Failure { message, .. }) => {
                Err(Status::internal_error(format_args!("failed calling webhook {name:?}: {message}")))
            }
        };
        metrics::admission::webhook(
            name,
            self.is_mutating,
            request.operation.name(),
            outcome.is_err(),
            started.elapsed(),
        );
        outcome
    }
}

fn annotation_key(prefix: &str, (round, index): Position) -> String {
    format!("{prefix}.webhook.admission.k8s.io/round_{round}_index_{index}")
}
