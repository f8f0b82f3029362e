//! Interface between a kind and the generic registry: facts ([`KindInfo`]) and behaviour ([`Strategy`]).
//!
//! A strategy is a stateless value that works on `serde_json::Value` and never calls the store. Operations that involve
//! other objects (allocation, escalation checks) belong in its [`Hooks`], whose [`Reservation`] is undone if the write
//! fails.
//!
//! Order of a create: decode, system metadata, [`Strategy::default`], ownership of fields, admission,
//! [`Strategy::prepare_for_create`], [`Hooks::begin_create`], [`Strategy::validate`], [`Strategy::canonicalize`], store. An
//! update has the stored object as `old`, and its order is: defaults, ownership, admission, [`Hooks::begin_update`],
//! [`Strategy::prepare_for_update`], validation, store.

use crate::auth::UserInfo;
use crate::auth::authz::Authorizer;
use crate::filters::deadline::Deadline;
use crate::registry::Registry;
use crate::registry::form::Form;
use api_machinery::field::ErrorList;
use api_machinery::status::Status;
pub use api_machinery::table::Column;
use api_machinery::table::Completed;
use api_storage::StorageError;
use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::Value;

/// Size to which a node can grow an object. The rest of the store's limit is for taints, conditions and the deletion.
const NODE_WRITE_BYTES_MAX: usize = 1024 * 1024;

/// Every verb of an ordinary kind, in the order discovery lists them.
pub const ALL_VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// Every verb of a kind whose collection cannot be deleted (Namespace).
pub const ALL_BUT_DELETE_COLLECTION: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
/// Reviews, bindings, tokens.
pub const CREATE_ONLY: &[&str] = &["create"];
/// `status` and `scale`.
pub const GET_PATCH_UPDATE: &[&str] = &["get", "patch", "update"];
/// `log`.
pub const GET_ONLY: &[&str] = &["get"];
/// `finalize`.
pub const UPDATE_ONLY: &[&str] = &["update"];

/// The wanted and the present number of replicas in built-in kinds.
pub const REPLICAS_PATHS: [&str; 2] = [".spec.replicas", ".status.replicas"];

/// Facts about a served kind for discovery, routing and storage.
#[derive(Debug)]
pub struct KindInfo {
    /// API group, "" for core.
    pub group: &'static str,
    /// API version, as `v1`.
    pub version: &'static str,
    /// Kind, as `Pod`.
    pub kind: &'static str,
    /// Plural name, as in paths.
    pub resource: &'static str,
    /// Singular name in lower case.
    pub singular: &'static str,
    /// Short names for kubectl.
    pub short_names: &'static [&'static str],
    /// Categories, as `all`.
    pub categories: &'static [&'static str],
    /// False for cluster-scoped kinds.
    pub namespaced: bool,
    /// Supported verbs, from the constants of this module.
    pub verbs: &'static [&'static str],
    pub subresources: &'static [Subresource],
    pub name_rule: NameRule,
    /// False for reviews, which are returned but never stored.
    pub stored: bool,
}

impl KindInfo {
    /// An ordinary namespaced kind of version `v1`, with all verbs and without subresources. Other facts are set with
    /// struct update syntax.
    pub const fn namespaced(
        group: &'static str,
        kind: &'static str,
        resource: &'static str,
        singular: &'static str,
    ) -> Self {
        Self {
            group,
            version: "v1",
            kind,
            resource,
            singular,
            short_names: &[],
            categories: &[],
            namespaced: true,
            verbs: ALL_VERBS,
            subresources: &[],
            name_rule: NameRule::Subdomain,
            stored: true,
        }
    }

    /// As [`Self::namespaced`], for a cluster-scoped kind.
    pub const fn cluster(
        group: &'static str,
        kind: &'static str,
        resource: &'static str,
        singular: &'static str,
    ) -> Self {
        Self { namespaced: false, ..Self::namespaced(group, kind, resource, singular) }
    }

    /// `apps/v1`, or `v1` for the core group.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    /// The subresource of that name.
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }
}

