//! Watches claims, volumes and classes, and carries out the steps.

use super::binding::{bound_claim, bound_volume, claim_with_phase, unbound_volume, volume_with_phase};
use super::plan::{self, ClaimState, ClaimStep, VolumeStep};
use crate::Context;
use crate::objects::{created, ignore_gone_or_changed, name};
use api_client::errors::none_if_invalid_name;
use api_client::events::Level;
use api_client::volumes::{self, FINALIZER, PROVISIONER, SELECTED_NODE, annotation, claim_of, node_of_volume};
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Api, Client};
use std::sync::Arc;
use std::time::Duration;

/// As in kube-controller-manager. A volume is thus never given to two claims at the same time.
const WORKERS: usize = 1;
/// Time after which a volume is checked again if its claim does not name it yet. When such a claim is deleted, its event does not
/// lead to the volume (kube-controller-manager: `--pvclaimbinder-sync-period`).
/// Also the longest backoff after a failed sync.
const BINDING_CHECK: Duration = Duration::from_secs(15);
const NAME: &str = "persistent-volume-binder";
/// Source of the events.
const COMPONENT: &str = "persistentvolume-controller";
const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
/// Time after which a claim is reconciled again if the informer does not show its volume yet. Mostly the watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);

pub fn start(context: &Context) {
    let controller = Controller::new(context);
    super::consumers::start(context, controller.recorder.clone());
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
}

pub(super) struct Controller {
    client: Client,
    context: Context,
    recorder: Recorder,
    /// Keys of claims, and those of volumes, which have no namespace.
    queue: Queue<Key>,
    /// Volumes that were given to a claim, by the key of that claim.
    bindings: Writes<PersistentVolume>,
}

