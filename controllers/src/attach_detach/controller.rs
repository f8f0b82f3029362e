//! Reconciles the VolumeAttachments and `status.volumesAttached` of one node at a time.

use super::plan::{UNMOUNT_WAIT_MAX, Volume, conflict};
use crate::node_lifecycle::plan::has_out_of_service_taint;
use crate::objects::{annotation, delete_exactly, is_finished, is_terminating, node_name, uid};
use crate::{Context, Informers};
use api_client::events::Level;
use api_client::volumes::{belongs_to, check_owner, claims_of_pod, distinct_claims, is_bound, volume_name};
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "attachdetach-controller";
/// Nodes without this annotation attach their volumes themselves.
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// Time between two syncs of a node that waits for a claim, an unmount or another node.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which an attachment may still be stored after its creation has failed with an unknown outcome.
const LATE_WRITE_MAX: Duration = Duration::from_secs(60);
/// Longest wait of a sync until the informer shows the earlier writes, and the time between two checks.
const INFORMER_WAIT_MAX: Duration = Duration::from_secs(1);
const INFORMER_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// All nodes share one record of writes and one worker, so that two nodes cannot get the same exclusive volume.
const ALL: Key = Key { namespace: String::new(), name: String::new() };

pub fn start(context: &Context) {
    let (queue, informers) = (Queue::new("attachdetach"), &context.informers);
    let keys = queue.clone();
    informers.pods.on_change(move |delta| {
        if !node_name(delta.object()).is_empty() && claims_of_pod(delta.object()).next().is_some() {
            keys.add(Key::new("", node_name(delta.object())));
        }
    });
    let keys = queue.clone();
    informers.nodes.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let (keys, nodes) = (queue.clone(), Arc::clone(&informers.nodes));
    informers
        .csi_drivers
        .on_change(move |_| nodes.index().list().iter().for_each(|node| keys.add(Key::of(node.as_ref()))));
    let controller = Arc::new(Controller::new(context));
    let (keys, own) = (queue.clone(), Arc::clone(&controller));
    informers.attachments.on_change(move |delta| {
        if let Delta::Deleted(attachment) = delta {
            own.unneeded.lock().remove(uid(&attachment.metadata));
            own.known.lock().remove(uid(&attachment.metadata));
        }
        keys.add(Key::new("", &delta.object().spec.node_name));
    });
    informers.attachments.queue_on_list(&informers.nodes, &queue);
    worker::start(&queue, 1, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(&key).await }
    });
}

pub(super) struct Controller {
    client: Client,
    recorder: Recorder,
    informers: Arc<Informers>,
    writes: Writes<VolumeAttachment>,
    /// Time since which no pod needs an attachment, by its uid.
    unneeded: Mutex<HashMap<String, Instant>>,
    /// By the uid of an attachment. Its PersistentVolume and its claim can be deleted before it.
    known: Mutex<HashMap<String, Known>>,
    /// By the unique name of the volume.
    uncertain: Mutex<HashMap<String, Uncertain>>,
}

/// The volume of an attachment, and the uids of the pods that used it at the last sync.
struct Known {
    volume: Volume,
    users: HashSet<String>,
}

/// An attachment that may exist although its creation failed. It keeps an exclusive volume from other nodes.
struct Uncertain {
    attachment: Key,
    node: String,
    since: Instant,
}

/// The volumes that the pods of a node need.
#[derive(Default)]
struct Needed {
    /// Volumes with their pods, by unique name.
    volumes: BTreeMap<String, (Volume, Vec<Arc<Pod>>)>,
    /// The uids of the pods that have not ended.
    active_pods: HashSet<String>,
    has_unbound_claims: bool,
}

/// All attachments by the unique name of their volume, or by `None` if it is unknown.
#[derive(Default)]
struct Holders(HashMap<Option<String>, Vec<Arc<VolumeAttachment>>>);