/// A subresource: its path, the kind of its bodies and its verbs.
#[derive(Debug)]
pub struct Subresource {
    /// Path segment below the object's name.
    pub name: &'static str,
    /// Group, version and kind of the body; `None` means the parent's own.
    pub body: Option<(&'static str, &'static str, &'static str)>,
    pub verbs: &'static [&'static str],
}

impl Subresource {
    /// `status`: the parent's own kind.
    pub const STATUS: Self = Self { name: "status", body: None, verbs: GET_PATCH_UPDATE };
    /// `approval`: the conditions of a CertificateSigningRequest.
    pub const APPROVAL: Self = Self { name: "approval", body: None, verbs: GET_PATCH_UPDATE };
    /// `scale`: autoscaling/v1 Scale.
    pub const SCALE: Self = Self { name: "scale", body: Some(("autoscaling", "v1", "Scale")), verbs: GET_PATCH_UPDATE };
    /// `pods/binding`.
    pub const BINDING: Self = Self { name: "binding", body: Some(("", "v1", "Binding")), verbs: CREATE_ONLY };
    /// `pods/eviction`.
    pub const EVICTION: Self = Self { name: "eviction", body: Some(("policy", "v1", "Eviction")), verbs: CREATE_ONLY };
    /// `pods/log`.
    pub const LOG: Self = Self { name: "log", body: None, verbs: GET_ONLY };
    /// `pods/ephemeralcontainers`.
    pub const EPHEMERAL_CONTAINERS: Self = Self { name: "ephemeralcontainers", body: None, verbs: GET_PATCH_UPDATE };
    /// `pods/resize`.
    pub const RESIZE: Self = Self { name: "resize", body: None, verbs: GET_PATCH_UPDATE };
    /// `serviceaccounts/token`.
    pub const TOKEN: Self =
        Self { name: "token", body: Some(("authentication.k8s.io", "v1", "TokenRequest")), verbs: CREATE_ONLY };
    /// `namespaces/finalize`.
    pub const FINALIZE: Self = Self { name: "finalize", body: None, verbs: UPDATE_ONLY };

    /// `exec`, `attach` or `portforward` of pods, with the kind of its options.
    pub const fn stream(name: &'static str, options: &'static str) -> Self {
        Self { name, body: Some(("", "v1", options)), verbs: &["create", "get"] }
    }

    /// `proxy`, with the kind of its options.
    pub const fn proxy(options: &'static str) -> Self {
        Self { verbs: &["create", "delete", "get", "patch", "update"], ..Self::stream("proxy", options) }
    }

    /// True if it connects the client to another machine.
    pub fn connects(&self) -> bool {
        matches!(self.name, "attach" | "exec" | "portforward" | "proxy")
    }
}

/// Syntax of a kind's names. The messages come from `api_machinery::names`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// DNS-1123 subdomain: most kinds.
    Subdomain,
    /// DNS-1123 label: namespaces, and since 1.36 services.
    Label,
    /// Any path segment: RBAC kinds and PodDisruptionBudgets.
    PathSegment,
    /// Any name, or a rule that depends on the object. [`Strategy::validate`] checks it.
    Any,
}

/// Values of selectable fields besides `metadata.name` and `metadata.namespace`, by label. Absent means "".
pub type SelectableFields = api_storage::Fields;

/// Context of a write.
#[derive(Clone, Copy, Debug)]
pub struct Cx<'a> {
    /// Time of the request, used for all timestamps that it sets.
    pub now: Timestamp,
    /// The authenticated user.
    pub user: &'a UserInfo,
    /// Namespace of the request, "" for cluster-scoped kinds.
    pub namespace: &'a str,
    /// The subresource written through, if any.
    pub subresource: Option<&'a str>,
    /// Nothing may be stored, including claims.
    pub dry_run: bool,
    pub manager: FieldManager<'a>,
    /// The request that asks for this write. `None` for writes of the server itself, which webhooks and policies do not see.
    pub request: Option<&'a crate::http::RequestContext>,
    pub deadline: Deadline,
}