impl Controller {
    /// Creates a controller that fills its queue from the context's informers.
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let controller = Arc::new(Self {
            client: (context.client_for)(NAME),
            context: context.clone(),
            recorder: context.recorder.named(COMPONENT),
            queue: Queue::with_backoff_max("persistentvolumes", BINDING_CHECK),
            bindings: Writes::new(&context.informers.volumes),
        });
        let own = Arc::clone(&controller);
        context.informers.claims.on_change(move |delta| {
            let claim = delta.object();
            own.queue.add(Key::of(claim.as_ref()));
            let volume = volumes::volume_name(claim);
            if !volume.is_empty() {
                own.queue.add(Key::new("", volume));
            }
        });
        let own = Arc::clone(&controller);
        context.informers.volumes.on_change(move |delta| own.volume_changed(delta));
        let own = Arc::clone(&controller);
        context.informers.storage_classes.on_change(move |_| own.retry_claims(""));
        let own = Arc::clone(&controller);
        context.informers.nodes.on_change(move |delta| {
            if let Delta::Deleted(node) = delta {
                own.retry_claims("");
                own.retry_volumes(name(&node.metadata));
            }
        });
        context.informers.claims.queue_on_list(&context.informers.volumes, &controller.queue);
        controller
    }

    fn volume_changed(&self, delta: &Delta<PersistentVolume>) {
        for claim in delta.states().into_iter().flatten().filter_map(claim_of) {
            self.queue
                .add(Key::new(claim.namespace.clone().unwrap_or_default(), claim.name.clone().unwrap_or_default()));
        }
        let volume: &PersistentVolume = delta.object();
        if claim_of(volume).is_none() {
            self.retry_claims(name(&volume.metadata));
        }
        // Queued last, so that a claim which names the volume gets it before it becomes available to all others.
        self.queue.add(Key::of(volume));
    }

    /// Queues the claims that wait for any volume, and those that name this one, also if they are bound or lost.
    fn retry_claims(&self, volume: &str) {
        for claim in self.context.informers.claims.index().list() {
            let wanted = volumes::volume_name(&claim);
            if wanted.is_empty() || wanted == volume {
                self.queue.add(Key::of(claim.as_ref()));
            }
        }
    }

    /// Queues the local volumes of a node.
    fn retry_volumes(&self, node: &str) {
        for volume in self.context.informers.volumes.index().list() {
            if node_of_volume(&volume) == Some(node) {
                self.queue.add(Key::of(volume.as_ref()));
            }
        }
    }

    fn is_node_gone(&self, node: &str) -> bool {
        self.context.informers.nodes.index().get(&Key::new("", node)).is_none()
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        if key.namespace.is_empty() {
            if let Some(volume) = self.context.informers.volumes.index().get(&key) {
                return self.reconcile_volume(&volume).await;
            }
        } else if !self.bindings.are_seen(&key) {
            // The claim and its volume can both look unbound, and the claim would get a second volume.
            return Ok(Next::After(STALE_RETRY));
        } else if let Some(claim) = self.context.informers.claims.index().get(&key) {
            self.reconcile_claim(&claim).await?;
        }
        Ok(Next::Wait)
    }

    async fn reconcile_claim(&self, claim: &Arc<PersistentVolumeClaim>) -> Result<(), kube::Error> {
        let informers = &self.context.informers;
        let needs_class = volumes::volume_name(claim).is_empty() && !volumes::class_of_claim(claim).is_empty();
        if needs_class && !informers.storage_classes.is_kind_served() {
            // The class may require a wait for the first pod, and a binding cannot be undone.
            return Ok(());
        }
        let named = informers.volumes.index().get(&Key::new("", volumes::volume_name(claim)));
        let class = informers.storage_classes.index().get(&Key::new("", volumes::class_of_claim(claim)));
        let (all, default) = match volumes::volume_name(claim) {
            "" => (informers.volumes.index().list(), self.default_class()),
            _ => (Vec::new(), None),
        };
        let (step, note) = plan::claim_step(&ClaimState {
            claim,
            volumes: &all,
            named: named.as_ref(),
            class: class.as_deref(),
            default_class: default.as_deref(),
            is_node_gone: annotation(claim.as_ref(), SELECTED_NODE).is_some_and(|node| self.is_node_gone(node)),
        });
        if let Some((level, reason, message)) = note {
            self.recorder.event(claim.as_ref(), level, reason, message);
        }
        let api = self.claims(claim);
        match step {
            ClaimStep::Bind(volume) => self.bind(volume.as_ref().clone(), claim).await,
            ClaimStep::Pending => self.set_claim_phase(claim, "Pending", None).await.map(drop),
            ClaimStep::Lost(reason, message) => self.lose(claim, reason, message).await,
            ClaimStep::SetClass(class) => {
                let mut changed = PersistentVolumeClaim::clone(claim);
                changed.spec.get_or_insert_default().storage_class_name = Some(class);
                api.replace(name(&claim.metadata), &PostParams::default(), &changed).await.map(drop)
            }
            ClaimStep::Provision(provisioner) => {
                if PROVISIONER.iter().all(|key| annotation(claim.as_ref(), key) == Some(&provisioner)) {
                    return Ok(());
                }
                let mut changed = PersistentVolumeClaim::clone(claim);
                let own = changed.metadata.annotations.get_or_insert_default();
                own.extend(PROVISIONER.map(|key| (key.to_owned(), provisioner.clone())));
                api.replace(name(&claim.metadata), &PostParams::default(), &changed).await.map(drop)
            }
            ClaimStep::ForgetNode => {
                let mut changed = PersistentVolumeClaim::clone(claim);
                changed.metadata.annotations.get_or_insert_default().remove(SELECTED_NODE);
                api.replace(name(&claim.metadata), &PostParams::default(), &changed).await.map(drop)
            }
        }
    }

    /// Completes a binding. After an interruption it continues where it ended.
    async fn bind(&self, mut volume: PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), kube::Error> {
        let (volumes, claims, parameters) = (self.volumes(), self.claims(claim), PostParams::default());
        if let Some(bound) = bound_volume(&volume, claim) {
            volume = volumes.replace(name(&volume.metadata), &parameters, &bound).await?;
            self.bindings.record(&Key::of(claim), &volume);
        }
        if let Some(bound) = volume_with_phase(&volume, "Bound", "") {
            volume = volumes.replace_status(name(&volume.metadata), &parameters, &bound).await?;
        }
        let bound = match bound_claim(claim, &volume) {
            Some(bound) => claims.replace(name(&claim.metadata), &parameters, &bound).await?,
            None => claim.clone(),
        };
        self.set_claim_phase(&bound, "Bound", Some(&volume)).await.map(drop)
    }

    /// Marks a claim whose volume is gone. An informer can show a claim before its volume, so that the server decides.
    async fn lose(&self, claim: &PersistentVolumeClaim, reason: &str, message: &str) -> Result<(), kube::Error> {
        let volume = volumes::volume_name(claim);
        if !volume.is_empty()
            && let Some(live) = none_if_invalid_name(self.volumes().get_opt(volume).await)?
            && plan::may_keep(claim, &live)
        {
            return self.bind(live, claim).await;
        }
        if self.set_claim_phase(claim, "Lost", None).await? {
            self.recorder.event(claim, Level::Warning, reason, message);
        }
        Ok(())
    }

    async fn reconcile_volume(&self, volume: &PersistentVolume) -> Result<Next, kube::Error> {
        if let Some(node) = node_of_volume(volume)
            && plan::awaits_removal(volume)
            && self.is_node_gone(node)
        {
            if volume.metadata.deletion_timestamp.is_some() {
                return self.abandon(volume).await;
            }
            let message = format!(
                "The folder of the volume cannot be removed, because the node {node:?} does not exist. \
                 If the node will not return, delete the PersistentVolume."
            );
            self.recorder.event(volume, Level::Warning, "VolumeFailedDelete", message);
        }
        let claim = match claim_of(volume).filter(|reference| reference.uid.is_some()) {
            Some(reference) => {
                let key = Key::new(
                    reference.namespace.clone().unwrap_or_default(),
                    reference.name.clone().unwrap_or_default(),
                );
                let known = self.context.informers.claims.index().get(&key);
                match known.filter(|claim| claim.metadata.uid == reference.uid) {
                    Some(claim) => Some(claim),
                    // The server would respond with 404, although the claim may exist.
                    None if key.namespace.is_empty() => {
                        return Err(kube::Error::Service("spec.claimRef has a uid, but no namespace".into()));
                    }
                    // The volume may be deleted with its data, so that the server decides if the claim is gone.
                    None => {
                        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
                        // An invalid name is an error: the claim may exist under its correct name.
                        api.get_opt(&key.name).await?.map(Arc::new)
                    }
                }
            }
            None => None,
        };
        if let Some(claim) = claim.as_deref()
            && let Some([for_volume, for_claim]) = plan::mode_mismatch(volume, claim)
        {
            self.recorder.event(volume, Level::Warning, "VolumeMismatch", for_volume);
            self.recorder.event(claim, Level::Warning, "VolumeMismatch", for_claim);
        }
        let (api, own) = (self.volumes(), name(&volume.metadata));
        match plan::volume_step(volume, claim.as_deref()) {
            VolumeStep::SetPhase(phase) => {
                if let Some(changed) = volume_with_phase(volume, phase, "") {
                    ignore_gone_or_changed(api.replace_status(own, &PostParams::default(), &changed).await)?;
                }
            }
            VolumeStep::Fail(reason, message) => {
                if let Some(changed) = volume_with_phase(volume, "Failed", &message) {
                    api.replace_status(own, &PostParams::default(), &changed).await?;
                    self.recorder.event(volume, Level::Warning, reason, message);
                }
            }
            VolumeStep::Unbind => {
                api.replace(own, &PostParams::default(), &unbound_volume(volume)).await?;
            }
            VolumeStep::AwaitBinding => return Ok(Next::After(BINDING_CHECK)),
            VolumeStep::Nothing => {}
        }
        Ok(Next::Wait)
    }

    /// Completes the deletion of a local volume without its node. The folder stays, so an outdated view of nodes loses no data.
    async fn abandon(&self, volume: &PersistentVolume) -> Result<Next, kube::Error> {
        let mut changed = volume.clone();
        changed.metadata.finalizers.get_or_insert_default().retain(|one| one != FINALIZER);
        ignore_gone_or_changed(self.volumes().replace(name(&volume.metadata), &PostParams::default(), &changed).await)?;
        Ok(Next::Wait)
    }

    /// Returns true if the phase was another one.
    async fn set_claim_phase(
        &self,
        claim: &PersistentVolumeClaim,
        phase: &str,
        volume: Option<&PersistentVolume>,
    ) -> Result<bool, kube::Error> {
        let Some(changed) = claim_with_phase(claim, phase, volume) else { return Ok(false) };
        self.claims(claim).replace_status(name(&claim.metadata), &PostParams::default(), &changed).await?;
        Ok(true)
    }

    /// Name of the newest default class.
    fn default_class(&self) -> Option<String> {
        let is_default =
            |class: &Arc<StorageClass>| IS_DEFAULT.iter().any(|key| annotation(class.as_ref(), key) == Some("true"));
        let classes = self.context.informers.storage_classes.index().list();
        let newest =
            classes.iter().rev().filter(|class| is_default(class)).max_by_key(|class| created(&class.metadata));
        newest.and_then(|class| class.metadata.name.clone())
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    fn claims(&self, claim: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client.clone(), claim.metadata.namespace.as_deref().unwrap_or_default())
    }
}