impl Holders {
    /// An attachment of the volume to any node.
    fn of(&self, volume: &Volume) -> Option<Arc<VolumeAttachment>> {
        let lists = [self.0.get(&Some(volume.unique_name())), self.0.get(&None)];
        lists.into_iter().flatten().flatten().find(|attachment| volume.has(attachment)).cloned()
    }
}

impl Controller {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            client: (context.client_for)(NAME),
            recorder: context.recorder.named(NAME),
            informers: Arc::clone(&context.informers),
            writes: Writes::new(&context.informers.attachments),
            unneeded: Mutex::default(),
            known: Mutex::default(),
            uncertain: Mutex::default(),
        }
    }

    pub(super) async fn reconcile(&self, key: &Key) -> Result<Next, kube::Error> {
        let node = self.informers.nodes.index().get(key);
        // A node can remove the annotation itself, but not the taint.
        if node
            .as_ref()
            .is_some_and(|node| annotation(&node.metadata, MANAGED).is_none() && !has_out_of_service_taint(node))
        {
            return Ok(Next::Wait);
        }
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        self.resolve_uncertain(&api).await;
        if !self.wait_for_informer().await {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let Needed { mut volumes, active_pods, has_unbound_claims: mut waits } = self.needed(&key.name);
        let reported =
            node.iter().flat_map(|node| &node.status).flat_map(|status| status.volumes_attached.iter().flatten());
        let reported: BTreeSet<String> = reported.map(|volume| volume.name.clone()).collect();
        let (mut attached, mut detach) = (BTreeSet::new(), Vec::new());
        for attachment in self.informers.attachments.index().on_node(&key.name) {
            let Some(volume) = self.volume_of(&attachment) else { continue };
            let pods = volumes.remove(&volume.unique_name()).map(|(_, pods)| pods).unwrap_or_default();
            if is_terminating(&attachment.metadata) {
                continue;
            }
            if self.update_users(&attachment, &volume, &pods, &active_pods) {
                self.unneeded.lock().remove(uid(&attachment.metadata));
                if !reported.contains(&volume.unique_name()) {
                    self.report_result(&attachment, &volume, &pods);
                }
            } else {
                let since =
                    *self.unneeded.lock().entry(uid(&attachment.metadata).to_owned()).or_insert_with(Instant::now);
                // The machine of a deleted node may still be writing.
                if node
                    .as_ref()
                    .map_or(since.elapsed() >= UNMOUNT_WAIT_MAX, |node| volume.may_detach(node, since.elapsed()))
                {
                    detach.push(attachment);
                    continue;
                }
                waits = true;
            }
            attached.extend(attachment.status.iter().filter(|status| status.attached).map(|_| volume.unique_name()));
        }
        let needs_check = !detach.is_empty() && !node.as_deref().is_some_and(has_out_of_service_taint);
        if let Some(node) = node.as_ref().filter(|_| attached != reported || needs_check) {
            // The status is written before detaching, so that the kubelet starts no new mounts. The patch fails if the node
            // has changed, because `volumesInUse` may then be outdated. So it is sent even if the list seems unchanged.
            // For a node that is out of service only the UID is checked; otherwise its kubelet could block the detach by
            // constantly updating the status.
            let metadata = match has_out_of_service_taint(node) {
                true => json!({ "uid": node.metadata.uid }),
                false => json!({ "resourceVersion": node.metadata.resource_version }),
            };
            let list: Value = attached.iter().map(|name| json!({ "name": name, "devicePath": "" })).collect();
            let patch = json!({ "metadata": metadata, "status": { "volumesAttached": list } });
            Api::<Node>::all(self.client.clone())
                .patch_status(&key.name, &PatchParams::default(), &Patch::Merge(patch))
                .await?;
        }
        for attachment in &detach {
            delete_exactly(&api, &attachment.metadata).await?;
            self.writes.record_deletion(&ALL, attachment);
        }
        // Computed once per node, because it reads all claims of the node's pods.
        let mut needed_elsewhere: HashMap<String, Needed> = HashMap::new();
        let mut holders: Option<Holders> = None;
        let mut rejection = None;
        for (volume, pods) in volumes.values().filter(|_| node.is_some()) {
            let other = if volume.is_shared {
                None
            } else if let Some(holder) = holders.get_or_insert_with(|| self.holders()).of(volume) {
                Some(holder.spec.node_name.clone())
            } else {
                self.uncertain_node(volume).filter(|other| *other != key.name)
            };
            let Some(other) = other else {
                match self.attach(&api, volume, &key.name).await {
                    // The rejection of one volume must not block the others of the node.
                    Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429 => {
                        // A conflict with an attachment that the informer does not show yet follows a write with a lost response.
                        let shown = self.informers.attachments.index().get(&Key::of(&volume.attachment(&key.name)));
                        if status.code != 409 || shown.is_some() {
                            self.report_failure(volume, pods, &status.message);
                        }
                        rejection = Some(kube::Error::Api(status));
                    }
                    outcome => outcome?,
                }
                continue;
            };
            let needed = needed_elsewhere.entry(other).or_insert_with_key(|other| self.needed(other));
            let users =
                needed.volumes.get(&volume.unique_name()).map(|(_, users)| users.as_slice()).unwrap_or_default();
            for pod in pods {
                let message = format!("Multi-Attach error for volume {:?} {}", volume.name, conflict(pod, users));
                self.recorder.event(pod.as_ref(), Level::Warning, "FailedAttachVolume", message);
            }
            waits = true;
        }
        if waits { Ok(Next::After(POLL_INTERVAL)) } else { rejection.map_or(Ok(Next::Wait), Err) }
    }

    /// Returns true when the informer shows all earlier writes. Their events queue only their own nodes, so with a backoff instead
    /// of this wait, only one of many nodes would continue per round.
    async fn wait_for_informer(&self) -> bool {
        let shown = async {
            while !self.writes.are_seen(&ALL) {
                tokio::time::sleep(INFORMER_CHECK_INTERVAL).await;
            }
        };
        tokio::time::timeout(INFORMER_WAIT_MAX, shown).await.is_ok()
    }

    async fn attach(&self, api: &Api<VolumeAttachment>, volume: &Volume, node: &str) -> Result<(), kube::Error> {
        let attachment = volume.attachment(node);
        let outcome = api.create(&PostParams::default(), &attachment).await;
        match &outcome {
            Ok(created) => self.writes.record(&ALL, created),
            Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 409 => {}
            Err(_) if volume.is_shared => {}
            Err(_) => {
                let uncertain =
                    Uncertain { attachment: Key::of(&attachment), node: node.to_owned(), since: Instant::now() };
                self.uncertain.lock().insert(volume.unique_name(), uncertain);
            }
        }
        outcome.map(drop)
    }

    /// Forgets the uncertain attachments that the informer shows, and reads the old ones from the API server.
    /// After a failed read the remaining ones stay uncertain, and the sync continues for other volumes.
    async fn resolve_uncertain(&self, api: &Api<VolumeAttachment>) {
        let mut old = Vec::new();
        self.uncertain.lock().retain(|volume, Uncertain { attachment, since, .. }| {
            let is_missing = self.informers.attachments.index().get(attachment).is_none();
            if is_missing && since.elapsed() >= LATE_WRITE_MAX {
                old.push((volume.clone(), attachment.name.clone()));
            }
            is_missing
        });
        for (volume, name) in old {
            match api.get_opt(&name).await {
                Ok(Some(stored)) => self.writes.record(&ALL, &stored),
                Ok(None) => {}
                Err(error) => return tracing::warn!(name, %error, "failed to read a VolumeAttachment"),
            }
            self.uncertain.lock().remove(&volume);
        }
    }

    fn uncertain_node(&self, volume: &Volume) -> Option<String> {
        self.uncertain.lock().get(&volume.unique_name()).map(|uncertain| uncertain.node.clone())
    }

    fn needed(&self, node: &str) -> Needed {
        let (mut needed, informers) = (Needed::default(), &self.informers);
        for pod in informers.pods.index().on_node(node).iter().filter(|pod| !is_finished(pod)) {
            needed.active_pods.insert(uid(&pod.metadata).to_owned());
            for own in distinct_claims(pod) {
                let claim = informers
                    .claims
                    .index()
                    .get(&Key::new(pod.metadata.namespace.clone().unwrap_or_default(), own.claim));
                let claim =
                    claim.filter(|claim| is_bound(claim) && (!own.is_ephemeral || check_owner(claim, pod).is_ok()));
                // A user can write the name of any volume into a claim.
                let volume = claim.and_then(|claim| {
                    informers
                        .volumes
                        .index()
                        .get(&Key::new("", volume_name(&claim)))
                        .filter(|volume| belongs_to(volume, &claim))
                });
                needed.has_unbound_claims |= volume.is_none();
                let Some(volume) = volume.as_deref().and_then(Volume::of) else { continue };
                let driver = informers.csi_drivers.index().get(&Key::new("", &volume.driver));
                if driver.is_none_or(|driver| driver.spec.attach_required != Some(false)) {
                    needed.volumes.entry(volume.unique_name()).or_insert((volume, Vec::new())).1.push(Arc::clone(pod));
                }
            }
        }
        needed
    }

    /// Records the pods that need an attachment, and keeps the earlier ones that are still `active`. Returns true if it has any.
    fn update_users(
        &self,
        attachment: &VolumeAttachment,
        volume: &Volume,
        pods: &[Arc<Pod>],
        active: &HashSet<String>,
    ) -> bool {
        let mut all = self.known.lock();
        let new = || Known { volume: volume.clone(), users: HashSet::new() };
        let users = &mut all.entry(uid(&attachment.metadata).to_owned()).or_insert_with(new).users;
        users.retain(|user| active.contains(user));
        users.extend(pods.iter().map(|pod| uid(&pod.metadata).to_owned()));
        !users.is_empty()
    }

    fn holders(&self) -> Holders {
        let mut holders = Holders::default();
        for attachment in self.informers.attachments.index().list() {
            let name = self.volume_of(&attachment).map(|volume| volume.unique_name());
            holders.0.entry(name).or_default().push(attachment);
        }
        holders
    }

    /// `None` for an attachment that another client has created, and if its PersistentVolume was replaced, or is gone and not
    /// in `known`.
    fn volume_of(&self, attachment: &VolumeAttachment) -> Option<Volume> {
        let key = Key::new("", attachment.spec.source.persistent_volume_name.as_ref()?);
        let stored = self.informers.volumes.index().get(&key).and_then(|volume| Volume::of(&volume));
        let known = || self.known.lock().get(uid(&attachment.metadata)).map(|known| known.volume.clone());
        // If the name now belongs to another disk, the attacher would detach that one.
        stored.or_else(known).filter(|volume| volume.has(attachment))
    }

    fn report_result(&self, attachment: &VolumeAttachment, volume: &Volume, pods: &[Arc<Pod>]) {
        let Some(status) = &attachment.status else { return };
        if status.attached {
            self.post(
                pods,
                Level::Normal,
                "SuccessfulAttachVolume",
                &format!("AttachVolume.Attach succeeded for volume {:?}", volume.name),
            );
        } else if let Some(error) = status.attach_error.as_ref().and_then(|error| error.message.as_ref()) {
            self.report_failure(volume, pods, error);
        }
    }

    fn report_failure(&self, volume: &Volume, pods: &[Arc<Pod>], error: &str) {
        let message = format!("AttachVolume.Attach failed for volume {:?} : {error}", volume.name);
        self.post(pods, Level::Warning, "FailedAttachVolume", &message);
    }

    fn post(&self, pods: &[Arc<Pod>], level: Level, reason: &str, message: &str) {
        pods.iter().for_each(|pod| self.recorder.event(pod.as_ref(), level, reason, message));
    }
}