impl Cx<'_> {
    /// See [`UserInfo::queue_owner`].
    pub(crate) fn queue_owner(&self) -> &str {
        self.user.queue_owner(self.namespace)
    }
}

/// Origin of a change, as recorded in `metadata.managedFields`.
#[derive(Clone, Copy, Debug, Default)]
pub struct FieldManager<'a> {
    /// Name from the parameter `fieldManager` or the User-Agent.
    pub name: &'a str,
    /// apiVersion of the request if the kind is stored in another one.
    pub api_version: Option<&'a str>,
    /// True for server-side apply, which has recorded the owners before the other steps of a write.
    pub has_applied: bool,
}

/// Grace period of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// The kind has none: delete at once, unless finalizers hold the object.
    None,
    /// Delete after this time; 0 deletes at once.
    Seconds(i64),
}

/// Outcome of a write to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The object is stored.
    Done,
    /// The object is not stored and will not be.
    Failed,
    /// The store returned no result. The object may be stored, now or later.
    Unknown,
}

impl WriteOutcome {
    /// The outcome of a write that failed with this error.
    pub fn of(error: &StorageError) -> Self {
        if error.outcome_unknown() { Self::Unknown } else { Self::Failed }
    }
}

/// A claim outside of the object that a write needs (an address, a port). After a write with an unknown outcome neither
/// function is called: the object may need both its old and its new claims.
#[async_trait]
pub trait Claim: Send {
    /// Releases the new claim after a failed write.
    async fn release(self: Box<Self>);
    /// Releases claims that only the old object needed, after a successful write.
    async fn commit(self: Box<Self>) {}
}

/// The claims of one write.
pub type Reservation = Vec<Box<dyn Claim>>;

/// Operations around a write that involve other objects: allocation, escalation checks.
#[async_trait]
pub trait Hooks: Send + Sync {
    /// Runs before a create is validated.
    async fn begin_create(
        &self,
        _cx: &Cx<'_>,
        _registry: &Registry,
        _object: &mut Value,
    ) -> Result<Reservation, Status> {
        Ok(Reservation::new())
    }

    /// Runs before an update is validated, and again for every retry after a write conflict.
    async fn begin_update(
        &self,
        _cx: &Cx<'_>,
        _registry: &Registry,
        _new: &mut Value,
        _old: &Value,
    ) -> Result<Reservation, Status> {
        Ok(Reservation::new())
    }

    /// Runs before an update of the status is validated.
    async fn check_status_update(
        &self,
        _cx: &Cx<'_>,
        _registry: &Registry,
        _new: &Value,
        _old: &Value,
    ) -> Result<(), Status> {
        Ok(())
    }

    /// Releases the claims of an object after its deletion. The object can be large, so an implementation drops it before it
    /// waits.
    async fn after_delete(&self, _registry: &Registry, _object: Value) {}
}

/// A kind whose objects are computed for each request instead of stored. They can only be read.
#[async_trait]
pub trait Computed: Send + Sync {
    /// All objects, ordered by name.
    async fn objects(&self, cx: &Cx<'_>, registry: &Registry) -> Vec<Value>;
}

/// The behaviour of a kind. Only [`Self::info`] and [`Self::validate`] are required.
pub trait Strategy: Send + Sync {
    /// The facts from which [`super::Info`] is made. A custom kind takes its names from its definition instead.
    fn info(&self) -> &'static KindInfo;

    /// Applies the defaults of kube-apiserver; runs on every write, before preparation.
    fn default(&self, _object: &mut Value) {}

    /// Removes fields that a client may not set in a create (status), and sets those that the server owns
    /// (`metadata.generation`).
    fn prepare_for_create(&self, _cx: &Cx<'_>, _object: &mut Value) {}

    /// Default labels that are set only in [`Self::prepare_for_create`], such as those that a Job inherits from its template.
    /// The registry adds them temporarily, so that mutating admission sees them.
    fn late_default_labels<'a>(&self, _object: &'a Value) -> Option<&'a Value> {
        None
    }

