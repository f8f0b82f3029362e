//! Revisions of a workload's template (ControllerRevisions), which `kubectl rollout` lists and restores.

use crate::deployment::template;
use crate::objects::{Labels, controller_reference, ignore_gone_or_changed, name, uid};
use crate::ownership;
use api_client::cached::{pack, unpack};
use api_client::events::Level;
use api_client::{Index, Recorder};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Status;
use kube::{Api, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fmt::Debug;
use std::sync::Arc;

/// Hash collisions of one workload; a further one is an error with an event. Every new revision collides if a webhook changes its
/// data. kube-controller-manager then creates revisions without end.
const COLLISIONS_MAX: i32 = 100;

/// The fields of a workload that determine its revisions.
pub(crate) struct Source<'a> {
    pub selector: &'a LabelSelector,
    pub template: &'a PodTemplateSpec,
    /// Number of templates so far whose hash another template had.
    pub collisions: i32,
    /// Label of a revision that gets the hash.
    pub hash_label: &'static str,
}

/// The current revision of a workload and the older ones.
#[derive(Debug)]
pub(crate) struct History {
    pub current: Arc<ControllerRevision>,
    /// The oldest one first.
    pub old: Vec<Arc<ControllerRevision>>,
}

impl History {
    /// Removes and returns the old revisions that have the same data as the current one.
    pub(crate) fn take_duplicates(&mut self) -> Vec<Arc<ControllerRevision>> {
        // The current revision is not packed if it is the response to a write.
        let mut data = self.current.data.0.clone();
        pack(&mut data);
        self.old.extract_if(.., |revision| revision.data.0 == data).collect()
    }
}

/// Result of the search for the current revision.
#[derive(Debug)]
enum Found {
    /// The current template has no revision yet; it gets this one. The others are the old ones.
    Missing(Box<ControllerRevision>, Vec<Arc<ControllerRevision>>),
    /// The current template has a revision. It gets the new number if the workload returned to an older template.
    Current(History, Option<i64>),
}

/// A revision could not be created, because another template has the same hash.
#[derive(Debug)]
pub(crate) struct Collision;

/// Finds or creates the revision of the workload's template. Adopts revisions without an owner.
///
/// # Errors
/// The outer error is that of the server. [`Collision`] means that the workload's number of collisions must grow.
pub(crate) async fn current<O>(
    owner: &O,
    owners: &Api<O>,
    source: &Source<'_>,
    index: &Index<ControllerRevision>,
    api: &Api<ControllerRevision>,
) -> Result<Result<History, Collision>, kube::Error>
where
    O: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
    let candidates = index.claimable(namespace, uid(owner.meta()));
    let revisions = ownership::claim_all(owner, owners, Some(source.selector), candidates, api).await?;
    write_current(find(owner, source, revisions).await, api).await
}

/// Returns the workload's number of collisions after another [`Collision`].
///
/// # Errors
/// The number has reached its limit. An event reports that.
pub(crate) fn count_collision<O: Resource<DynamicType = ()>>(
    owner: &O,
    collisions: i32,
    recorder: &Recorder,
) -> Result<i32, kube::Error> {
    if collisions < COLLISIONS_MAX {
        return Ok(collisions + 1);
    }
    let message = "Failed to create a ControllerRevision: too many hash collisions";
    recorder.event(owner, Level::Warning, "FailedCreate", message);
    Err(kube::Error::Api(Status::failure(message, "Conflict").with_code(409).boxed()))
}

/// Finds the revision with the workload's template.
async fn find<O: Resource<DynamicType = ()>>(
    owner: &O,
    source: &Source<'_>,
    mut revisions: Vec<Arc<ControllerRevision>>,
) -> Found {
    let template = source.template;
    revisions.sort_by_key(|revision| {
        (number(revision), revision.metadata.creation_timestamp.clone(), revision.metadata.name.clone())
    });
    let data = data(template);
    let last = revisions.last().map_or(0, |revision| number(revision));
    let Some(at) = position_of(template, &data, &revisions).await else {
        let hash = template::hash(template, source.collisions);
        let mut labels: Labels =
            template.metadata.as_ref().and_then(|metadata| metadata.labels.clone()).unwrap_or_default();
        labels.insert(source.hash_label.to_owned(), hash.clone());
        let new = ControllerRevision {
            metadata: ObjectMeta {
                name: Some(format!("{}-{hash}", name(owner.meta()))),
                namespace: owner.meta().namespace.clone(),
                labels: Some(labels),
                annotations: owner.meta().annotations.clone(),
                owner_references: Some(vec![controller_reference(owner)]),
                ..ObjectMeta::default()
            },
            data: RawExtension(data),
            revision: Some(last.saturating_add(1)),
        };
        return Found::Missing(Box::new(new), revisions);
    };
    let current = revisions.remove(at);
    let renumbered = (number(&current) < last).then(|| last.saturating_add(1));
    Found::Current(History { current, old: revisions }, renumbered)
}

