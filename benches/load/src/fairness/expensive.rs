//! Requests that are short, but take the server milliseconds. No limit on sizes applies to them.

use super::users::post;
use crate::connection::{Connection, JSON};
use anyhow::Result;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use clap::ValueEnum;
use http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;

/// The namespace of the busy user. The service accounts of one namespace share their limits.
pub(super) const NAMESPACE: &str = "busy";
/// Concurrent requests on each connection; the server allows no more.
pub(super) const STREAMS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Expensive {
    /// Tables of a NetworkPolicy whose selector has 2,500 labels
    Reads,
    /// Dry runs of a ResourceClaim whose selector has two large regular expressions
    Writes,
    /// Forged tokens of 4 KB, on connections that are already authenticated
    Tokens,
    /// Proxy requests to a pod that sends 16,000 informational responses first; needs `sudo unshare --net`
    Proxies,
}

/// The request that the busy user repeats.
#[derive(Clone)]
pub(super) struct Repeated {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) accept: &'static str,
    pub(super) body: Bytes,
    pub(super) status: StatusCode,
    /// Replaces the token of the user.
    pub(super) token: Option<String>,
}

impl Repeated {
    pub(super) fn get(path: String, accept: &'static str) -> Self {
        Self { method: Method::GET, path, accept, body: Bytes::new(), status: StatusCode::OK, token: None }
    }
}

impl Expensive {
    /// Returns the request, and creates the object that it needs. A pod runs in `tasks`.
    pub(super) async fn prepare(self, admin: &mut Connection, tasks: &mut JoinSet<()>) -> Result<Repeated> {
        match self {
            Self::Reads => {
                let path = format!("/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/networkpolicies");
                let labels: Map<_, _> = (0..2_500).map(|number| (format!("l{number}"), Value::from(""))).collect();
                let policy = json!({ "metadata": { "name": "a", "managedFields": [{}] },
                    "spec": { "podSelector": { "matchLabels": labels } } });
                post(admin, &path, &policy).await?;
                let path = format!("{path}/a?resourceVersion=0&includeObject=None");
                Ok(Repeated::get(path, "application/json;as=Table;g=meta.k8s.io;v=v1"))
            }
            Self::Writes => {
                let path = format!("/apis/resource.k8s.io/v1/namespaces/{NAMESPACE}/resourceclaims?dryRun=All");
                let selector = json!({ "cel": { "expression": "''.matches('.{1000}') || ''.matches('.{1000}')" } });
                let request = json!({ "name": "a", "exactly": { "deviceClassName": "a", "selectors": [selector] } });
                let claim = json!({ "metadata": { "name": "a" }, "spec": { "devices": { "requests": [request] } } });
                let body = claim.to_string().into();
                Ok(Repeated { method: Method::POST, body, status: StatusCode::CREATED, ..Repeated::get(path, JSON) })
            }
            Self::Tokens => {
                let header = json!({ "alg": "ES256", "padding": vec![[[0]]; 450] }).to_string();
                let parts = [header.as_bytes(), br#"{"iss":"kubernetes/serviceaccount"}"#, &[1; 64]];
                let token = Some(parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join("."));
                Ok(Repeated { token, status: StatusCode::UNAUTHORIZED, ..Repeated::get("/api".to_owned(), JSON) })
            }
            Self::Proxies => Ok(Repeated::get(super::backend::start(admin, tasks).await?, JSON)),
        }
    }
}