    /// True if [`Self::prepare_for_create`] copies the name into other fields.
    fn copies_name(&self) -> bool {
        false
    }

    /// Restores fields that an update may not change (status), and increments `metadata.generation` when the spec
    /// changes.
    fn prepare_for_update(&self, _cx: &Cx<'_>, _new: &mut Value, _old: &Value) {}

    /// Validates a new object, except its metadata, which the registry validates.
    fn validate(&self, object: &Value) -> ErrorList;

    /// Validates a change, except that of metadata. Both objects have defaults applied. In a built-in kind, unchanged amounts
    /// have the same notation in both, so they can be compared as text.
    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let _ = old;
        self.validate(new)
    }

    /// True if the object is validated in the slow lane. `old` is `None` for a create.
    fn is_slow_to_validate(&self, _new: &Value, _old: Option<&Value>) -> bool {
        false
    }

    /// The encoded size to which a create or update may grow an object. Above it, the write fails as if the store had rejected it.
    /// Bindings, evictions and deletions are exempt.
    fn encoded_bytes_max(&self, cx: &Cx<'_>) -> usize {
        if cx.user.node_name().is_some() { NODE_WRITE_BYTES_MAX } else { usize::MAX }
    }

    /// Messages for Warning headers. `old` is `None` for a create.
    fn warnings(&self, _object: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    /// Warning for all clients of a deprecated kind.
    fn deprecation(&self) -> Option<&str> {
        None
    }

    /// Normalizes the object after validation.
    fn canonicalize(&self, _object: &mut Value) {}

    /// Claims and checks that need other objects; none for most kinds.
    fn hooks(&self) -> Option<&dyn Hooks> {
        None
    }

    /// True if a deletion returns the last state of the object instead of a Status (pods, services).
    fn returns_deleted_object(&self) -> bool {
        false
    }

    /// Restores fields that an update of `status`, or of another subresource that changes a part of it
    /// ([`Cx::subresource`]), may not change. The default takes everything but `status` and
    /// `metadata` from the stored object.
    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
    }

