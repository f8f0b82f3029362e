//! Users for the measurement: service accounts with tokens.

use crate::connection::Connection;
use crate::kubeconfig::Target;
use crate::server::NAMESPACE;
use anyhow::{Context, Result, ensure};
use http::Method;
use serde_json::{Value, json};

/// Creates service accounts that may read pods, and returns the server for each of them.
pub(crate) async fn create(target: &Target, admin: &mut Connection, count: usize) -> Result<Vec<Target>> {
    create_with_role(target, admin, NAMESPACE, "view", count).await
}

/// Creates a namespace with a service account that may change its objects.
pub(super) async fn create_tenant(target: &Target, admin: &mut Connection, namespace: &str) -> Result<Target> {
    post(admin, "/api/v1/namespaces", &json!({ "metadata": { "name": namespace } })).await?;
    create_with_role(target, admin, namespace, "edit", 1).await?.pop().context("there is one user")
}

async fn create_with_role(
    target: &Target,
    admin: &mut Connection,
    namespace: &str,
    role: &str,
    count: usize,
) -> Result<Vec<Target>> {
    let group = format!("system:serviceaccounts:{namespace}");
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": { "name": role },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": group }],
    });
    let bindings = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings");
    post(admin, &bindings, &binding).await?;
    let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
    let mut users = Vec::with_capacity(count);
    for at in 0..count {
        let name = format!("user-{at}");
        post(admin, &accounts, &json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "name": name } }))
            .await?;
        let request = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {} });
        let response = post(admin, &format!("{accounts}/{name}/token"), &request).await?;
        let token = response["status"]["token"].as_str().context("the response has no token")?;
        users.push(target.with_token(token.to_owned()));
    }
    Ok(users)
}

pub(super) async fn post(admin: &mut Connection, path: &str, object: &Value) -> Result<Value> {
    let (status, body) = admin.fetch(Method::POST, path, object.to_string().into()).await?;
    ensure!(status.is_success(), "{path}: {status}: {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}
