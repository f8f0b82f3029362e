//! Watches certificate signing requests and carries out the plan.

use super::plan::{self, Permission, Step};
use crate::objects::{ignore_gone_or_changed, name, uid};
use crate::{Context, SignError};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "certificate-controller";
/// Requests reconciled at a time (kube-controller-manager: 5).
const WORKERS: usize = 5;
/// Longest time until a request is checked again, in case the clock changes.
const CHECK_MAX: Duration = Duration::from_secs(60 * 60);

pub(super) fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new(NAME);
    let keys = queue.clone();
    context.informers.signing_requests.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let controller = Arc::new(Controller { client: (context.client_for)(NAME), context: context.clone() });
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move {
            let found = controller.context.informers.signing_requests.index().get(&key);
            let Some(csr) = found else { return Ok(Next::Wait) };
            controller.reconcile(&csr, Timestamp::now()).await
        }
    });
}

pub(super) struct Controller {
    pub(super) client: Client,
    pub(super) context: Context,
}

impl Controller {
    pub(super) async fn reconcile(&self, csr: &CertificateSigningRequest, now: Timestamp) -> Result<Next, kube::Error> {
        let api: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        let (own, deleted_at) = (name(&csr.metadata), plan::deleted_at(csr));
        if deleted_at.is_some_and(|time| time <= now) {
            let exactly = Preconditions { uid: csr.metadata.uid.clone(), resource_version: None };
            let params = DeleteParams { preconditions: Some(exactly), ..DeleteParams::default() };
            ignore_gone_or_changed(api.delete(own, &params).await)?;
            return Ok(Next::Wait);
        }
        let mut new = csr.clone();
        let status = new.status.get_or_insert_default();
        let failed = |problem| condition("Failed", "SignerValidationFailure", problem, now);
        let written = match plan::step(csr) {
            Step::Nothing => {
                let wait = deleted_at.and_then(|time| Duration::try_from(time.duration_since(now)).ok());
                return Ok(Next::After(wait.unwrap_or(CHECK_MAX).min(CHECK_MAX)));
            }
            Step::ApproveIf(permissions) => {
                let Some(granted) = self.granted(csr, &permissions).await? else { return Ok(Next::Retry) };
                let condition = condition("Approved", "AutoApproved", granted.message.to_owned(), now);
                status.conditions.get_or_insert_default().push(condition);
                api.replace_subresource("approval", own, &PostParams::default(), &new).await
            }
            Step::Fail(problem) => {
                status.conditions.get_or_insert_default().push(failed(problem));
                api.replace_status(own, &PostParams::default(), &new).await
            }
            Step::Sign(order) => {
                match (self.context.options.sign_certificate)(&order) {
                    Ok(certificate) => status.certificate = Some(ByteString(certificate.into_bytes())),
                    Err(SignError::Request(problem)) => status.conditions.get_or_insert_default().push(failed(problem)),
                    Err(SignError::Signer(error)) => {
                        let (request, uid) = (name(&csr.metadata), uid(&csr.metadata));
                        tracing::warn!(request, uid, error, "failed to sign a certificate; retrying");
                        return Ok(Next::Retry);
                    }
                }
                api.replace_status(own, &PostParams::default(), &new).await
            }
        };
        ignore_gone_or_changed(written)?;
        Ok(Next::Wait)
    }

    /// Returns the first of the permissions that the requesting user has.
    async fn granted(
        &self,
        csr: &CertificateSigningRequest,
        permissions: &[Permission],
    ) -> Result<Option<Permission>, kube::Error> {
        let reviews: Api<SubjectAccessReview> = Api::all(self.client.clone());
        for permission in permissions {
            let attributes = ResourceAttributes {
                group: Some("certificates.k8s.io".to_owned()),
                version: Some("*".to_owned()),
                resource: Some("certificatesigningrequests".to_owned()),
                subresource: Some(permission.subresource.to_owned()),
                verb: Some("create".to_owned()),
                ..ResourceAttributes::default()
            };
            let spec = SubjectAccessReviewSpec {
                user: csr.spec.username.clone(),
                uid: csr.spec.uid.clone(),
                groups: csr.spec.groups.clone(),
                extra: csr.spec.extra.clone(),
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            };
            let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
            let reply = reviews.create(&PostParams::default(), &review).await?;
            if reply.status.is_some_and(|status| status.allowed) {
                return Ok(Some(*permission));
            }
        }
        Ok(None)
    }
}

pub(crate) fn condition(
    kind: &str,
    reason: &str,
    message: String,
    now: Timestamp,
) -> CertificateSigningRequestCondition {
    CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_update_time: Some(Time(now)),
        last_transition_time: None,
    }
}