    /// Fields that a write cannot change, because this strategy takes them from the stored object. Such a write never owns
    /// them. `subresource` is the one written through, or empty.
    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        match subresource {
            "status" => &[&["spec"]],
            _ => &[&["status"]],
        }
    }

    /// Validates an update of `status`.
    fn validate_status_update(&self, _new: &Value, _old: &Value) -> ErrorList {
        ErrorList::default()
    }

    /// As [`Self::validate_status_update`], for rules that depend on the request: its subresource, user or time.
    fn validate_subresource_update(&self, _cx: &Cx<'_>, new: &Value, old: &Value) -> ErrorList {
        self.validate_status_update(new, old)
    }

    /// Checks permissions that an update of a subresource needs besides that of the request, for some changes.
    fn authorize_subresource_update<'a>(
        &self,
        _cx: &'a Cx<'a>,
        _authorizer: &'a Authorizer,
        _new: &'a Value,
        _old: &'a Value,
    ) -> futures::future::BoxFuture<'a, ErrorList> {
        Box::pin(async { ErrorList::default() })
    }

    /// Grace period of this object for a deletion that requests `_requested` seconds. Pods use it.
    fn grace(&self, _object: &Value, _requested: Option<i64>) -> Grace {
        Grace::None
    }

    /// True if something besides `metadata.finalizers` holds the object (a namespace's `spec.finalizers`).
    fn held(&self, _object: &Value) -> bool {
        false
    }

    /// True if other objects are deleted with such an object: a namespace or a CustomResourceDefinition.
    fn has_content(&self) -> bool {
        false
    }

    /// True if the start of a deletion increments `metadata.generation`. A namespace keeps its client's value.
    fn counts_deletion(&self) -> bool {
        true
    }

    /// Called when the deletion timestamp is set (a namespace turns Terminating).
    fn mark_deleting(&self, _object: &mut Value) {}

    /// Labels of selectable fields besides `metadata.name` and `metadata.namespace`.
    fn field_labels(&self) -> &'static [&'static str] {
        &[]
    }

    /// The field labels that storage indexes: a watch of one value then costs nothing for objects with other values.
    fn indexed_fields(&self) -> &'static [&'static str] {
        &[]
    }

    /// Memory of the decoded copy that the server keeps of each object, per byte of its JSON. It counts as stored bytes.
    fn decoded_factor(&self) -> usize {
        0
    }

    /// The field label that has replaced an old one which selectors may still use.
    fn renamed_field_label(&self, _label: &str) -> Option<&'static str> {
        None
    }

    /// kube-apiserver's message for an unknown field label.
    fn field_label_error(&self, label: &str) -> String {
        if self.field_labels().is_empty() {
            format!("{label:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
        } else {
            format!("field label not supported: {label}")
        }
    }

    /// Values of the selectable fields.
    fn fields(&self, _object: &Value) -> SelectableFields {
        SelectableFields::new()
    }

    /// Table columns.
    fn columns(&self) -> &'static [Column] {
        &[Column::NAME, CREATED_AT]
    }

    /// Cells of a Table row, one for each column.
    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        vec![object["metadata"]["name"].clone(), object["metadata"]["creationTimestamp"].clone()]
    }

    /// The condition of a Table row, if the object has ended.
    fn row_condition(&self, _object: &Value) -> Option<Completed> {
        None
    }

    /// Path of the integer by which the rows of a Table are sorted before their names.
    fn table_order(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// True if lists mark the default object of the kind: the newest of those for which [`Self::is_marked_default`] is true.
    fn has_default(&self) -> bool {
        false
    }

    /// True if an annotation marks the object as the default of its kind.
    fn is_marked_default(&self, _object: &Value) -> bool {
        false
    }

    /// True if dependents of a deleted object are kept unless the client requests otherwise.
    fn orphans_by_default(&self) -> bool {
        false
    }

    /// A warning for a deletion whose options do not define what happens to dependents.
    fn deletion_warning(&self) -> Option<&'static str> {
        None
    }

    /// Set if the objects are computed.
    fn computed(&self) -> Option<&dyn Computed> {
        None
    }

    /// Set if the kind is stored as another one with other field names. Only [`Self::info`] and the form are then used
    /// from this strategy.
    fn form(&self) -> Option<&'static Form> {
        None
    }

    /// False if orphaning and foreground deletion set no finalizer.
    fn collects_garbage(&self) -> bool {
        true
    }

    /// True if PUT may create an object.
    fn allow_create_on_update(&self) -> bool {
        false
    }

    /// True if the admission of other objects depends on this kind. A write then returns after the cache of this server has
    /// the object, so that it already applies to the client's next request.
    fn guides_admission(&self) -> bool {
        false
    }

    /// True if an update without a resourceVersion overwrites the object. Otherwise it is rejected.
    fn allow_unconditional_update(&self) -> bool {
        true
    }

    /// Seconds after the last write at which objects expire. Events use it.
    fn ttl_seconds(&self) -> Option<u64> {
        None
    }

    /// The fields for `spec.replicas` and `status.replicas` in Scale.
    fn replicas_paths(&self) -> [&str; 2] {
        REPLICAS_PATHS
    }

    /// The label selector for `status.selector` in Scale, as a string; `None` if the kind has no scale.
    fn scale_selector(&self, _object: &Value) -> Option<String> {
        None
    }
}

/// The second column of kinds that have no printer of their own in kube-apiserver.
pub const CREATED_AT: Column = Column { name: "Created At", kind: "date", format: "", description: "", priority: 0 };

/// Replaces everything in `new` except `status` and `metadata` with the content of `old`.
pub fn keep_all_but_status(new: &mut Value, old: &Value) {
    let (Some(new), Some(old)) = (new.as_object_mut(), old.as_object()) else { return };
    new.retain(|key, _| matches!(key.as_str(), "status" | "metadata" | "kind" | "apiVersion"));
    for (key, value) in old {
        if !matches!(key.as_str(), "status" | "metadata" | "kind" | "apiVersion") {
            new.insert(key.clone(), value.clone());
        }
    }
}
