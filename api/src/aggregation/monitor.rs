//! Checks one extension API server, reads its documents, and writes the condition `Available` of its APIService.

use super::{Extension, Findings, documents, proxy};
use crate::auth::UserInfo;
use crate::auth::user::MASTERS;
use crate::config::FrontProxy;
use crate::registry::Registry;
use crate::resources::apiregistration::api_service::{Availability, available};
use crate::{bootstrap, openapi, outbound};
use ::http::{Request, StatusCode};
use api_machinery::meta;
use api_machinery::value::{items_at, str_or_empty};
use api_storage::{ReadRevision, StorageError};
use bytes::Bytes;
use serde_json::Value;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval of the checks of an available extension.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of the checks of an unavailable one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the OpenAPI document is read again, and an unchanged condition is compared with the stored one. Servers
/// that disagree overwrite each other no more often than this.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit of each request (kube-apiserver's value).
const TIMEOUT: Duration = Duration::from_secs(5);
/// A check fails if this many requests do. Each goes to a random endpoint.
const ATTEMPTS: usize = 3;
/// Longer discovery and OpenAPI documents are errors.
const DOCUMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
const USER: &str = "system:kube-aggregator";

pub(super) struct Monitor {
    registry: Arc<Registry>,
    name: String,
    /// The reference to the Service.
    service: Value,
    pub(super) extension: Extension,
}

impl Monitor {
    /// Until the first check, the findings of the previous monitor apply, or else the stored condition.
    pub(super) fn new(
        registry: Arc<Registry>,
        object: &Value,
        identity: Option<&FrontProxy>,
        known: Option<Findings>,
    ) -> Self {
        let spec = &object["spec"];
        let mut client = outbound::Client::of(spec);
        if let Some(identity) = identity {
            client = client.with_identity(&identity.cert_pem, &identity.key_pem);
        }
        let is_available = available(object)["reason"] == "Passed";
        let extension = Extension {
            group: str_or_empty(spec, &["group"]).to_owned(),
            version: str_or_empty(spec, &["version"]).to_owned(),
            group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or_default(),
            version_priority: spec["versionPriority"].as_i64().unwrap_or_default(),
            client: Arc::new(client),
            findings: known.unwrap_or(Findings { is_available, ..Findings::default() }),
        };
        Self { registry, name: meta::name(object).to_owned(), service: spec["service"].clone(), extension }
    }

    pub(super) async fn run(mut self) -> Infallible {
        let mut refreshed: Option<(&str, Instant)> = None;
        loop {
            let (discovery, mut findings) = (self.discover().await, self.extension.findings.clone());
            findings.is_available = discovery.is_ok();
            let availability = match discovery {
                Ok(document) => {
                    // The lane limits concurrent conversions, each of which can take 200 MB.
                    let convert = move || documents::resources(&document);
                    findings.resources = self.registry.lane().run_for(USER, convert).await;
                    Availability { status: "True", reason: "Passed", message: "all checks passed".into() }
                }
                Err(error) => self.explain(&error).await,
            };
            if refreshed.is_none_or(|(reason, at)| reason != availability.reason || at.elapsed() >= REFRESH_INTERVAL) {
                self.read_openapi(&mut findings).await;
                // Clients that wait for the condition must find the extension in place.
                self.publish(findings);
                let written = bootstrap::api_services::report(&self.registry, &self.name, &availability).await;
                refreshed = super::is_done(written).then(|| (availability.reason, Instant::now()));
            } else {
                self.publish(findings);
            }
            tokio::time::sleep(if self.extension.findings.is_available { CHECK_INTERVAL } else { RECHECK_INTERVAL })
                .await;
        }
    }

    async fn discover(&self) -> Result<Bytes, outbound::Error> {
        for _ in 1..ATTEMPTS {
            if let Ok(document) = self.get("").await {
                return Ok(document);
            }
        }
        self.get("").await
    }

    async fn read_openapi(&self, findings: &mut Findings) {
        if !findings.is_available {
            return;
        }
        match self.get("/openapi/v3").await {
            Ok(document) => {
                let path = self.extension.path();
                let prepare = move || documents::openapi(&document, &path).as_deref().map(openapi::Document::new);
                findings.openapi = tokio::task::spawn_blocking(prepare).await.ok().flatten();
            }
            Err(outbound::Error::Status(StatusCode::NOT_FOUND)) => findings.openapi = None,
            Err(error) => {
                tracing::warn!(name = self.name, %error, "failed to read the OpenAPI document of an APIService")
            }
        }
    }

    /// Reads the document of the group version below this prefix.
    async fn get(&self, prefix: &str) -> Result<Bytes, outbound::Error> {
        let mut request = Request::get(format!("{prefix}/{}", self.extension.path())).body(Bytes::new())?;
        proxy::identify(&UserInfo::new(USER, [MASTERS]), request.headers_mut()).expect("the names are valid");
        self.extension.client.call(Some(&self.registry), request, TIMEOUT, DOCUMENT_BYTES_MAX).await
    }

    fn publish(&mut self, findings: Findings) {
        if findings != self.extension.findings {
            self.extension.findings = findings;
            self.registry.replace_snapshot(|old| {
                let mut extensions = old.extensions().clone();
                extensions.0.insert(self.name.clone(), Arc::new(self.extension.clone()));
                old.with_extensions(extensions)
            });
        }
    }

    /// The condition for a failed check, with kube-apiserver's reasons.
    async fn explain(&self, error: &outbound::Error) -> Availability {
        let unavailable = |reason, message| Availability { status: "False", reason, message };
        let [namespace, name] = ["namespace", "name"].map(|field| str_or_empty(&self.service, &[field]));
        let (about, port) = (format!("service/{name} in {namespace:?}"), &self.service["port"]);
        let unknown = |error: &dyn std::fmt::Display| Availability {
            status: "Unknown",
            reason: "ServiceAccessError",
            message: format!("{about} cannot be checked due to: {error}"),
        };
        if error.is_of_the_store() {
            return unknown(error);
        }
        let services = self.registry.kinds().stored("", "services").and_then(|kind| kind.store().ok());
        let (outbound::Error::Service(_), Some(services)) = (error, services) else {
            let url = format!("https://{}/{}", self.extension.client.authority(), self.extension.path());
            return unavailable("FailedDiscoveryCheck", format!("failing or missing response from {url}: {error}"));
        };
        let service =
            match services.get(Some(namespace), name, ReadRevision::Any).await.and_then(|stored| stored.decode()) {
                Ok(service) => service,
                Err(StorageError::NotFound { .. }) => {
                    return unavailable("ServiceNotFound", format!("{about} is not present"));
                }
                Err(error) => return unknown(&error),
            };
        let read = outbound::read_service(&self.registry, namespace, name).await;
        let lacks_slices = read.is_ok_and(|(_, slices)| slices.is_empty());
        match items_at(&service, &["spec", "ports"]).iter().find(|one| one["port"] == *port) {
            None => unavailable("ServicePortError", format!("{about} is not listening on port {port}")),
            Some(_) if lacks_slices => {
                unavailable("EndpointsNotFound", format!("cannot find endpointslices for {about}"))
            }
            Some(port) => {
                let name = str_or_empty(port, &["name"]);
                unavailable(
                    "MissingEndpoints",
                    format!("endpointslices for {about} have no addresses with port name {name:?}"),
                )
            }
        }
    }
}