/// Position of the last revision with the template, whose encoding is `data`. Yields after each revision, which can decode to 30 MB.
async fn position_of(template: &PodTemplateSpec, data: &Value, revisions: &[Arc<ControllerRevision>]) -> Option<usize> {
    let mut packed = data.clone();
    pack(&mut packed);
    for (at, revision) in revisions.iter().enumerate().rev() {
        if revision.data.0 == packed {
            return Some(at);
        }
        tokio::task::yield_now().await;
    }
    // Other controllers encode the same template differently: before 1.34, kube-controller-manager wrote `creationTimestamp: null`.
    for (at, revision) in revisions.iter().enumerate().rev() {
        if template_of(revision).as_ref() == Some(template) {
            return Some(at);
        }
        tokio::task::yield_now().await;
    }
    None
}

/// Creates or renumbers the current revision.
async fn write_current(found: Found, api: &Api<ControllerRevision>) -> Result<Result<History, Collision>, kube::Error> {
    match found {
        Found::Current(mut history, Some(number)) => {
            let patch = json!({"metadata": {"uid": uid(&history.current.metadata)}, "revision": number});
            let own = name(&history.current.metadata);
            history.current = Arc::new(api.patch(own, &PatchParams::default(), &Patch::Merge(patch)).await?);
            Ok(Ok(history))
        }
        Found::Current(history, None) => Ok(Ok(history)),
        Found::Missing(new, old) => match api.create(&PostParams::default(), &new).await {
            Ok(current) => Ok(Ok(History { current: Arc::new(current), old })),
            Err(kube::Error::Api(error)) if error.code == 409 => {
                // Either this controller created it and the informer does not show it yet, or another template has this hash.
                let existing = api.get(name(&new.metadata)).await?;
                // The owner does not matter, as in kube-controller-manager. If the selector excludes the hash label, every new
                // revision is released, and another workload can adopt it.
                if existing.data.0 == new.data.0 {
                    return Ok(Ok(History { current: Arc::new(existing), old }));
                }
                Ok(Err(Collision))
            }
            Err(error) => Err(error),
        },
    }
}

/// Deletes the oldest revisions above the limit, except those of existing pods.
pub(crate) async fn clean_up(
    history: &History,
    limit: Option<i32>,
    in_use: &HashSet<&str>,
    api: &Api<ControllerRevision>,
) -> Result<(), kube::Error> {
    for revision in surplus(history, limit, in_use) {
        delete(revision, api).await?;
    }
    Ok(())
}

pub(crate) async fn delete(revision: &ControllerRevision, api: &Api<ControllerRevision>) -> Result<(), kube::Error> {
    let preconditions = Preconditions { uid: revision.metadata.uid.clone(), resource_version: None };
    let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
    ignore_gone_or_changed(api.delete(name(&revision.metadata), &parameters).await)
}

/// The revisions to delete. A negative limit keeps all.
fn surplus<'a>(
    history: &'a History,
    limit: Option<i32>,
    in_use: &'a HashSet<&str>,
) -> impl Iterator<Item = &'a Arc<ControllerRevision>> {
    let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let is_free = |revision: &&Arc<ControllerRevision>| {
        let labels = revision.metadata.labels.iter().flat_map(|labels| labels.values());
        !labels.chain(&revision.metadata.name).any(|value| in_use.contains(value.as_str()))
    };
    history.old.iter().filter(is_free).take(history.old.len().saturating_sub(limit))
}

fn number(revision: &ControllerRevision) -> i64 {
    revision.revision.unwrap_or(0)
}

/// The pod template that a revision restores.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut data = revision.data.0.clone();
    unpack(&mut data);
    // Unknown fields such as `$patch` are ignored.
    PodTemplateSpec::deserialize(data.pointer("/spec/template")?).ok()
}

