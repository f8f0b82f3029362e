//! Tests of controllers through the API of a running server.

#[path = "controllers/disruptions.rs"]
mod disruptions;
#[path = "controllers/limits.rs"]
mod limits;
#[path = "controllers/maintenance.rs"]
mod maintenance;
#[path = "controllers/scheduling.rs"]
mod scheduling;

use anyhow::{Context, Result, ensure};
use e2e::Server;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, Secret, ServiceAccount};
use k8s_openapi::serde::Serialize;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::wait::await_condition;
use kube::{Api, Client};
use serde_json::{Value, json};
use std::fmt::Debug;
use std::time::Duration;

/// Maximum time for each step. Debug builds on a busy machine are slow.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until `wanted` is true for the object with this name, or for `None` if it does not exist.
async fn until<K>(api: &Api<K>, name: &str, wanted: impl Fn(Option<&K>) -> bool) -> Result<Option<K>>
where
    K: kube::Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let wait = async {
        loop {
            match await_condition(api.clone(), name, |object: Option<&K>| wanted(object)).await {
                Ok(object) => return object,
                // The client ends a watch that is silent for some time.
                Err(error) => eprintln!("failed to watch {name}: {error}; retrying"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.with_context(|| format!("timed out waiting for {name}"))
}

async fn create<K>(api: &Api<K>, object: Value) -> Result<K>
where
    K: Clone + Debug + DeserializeOwned + Serialize,
{
    Ok(api.create(&PostParams::default(), &serde_json::from_value(object)?).await?)
}

fn message(namespace: &Namespace, type_: &str) -> Option<String> {
    let conditions = namespace.status.as_ref()?.conditions.as_ref()?;
    let condition = conditions.iter().find(|condition| condition.type_ == type_ && condition.status == "True")?;
    condition.message.clone()
}

// proves: CT-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_namespace_removes_pods_first_and_reports_remaining_objects() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let (pods, maps) = (Api::<Pod>::namespaced(client.clone(), "n"), Api::<ConfigMap>::namespaced(client.clone(), "n"));
    create(&namespaces, json!({"metadata": {"name": "n"}})).await?;
    let held = |name: &str| json!({"name": name, "finalizers": ["example.com/keep"]});
    create(&maps, json!({"metadata": held("m")})).await?;
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "n");
    until(&accounts, "default", |account| account.is_some()).await?;
    create(&pods, json!({"metadata": held("p"), "spec": {"containers": [{"name": "c", "image": "busybox"}]}})).await?;
    namespaces.delete("n", &DeleteParams::default()).await?;

    let remaining = "NamespaceContentRemaining";
    let pending =
        until(&namespaces, "n", |namespace| namespace.is_some_and(|namespace| message(namespace, remaining).is_some()));
    let namespace = pending.await?.context("the namespace is gone")?;
    let only_pods = "Some resources are remaining: pods. has 1 resource instances";
    ensure!(message(&namespace, remaining).as_deref() == Some(only_pods), "{namespace:?}");
    let map = maps.get("m").await?;
    ensure!(map.metadata.deletion_timestamp.is_none(), "deleted before the pods: {map:?}");

    release(&pods, "p").await?;
    let wanted = "Some resources are remaining: configmaps. has 1 resource instances";
    let last = until(&namespaces, "n", |namespace| {
        namespace.is_some_and(|namespace| message(namespace, remaining).as_deref() == Some(wanted))
    });
    let namespace = last.await?.context("the namespace is gone")?;
    let finalizers = "Some content in the namespace has finalizers remaining: example.com/keep in 1 resource instances";
    ensure!(message(&namespace, "NamespaceFinalizersRemaining").as_deref() == Some(finalizers), "{namespace:?}");
    release(&maps, "m").await?;
    until(&namespaces, "n", |namespace| namespace.is_none()).await?;
    Ok(())
}

// proves: CT-09
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_one_pod_of_a_cycle_of_owners_deletes_all_of_them() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    until(&Api::<ServiceAccount>::namespaced(client, "default"), "default", |account| account.is_some()).await?;
    let names = ["pod1", "pod2", "pod3"];
    let mut uids = Vec::new();
    for name in names {
        let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": "busybox"}]});
        uids.push(create(&pods, json!({"metadata": {"name": name}, "spec": spec})).await?.metadata.uid);
    }
    for (index, name) in names.iter().enumerate() {
        let owner = (index + 2) % 3;
        let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": names[owner], "uid": uids[owner],
            "controller": true, "blockOwnerDeletion": true});
        let patch = Patch::Strategic(json!({"metadata": {"ownerReferences": [reference]}}));
        pods.patch(name, &PatchParams::default(), &patch).await?;
    }
    pods.delete("pod1", &DeleteParams::foreground()).await?;
    for name in names {
        until(&pods, name, |pod| pod.is_none()).await?;
    }
    Ok(())
}

