//! The rules of a custom kind in one version.

use super::convert::too_many_defaults;
use super::resource::{FIELD_KEYS, Resource, Version, at_path};
use crate::registry::strategy::{Claim, REPLICAS_PATHS, Reservation, SelectableFields, keep_all_but_status};
use crate::registry::{Cx, Hooks, KindInfo, Part, Registry, Strategy};
use crate::resources::lifecycle;
use crate::resources::value::{keep, remove};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::GroupResource;
use api_machinery::meta;
use api_machinery::schema::Schema;
use api_machinery::status::Status;
use api_machinery::structural::Scope;
use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use tokio_util::sync::CancellationToken;

/// Warnings about the finalizers of one write. Further ones are dropped.
const FINALIZER_WARNINGS_MAX: usize = 32;

/// The facts that all custom kinds share. Their definitions add names, scope and subresources.
pub(super) static TEMPLATE: KindInfo = KindInfo {
    verbs: &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"],
    ..KindInfo::namespaced("", "", "", "")
};

/// The strategy of a custom kind.
pub struct Custom {
    pub(super) resource: Arc<Resource>,
    pub(super) version: Arc<Version>,
    pub(super) deprecation: Option<String>,
}

impl Custom {
    pub(crate) fn schema(&self) -> Arc<Schema> {
        self.version.schema()
    }

    /// Compiles the schema in the slow lane if it is large.
    pub(crate) async fn prepare_schema(&self, registry: &Registry) {
        self.version.prepare_schema(registry.lane()).await;
    }

    pub(crate) fn is_served(&self) -> bool {
        self.version.spec().served
    }

    pub(crate) fn is_published(&self) -> bool {
        self.resource.is_published
    }

    /// Cancelled when the definition has changed or is gone.
    pub(crate) fn retired(&self) -> &CancellationToken {
        &self.resource.retired
    }

    /// True if the definition has changed, so that this schema could prune fields of newer objects. False if the definition is being
    /// deleted: its watches must still get the DELETED events.
    pub(crate) fn is_replaced(&self) -> bool {
        self.retired().is_cancelled() && !self.resource.objects.is_terminating.load(Ordering::SeqCst)
    }

    /// The `columnDefinitions` of tables.
    pub(crate) fn column_definitions(&self) -> &Value {
        &self.version.columns().definitions
    }

    /// The time that a row of a table can take, as a multiple of the time for parsing its object.
    pub(crate) fn row_weight(&self) -> usize {
        self.version.columns().weight
    }

    /// The name of a selectable field in the objects that [`Registry::show`] returns.
    pub(crate) fn field_key(&self, label: &str) -> Option<&'static str> {
        let position = self.version.spec().selectable_fields.iter().position(|field| field.label() == label)?;
        FIELD_KEYS.get(position).copied()
    }

    /// Sets all defaults, or returns 413. A write must not continue with some of them: it can drop the large part later, and the
    /// others would then be stored without validation.
    pub(crate) fn set_defaults(&self, object: &mut Value) -> Result<(), Status> {
        let is_complete = self.version.with_structure(|structure| structure.set_defaults(object));
        if is_complete { Ok(()) } else { Err(too_many_defaults()) }
    }

    fn has_status(&self) -> bool {
        self.version.spec().subresources.status.is_some()
    }

    /// The errors of any validation of this strategy; `None` if it would take long.
    pub(crate) fn validate_briefly(&self, part: Part, new: &Value, old: Option<&Value>) -> Option<ErrorList> {
        let scope = if part == Part::Status { Scope::Status } else { Scope::Object };
        let errors = self.version.with_structure(|structure| structure.validate_briefly(scope, new, old))?;
        Some(self.check_replicas(scope, new, errors))
    }

    fn check(&self, new: &Value, old: Option<&Value>) -> ErrorList {
        self.check_replicas(Scope::Object, new, self.version.with_structure(|structure| structure.validate(new, old)))
    }

    fn check_replicas(&self, scope: Scope, new: &Value, mut errors: ErrorList) -> ErrorList {
        // The first path is that of the spec.
        let paths = self.replicas_paths().into_iter().skip(usize::from(scope == Scope::Status));
        for path in paths.filter(|_| self.version.spec().subresources.scale.is_some()) {
            let replicas = at_path(new, path);
            let problem = match replicas.as_u64().map(i32::try_from) {
                None if !replicas.is_null() => "should be a non-negative integer".to_owned(),
                Some(Err(_)) => format!("should be less than or equal to {}", i32::MAX),
                _ => continue,
            };
            errors.push(Error::invalid(&Path::root(path.to_owned()), replicas.clone(), problem));
        }
        errors
    }
}