/// A strategic merge patch that restores the template.
fn data(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).expect("a template has string keys only");
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;
    use api_client::testing::Server;
    use k8s_openapi::api::apps::v1::DaemonSet;

    fn template(image: &str) -> PodTemplateSpec {
        let spec = json!({"containers": [{"name": "c", "image": image}]});
        serde_json::from_value(json!({"metadata": {"labels": {"app": "a"}}, "spec": spec})).unwrap()
    }

    fn revision(image: &str, number: i64) -> Arc<ControllerRevision> {
        Arc::new(ControllerRevision {
            metadata: ObjectMeta { name: Some(format!("r{number}")), ..ObjectMeta::default() },
            data: RawExtension(data(&template(image))),
            revision: Some(number),
        })
    }

    async fn search(image: &str, revisions: &[Arc<ControllerRevision>]) -> Found {
        let owner: DaemonSet = serde_json::from_value(json!({"metadata": {"name": "d", "uid": "u"}})).unwrap();
        let (selector, template) = (LabelSelector::default(), template(image));
        let source = Source { selector: &selector, template: &template, collisions: 0, hash_label: "hash" };
        find(&owner, &source, revisions.to_vec()).await
    }

    // proves: CT-05
    #[tokio::test]
    async fn a_template_has_one_revision_whose_number_grows_with_each_return() {
        let revisions = [revision("a", 1), revision("b", 2)];
        let Found::Missing(new, _) = search("c", &revisions).await else { panic!("there is none yet") };
        assert_eq!(
            (new.revision, new.metadata.name.as_ref()),
            (Some(3), Some(&format!("d-{}", new.metadata.labels.as_ref().unwrap()["hash"])))
        );
        let Found::Current(history, None) = search("b", &revisions).await else { panic!("it is the newest one") };
        assert_eq!((number(&history.current), history.old.len()), (2, 1));
        assert!(matches!(search("a", &revisions).await, Found::Current(_, Some(3))));
    }

    #[tokio::test]
    async fn a_revision_of_an_older_kube_controller_manager_is_recognized() {
        let mut old = ControllerRevision::clone(&revision("a", 1));
        old.data.0["spec"]["template"]["metadata"]["creationTimestamp"] = Value::Null;
        assert!(matches!(search("a", &[Arc::new(old)]).await, Found::Current(_, None)));
    }

    #[tokio::test]
    async fn a_revision_that_the_selector_does_not_match_is_no_collision() {
        let server = Server::default();
        let (owners, api) = (Api::namespaced(server.client(), "a"), Api::namespaced(server.client(), "a"));
        let informers = crate::Informers::detached();
        let owner: DaemonSet = typed(json!({"metadata": {"name": "d", "namespace": "a", "uid": "u"}}));
        let selector: LabelSelector = typed(json!({"matchExpressions": [{"key": "hash", "operator": "DoesNotExist"}]}));
        let template = template("a");
        let source = Source { selector: &selector, template: &template, collisions: 0, hash_label: "hash" };
        for _ in 0..3 {
            let found = current(&owner, &owners, &source, informers.revisions.index(), &api).await.unwrap();
            informers.revisions.apply(ControllerRevision::clone(&found.unwrap().current));
        }
        assert_eq!(server.objects().len(), 1);
    }

    #[tokio::test]
    async fn a_revision_that_another_workload_has_adopted_is_no_collision() {
        let server = Server::default();
        let (owners, api) = (Api::namespaced(server.client(), "a"), Api::namespaced(server.client(), "a"));
        let informers = crate::Informers::detached();
        let owner: DaemonSet = typed(json!({"metadata": {"name": "d", "namespace": "a", "uid": "u"}}));
        let (selector, template) = (LabelSelector::default(), template("a"));
        let source = Source { selector: &selector, template: &template, collisions: 0, hash_label: "hash" };
        current(&owner, &owners, &source, informers.revisions.index(), &api).await.unwrap().unwrap();
        let (path, mut adopted) = server.objects().remove(0);
        adopted["metadata"]["ownerReferences"][0]["uid"] = json!("other");
        server.put(&path, adopted);
        assert!(current(&owner, &owners, &source, informers.revisions.index(), &api).await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn the_old_revisions_of_a_new_template_are_in_order() {
        let Found::Missing(_, old) = search("d", &[revision("b", 2), revision("c", 3), revision("a", 1)]).await else {
            panic!("there is none yet")
        };
        assert_eq!(old.iter().map(|one| number(one)).collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn the_oldest_revisions_without_pods_are_surplus() {
        let old = [1, 2, 3, 4].map(|number| revision("a", number)).to_vec();
        let history = History { current: revision("b", 5), old };
        let in_use = HashSet::from(["r1"]);
        let names = |limit| surplus(&history, Some(limit), &in_use).map(|one| number(one)).collect::<Vec<_>>();
        assert_eq!((names(2), names(4), names(-1), names(0)), (vec![2, 3], vec![], vec![], vec![2, 3, 4]));
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_revisions_of_a_search() {
        let server = Server::default();
        let (owners, api) = (Api::namespaced(server.client(), "a"), Api::namespaced(server.client(), "a"));
        let informers = crate::Informers::detached();
        let owner: DaemonSet = typed(json!({"metadata": {"name": "d", "namespace": "a", "uid": "u"}}));
        for number in 0..50 {
            let mut old = ControllerRevision::clone(&revision("old", number));
            old.metadata.namespace = Some("a".to_owned());
            old.metadata.owner_references = Some(vec![controller_reference(&owner)]);
            informers.revisions.apply(old);
        }
        let (selector, template) = (LabelSelector::default(), template("new"));
        let source = Source { selector: &selector, template: &template, collisions: 0, hash_label: "hash" };
        let (outcome, polls) =
            crate::testing::count_polls(current(&owner, &owners, &source, informers.revisions.index(), &api)).await;
        assert_eq!(outcome.unwrap().unwrap().old.len(), 50);
        assert!(polls > 50, "{polls}");
    }

    #[tokio::test]
    async fn a_packed_revision_is_found_and_restores_its_template() {
        let mut packed = ControllerRevision::clone(&revision("a", 1));
        api_client::Cached::trim(&mut packed);
        assert_eq!(template_of(&packed), Some(template("a")));
        assert!(matches!(search("a", &[Arc::new(packed)]).await, Found::Current(_, None)));
    }
}