async fn release<K>(api: &Api<K>, name: &str) -> Result<()>
where
    K: Clone + Debug + DeserializeOwned,
{
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    api.patch(name, &PatchParams::default(), &patch).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_secret_gets_a_valid_token_and_is_deleted_with_its_service_account() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "default");
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "default");
    create(&accounts, json!({"metadata": {"name": "bot"}})).await?;
    let token_of = |account: &str| {
        json!({"metadata": {"name": format!("{account}-token"), "annotations": {"kubernetes.io/service-account.name": account}},
            "type": "kubernetes.io/service-account-token"})
    };
    create(&secrets, token_of("bot")).await?;
    create(&secrets, token_of("nobody")).await?;
    let filled = until(&secrets, "bot-token", |secret| {
        secret.and_then(|secret| secret.data.as_ref()).is_some_and(|data| data.len() == 3)
    });
    let secret = filled.await?.context("the secret is gone")?;
    let token = secret.data.context("no data")?.remove("token").context("no token")?;
    let who = whoami(&client, &String::from_utf8(token.0)?).await?;
    ensure!(who == "system:serviceaccount:default:bot", "{who}");
    until(&secrets, "nobody-token", |secret| secret.is_none()).await?;
    accounts.delete("bot", &DeleteParams::default()).await?;
    until(&secrets, "bot-token", |secret| secret.is_none()).await?;
    Ok(())
}

/// The user name of a token, from a TokenReview.
async fn whoami(client: &Client, token: &str) -> Result<String> {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let api: Api<k8s_openapi::api::authentication::v1::TokenReview> = Api::all(client.clone());
    let review = create(&api, review).await?;
    let status = review.status.context("no status")?;
    Ok(status.user.and_then(|user| user.username).unwrap_or_default())
}

fn has_condition(job: Option<&Job>, kind: &str) -> bool {
    let conditions = job.and_then(|job| job.status.as_ref()?.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == kind && condition.status == "True")
}

// proves: CT-06, CT-08
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_survives_a_crash_counts_each_pod_once_and_is_deleted_after_its_time_to_live() -> Result<()> {
    let mut server = Server::start(2).await?;
    let client = server.client().await?;
    let (jobs, pods): (Api<Job>, Api<Pod>) = (Api::default_namespaced(client.clone()), Api::default_namespaced(client));
    until(&Api::<ServiceAccount>::default_namespaced(server.client().await?), "default", |one| one.is_some()).await?;
    // The containers end after two seconds.
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "exit:0:2"}]}});
    let spec = json!({"completionMode": "Indexed", "completions": 5, "parallelism": 3, "template": template});
    create(&jobs, json!({"metadata": {"name": "five"}, "spec": spec})).await?;
    let one_ended = |job: Option<&Job>| {
        job.and_then(|job| job.status.as_ref()).is_some_and(|status| status.completed_indexes.is_some())
    };
    until(&jobs, "five", one_ended).await?;
    server.crash()?;
    server.until_ready().await?;

    let job = until(&jobs, "five", |job| has_condition(job, "Complete")).await?.context("the Job is gone")?;
    let status = job.status.context("no status")?;
    ensure!(status.completed_indexes.as_deref() == Some("0-4"), "{status:?}");
    ensure!((status.succeeded, status.active, status.terminating) == (Some(5), None, Some(0)), "{status:?}");
    let ended = pods.list(&ListParams::default().labels("batch.kubernetes.io/job-name=five")).await?.items;
    ensure!(ended.iter().all(|pod| pod.metadata.finalizers.is_none()), "{ended:?}");

    let patch = Patch::Merge(json!({"spec": {"ttlSecondsAfterFinished": 1}}));
    jobs.patch("five", &PatchParams::default(), &patch).await?;
    until(&jobs, "five", |job| job.is_none()).await?;
    for pod in ended {
        until(&pods, pod.metadata.name.as_deref().context("no name")?, |pod| pod.is_none()).await?;
    }
    Ok(())
}