impl Strategy for Custom {
    fn info(&self) -> &'static KindInfo {
        &TEMPLATE
    }

    fn default(&self, object: &mut Value) {
        self.version.with_structure(|structure| structure.set_defaults(object));
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        if self.has_status() {
            remove(object, "status");
        }
        lifecycle::set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        if self.has_status() {
            keep(new, old, "status");
        }
        let is_changed = content(new).ne(content(old));
        lifecycle::bump_generation_if(is_changed, new, old);
    }

    fn prepare_for_status_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        // kube-apiserver accepts an applied `status: null` while the object has no status.
        if cx.manager.has_applied && new["status"].is_null() && old.get("status").is_none() {
            remove(new, "status");
        }
        let sent = std::mem::replace(&mut new["metadata"], old["metadata"].clone());
        keep(&mut new["metadata"], &sent, "managedFields");
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        if self.has_status() { lifecycle::reset_with_metadata(subresource) } else { &[] }
    }

    fn validate(&self, object: &Value) -> ErrorList {
        self.check(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        self.check(new, Some(old))
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        let errors = self.version.with_structure(|structure| structure.validate_status(new, old));
        self.check_replicas(Scope::Status, new, errors)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let stored: BTreeSet<&str> = old.into_iter().flat_map(meta::finalizers).collect();
        let added: BTreeSet<&str> = meta::finalizers(object).filter(|name| !stored.contains(name)).collect();
        added.into_iter().filter_map(finalizer_warning).take(FINALIZER_WARNINGS_MAX).collect()
    }

    fn deprecation(&self) -> Option<&str> {
        self.deprecation.as_deref()
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(self)
    }

    fn field_label_error(&self, label: &str) -> String {
        format!("field label not supported: {label}")
    }

    /// The object is a result of [`Registry::storable`].
    fn fields(&self, object: &Value) -> SelectableFields {
        self.resource.storage.fields(object)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.version.columns().row(object, now)
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    fn replicas_paths(&self) -> [&str; 2] {
        let scale = self.version.spec().subresources.scale.as_ref();
        scale.map_or(REPLICAS_PATHS, |scale| [&scale.spec_replicas_path, &scale.status_replicas_path])
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        at_path(object, &self.version.spec().subresources.scale.as_ref()?.label_selector_path)
            .as_str()
            .map(String::from)
    }
}

/// The warning for a name that built-in kinds would reject.
fn finalizer_warning(name: &str) -> Option<String> {
    if meta::validate_finalizer_names(std::iter::once(name), &Path::root("finalizers")).is_empty() {
        return None;
    }
    let path = if name.contains('.') { " including a path (/)" } else { "" };
    Some(format!(
        "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other \
         finalizer writers"
    ))
}

/// The fields whose change increments the generation.
fn content(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata")
}

/// A running create. The definition is not removed before its end, or the object would remain in the store.
struct Creating {
    _counted: Arc<()>,
}

#[async_trait]
impl Claim for Creating {
    async fn release(self: Box<Self>) {}
}

#[async_trait]
impl Hooks for Custom {
    async fn begin_create(&self, _: &Cx<'_>, _: &Registry, object: &mut Value) -> Result<Reservation, Status> {
        let objects = &self.resource.objects;
        let creating = Creating { _counted: Arc::clone(&objects.creates) };
        fence(Ordering::SeqCst);
        if objects.is_terminating.load(Ordering::SeqCst) {
            let own = objects.store.resource();
            let resource = GroupResource { group: &own.group, resource: &own.resource };
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(resource, meta::name(object), why));
        }
        Ok(vec![Box::new(creating)])
    }
}
