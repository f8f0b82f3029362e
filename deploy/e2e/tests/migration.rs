//! Exports a server to the formats of kube-apiserver and kubeadm, and imports the result again.

use anyhow::{Context, Result, ensure};
use e2e::{Server, binary};
use kube::Client;
use serde_json::{Value, json};
use std::process::Command;

const HATS: &str = "/apis/example.com/v1/namespaces/default/hats";
const CORE: &str = "/api/v1/namespaces/default";

async fn send(client: &Client, method: &str, path: &str, body: &Value) -> Result<Value> {
    let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
    let body = if body.is_null() { Vec::new() } else { serde_json::to_vec(body)? };
    client.request(request.body(body)?).await.with_context(|| format!("{method} {path}"))
}

/// An object without its resourceVersion, and that.
async fn get(client: &Client, path: &str) -> Result<(Value, u64)> {
    let mut object = send(client, "GET", path, &Value::Null).await?;
    let version = object["metadata"]["resourceVersion"].take();
    Ok((object, version.as_str().context("no resourceVersion")?.parse()?))
}

fn succeeds(command: &mut Command) -> Result<()> {
    let output = command.output().context("failed to run raftsman")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

// proves: ST-35
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_certificates_and_tokens_survive_an_export_and_an_import() -> Result<()> {
    let flags = ["--secrets-encryption", "--service-account-issuer=https://old.example"];
    let mut server = Server::start_with(0, flags.map(String::from).to_vec()).await?;
    let client = server.client().await?;
    let schema = json!({"type": "object", "properties": {"color": {"type": "string"}}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
        "selectableFields": [{"jsonPath": ".color"}]});
    let definition = json!({"metadata": {"name": "hats.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "hats", "kind": "Hat"}, "versions": [version]}});
    send(&client, "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).await?;
    let service = |name| json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 30001}]}});
    let hat = json!({"apiVersion": "example.com/v1", "kind": "Hat", "metadata": {"name": "a"}, "color": "red"});
    let established = async {
        while send(&client, "GET", HATS, &Value::Null).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), established).await.context("hats are not served")?;
    let mut before = Vec::new();
    for (path, object) in [
        (format!("{CORE}/secrets"), json!({"metadata": {"name": "a"}, "stringData": {"key": "<value>"}})),
        (format!("{CORE}/serviceaccounts"), json!({"metadata": {"name": "a"}})),
        (format!("{CORE}/services"), service("a")),
        (HATS.to_owned(), hat),
    ] {
        send(&client, "POST", &path, &object).await?;
        let path = format!("{path}/a");
        before.push((get(&client, &path).await?, path));
    }
    let token = send(&client, "POST", &format!("{CORE}/serviceaccounts/a/token"), &json!({"spec": {}})).await?;

    let (folder, kubeconfig) = (tempfile::tempdir()?, std::fs::read(server.kubeconfig())?);
    let out = folder.path().join("out");
    server.restart_after(|data_dir| {
        succeeds(Command::new(binary::raftsman()?).arg("export").arg(&out).arg("--data-dir").arg(data_dir))?;
        std::fs::remove_dir_all(data_dir)?;
        let import = ["import", "snapshot.db", "--pki=pki", "--encryption-provider-config=pki/encryption.yaml"];
        succeeds(
            Command::new(binary::raftsman()?.canonicalize()?)
                .current_dir(&out)
                .args(import)
                .arg("--data-dir")
                .arg(data_dir),
        )
    })?;
    server.until_ready().await?;

    std::fs::write(folder.path().join("kubeconfig"), kubeconfig)?;
    let client = e2e::server::client_of(&folder.path().join("kubeconfig")).await?;
    for ((object, version), path) in before {
        let (now, new_version) = get(&client, &path).await?;
        assert_eq!(now, object);
        assert!(new_version > version, "{path}");
    }
    let review = json!({"spec": {"token": token["status"]["token"]}});
    let review = send(&client, "POST", "/apis/authentication.k8s.io/v1/tokenreviews", &review).await?;
    assert_eq!(review["status"]["audiences"], json!(["https://old.example"]), "{review}");
    let (red, _) = get(&client, &format!("{HATS}?fieldSelector=color%3Dred")).await?;
    assert_eq!(red["items"][0]["metadata"]["name"], "a");
    let error = send(&client, "POST", &format!("{CORE}/services"), &service("b")).await.expect_err("the port is taken");
    assert!(format!("{error:#}").contains("already allocated"), "{error:#}");
    Ok(())
}