/// True if a Job has this number of active pods and no terminating ones.
fn has_active(job: Option<&Job>, count: i32) -> bool {
    let status = job.and_then(|job| job.status.as_ref());
    status.is_some_and(|status| status.active.unwrap_or(0) == count && status.terminating == Some(0))
}

// proves: CT-06
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_job_deletes_its_pods_and_a_deleted_one_leaves_none_behind() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let (jobs, pods): (Api<Job>, Api<Pod>) = (Api::default_namespaced(client.clone()), Api::default_namespaced(client));
    until(&Api::<ServiceAccount>::default_namespaced(server.client().await?), "default", |one| one.is_some()).await?;
    // Pods are replaced only after they have ended, also those that never started because their image is missing.
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "missing"}]}});
    let spec = json!({"podReplacementPolicy": "Failed", "template": template});
    create(&jobs, json!({"metadata": {"name": "slow"}, "spec": spec})).await?;
    let all = ListParams::default().labels("batch.kubernetes.io/job-name=slow");
    until(&jobs, "slow", |job| has_active(job, 1)).await?;
    let first = pods.list(&all).await?.items.pop().context("no pod")?.metadata.name.context("no name")?;
    pods.delete(&first, &DeleteParams::default()).await?;
    until(&pods, &first, |pod| pod.is_none()).await?;
    let has_failed = |job: Option<&Job>| job.and_then(|job| job.status.as_ref()?.failed) == Some(1);
    until(&jobs, "slow", |job| has_active(job, 1) && has_failed(job)).await?;

    let suspend = |suspend: bool| Patch::Merge(json!({"spec": {"suspend": suspend}}));
    jobs.patch("slow", &PatchParams::default(), &suspend(true)).await?;
    until(&jobs, "slow", |job| has_condition(job, "Suspended") && has_active(job, 0)).await?;
    jobs.patch("slow", &PatchParams::default(), &suspend(false)).await?;
    until(&jobs, "slow", |job| !has_condition(job, "Suspended") && has_active(job, 1)).await?;
    let left = pods.list(&all).await?.items;
    jobs.delete("slow", &DeleteParams::background()).await?;
    for pod in left {
        until(&pods, pod.metadata.name.as_deref().context("no name")?, |pod| pod.is_none()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_with_a_limit_per_index_does_not_keep_its_namespace() -> Result<()> {
    let server = Server::start(0).await?;
    let client = server.client().await?;
    let (namespaces, jobs) = (Api::<Namespace>::all(client.clone()), Api::<Job>::namespaced(client.clone(), "n"));
    create(&namespaces, json!({"metadata": {"name": "n"}})).await?;
    until(&Api::<ServiceAccount>::namespaced(client, "n"), "default", |account| account.is_some()).await?;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "busybox"}]}});
    let spec = json!({"completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": 2, "template": template});
    create(&jobs, json!({"metadata": {"name": "j"}, "spec": spec})).await?;
    until(&jobs, "j", |job| has_active(job, 1)).await?;
    namespaces.delete("n", &DeleteParams::default()).await?;
    until(&namespaces, "n", |namespace| namespace.is_none()).await.map(drop)
}
