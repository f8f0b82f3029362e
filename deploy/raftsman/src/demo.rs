//! `raftsman demo`: runs a small Deployment and prints a page from one of its pods. The image is that of the pods' sandboxes, which
//! every node has, so nothing is downloaded.

use crate::{https, kubeconfig, status};
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const MANIFEST: &str = include_str!("../../manifests/hello.yaml");
/// The image of the manifest, without its tag.
const IMAGE_PREFIX: &str = "raftsman.local/pause:";
/// The label of the Deployment's pods.
const SELECTOR: &str = "app=hello";
/// The label of simulated nodes.
const SIMULATED_NODES: &str = "type=hollow";
/// How long the node, the Deployment and the page may take together.
const DEMO_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PAGE_PORT: u16 = 8080;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// Flags of `raftsman demo`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The server's data directory [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(demonstrate(arguments))
}

async fn demonstrate(arguments: &Arguments) -> Result<()> {
    let deadline = Instant::now() + DEMO_TIMEOUT;
    let (data_dir, _) = status::find(arguments.data_dir.as_deref())?;
    let client = https::client(kubeconfig::read(&kubeconfig::path(&data_dir)).await?)?;
    let nodes: Api<Node> = Api::all(client.clone());
    let deployments: Api<Deployment> = Api::default_namespaced(client.clone());
    let pods: Api<Pod> = Api::default_namespaced(client);

    wait(deadline, "no node is Ready", async || {
        let nodes = nodes.list(&ListParams::default()).await?;
        Ok(nodes.items.iter().any(is_ready).then_some(()))
    })
    .await?;
    let wanted: Deployment = serde_saphyr::from_str(MANIFEST)?;
    let name = wanted.name_any();
    match deployments.get_opt(&name).await? {
        None => deployments.create(&PostParams::default(), &wanted).await?,
        Some(found) if is_demo(&found) => {
            deployments.patch(&name, &PatchParams::default(), &Patch::Merge(&wanted)).await?
        }
        Some(_) => {
            println!(
                "deployment.apps/{name} exists with other images; it is left unchanged, and the demo does not run"
            );
            return Ok(());
        }
    };
    wait(deadline, "the Deployment is not available", async || {
        Ok(is_available(&deployments.get(&name).await?).then_some(()))
    })
    .await?;
    println!("deployment.apps/{name} is available");

    // The status of the pods can be from before a restart of the machine. A page proves that they run.
    let simulated = nodes.list(&ListParams::default().labels(SIMULATED_NODES)).await?;
    let page = wait(deadline, "no pod responds", async || {
        for pod in pods.list(&ListParams::default().labels(SELECTOR)).await? {
            let Some((node, address)) = place(&pod) else { continue };
            if simulated.items.iter().any(|simulated| simulated.name_any() == node) {
                return Ok(Some(format!("{} runs on the simulated node {node}", pod.name_any())));
            }
            let page = timeout(PAGE_TIMEOUT, get(&address)).await.context("no response")??;
            return Ok(Some(format!("{} on the node {node} responds: {page}", pod.name_any())));
        }
        Ok(None)
    });
    println!("{}", page.await?);
    Ok(())
}

/// Polls until there is a result. Errors count as no result, since the server and the pods may just be starting.
async fn wait<T>(deadline: Instant, what: &str, check: impl AsyncFn() -> Result<Option<T>>) -> Result<T> {
    loop {
        let error = match check().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if Instant::now() >= deadline {
            let what = format!("{what} after {} s", DEMO_TIMEOUT.as_secs());
            return Err(match error {
                Some(error) => error.context(what),
                None => anyhow!(what),
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// False for the Deployment of a user that has the same name.
fn is_demo(deployment: &Deployment) -> bool {
    let mut containers = deployment.spec.template.spec.iter().flat_map(|spec| &spec.containers);
    containers.all(|container| container.image.as_deref().is_some_and(|image| image.starts_with(IMAGE_PREFIX)))
}

fn is_available(deployment: &Deployment) -> bool {
    let replicas = deployment.spec.replicas;
    deployment.status.as_ref().is_some_and(|status| {
        status.observed_generation == deployment.metadata.generation && status.available_replicas == replicas
    })
}

/// Node and address of a running pod.
fn place(pod: &Pod) -> Option<(String, String)> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    Some((pod.spec.as_ref()?.node_name.clone()?, status.pod_ip.clone()?))
}

/// The page that a pod serves.
async fn get(address: &str) -> Result<String> {
    let address: IpAddr = address.parse()?;
    let mut stream = TcpStream::connect((address, PAGE_PORT)).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut response = Vec::new();
    stream.take(PAGE_BYTES_MAX).read_to_end(&mut response).await?;
    printable_page(&String::from_utf8_lossy(&response))
}

/// Escapes control characters, because any pod with the label of the demo can be the sender.
fn printable_page(response: &str) -> Result<String> {
    match response.split_once("\r\n\r\n") {
        Some((head, page)) if head.contains(" 200 ") => Ok(page.trim().escape_debug().to_string()),
        _ => bail!("unexpected response {response:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_cannot_control_the_terminal() {
        assert_eq!(printable_page("HTTP/1.0 200 OK\r\n\r\nHello\x1b[2J\n").unwrap(), r"Hello\u{1b}[2J");
    }
}
