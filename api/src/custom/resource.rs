//! One state of a custom resource with all of its versions. A change of the definition makes a new one.

use super::Custom;
use super::columns::Columns;
use super::schemas::{Schemas, Slot};
use super::spec::{Spec, VersionSpec};
use super::strategy::TEMPLATE;
use super::webhook::Webhook;
use crate::discovery::preference;
use crate::outbound::turns::WatchTurns;
use crate::registry::lane::{BRIEF_OBJECT_BYTES_MAX, Lane};
use crate::registry::strategy::{SelectableFields, Subresource};
use crate::registry::{Info, Kind};
use crate::resources::value::{text, texts};
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::Schema;
use api_machinery::structural::{self, Node};
use api_machinery::{apply, conversion};
use api_storage::{ResourceStore, Storage};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio_util::sync::CancellationToken;

/// Selectable fields of one version; kube-apiserver's limit.
pub(crate) const SELECTABLE_FIELDS_MAX: usize = 8;
/// Names of the selectable fields in the header of a stored object, by their position in the definition.
pub(super) const FIELD_KEYS: [&str; SELECTABLE_FIELDS_MAX] = ["0", "1", "2", "3", "4", "5", "6", "7"];
/// Name of [`Version::fingerprint`] in that header.
pub(super) const FINGERPRINT_KEY: &str = "schema";
/// A longer value of a selectable field does not fit into the header, nor into the URL of a request. The header has a mark instead.
const FIELD_BYTES_MAX: usize = u16::MAX as usize;
const FINGERPRINT_BYTES: usize = 8;

/// The stored objects of a definition. They, and their watch cache, outlive its changes.
#[derive(Debug)]
pub(super) struct Objects {
    pub(super) store: ResourceStore,
    /// True if no more objects may be created.
    pub(super) is_terminating: AtomicBool,
    /// Each running create has a clone.
    pub(super) creates: Arc<()>,
}

pub(super) struct Resource {
    pub(super) kind: String,
    /// See [`super::status::is_published`].
    pub(super) is_published: bool,
    pub(super) versions: Vec<Arc<Version>>,
    /// The version in which objects are written.
    pub(super) storage: Arc<Version>,
    pub(super) webhook: Option<Webhook>,
    pub(super) objects: Arc<Objects>,
    /// Cancelled when this state is no longer served.
    pub(super) retired: CancellationToken,
}

/// One version, served or not.
pub(super) struct Version {
    definition: Arc<Spec>,
    position: usize,
    gvk: GroupVersionKind,
    pub(super) api_version: String,
    /// Identifies objects that were converted to this version, under this state of the definition.
    pub(super) view_key: u64,
    /// Lets the watches of a user convert one batch of events to this version at a time.
    pub(super) user_turns: WatchTurns,
    /// Lets one watch at a time convert the objects of a revision.
    pub(super) revision_turns: WatchTurns,
    schemas: Arc<Schemas>,
    schema: Arc<Slot>,
    /// True if the definition is so long that the schema is compiled in the slow lane.
    is_large: bool,
    fingerprint: OnceLock<String>,
    columns: OnceLock<Columns>,
}

impl Objects {
    pub(super) fn new(spec: &Spec, storage: &Storage) -> Self {
        // Storage needs version and kind only for bookmarks, which watches of custom kinds write themselves.
        let resource =
            api_storage::Resource::new(spec.group.clone(), "", spec.plural().to_owned(), "", spec.is_namespaced());
        Self { store: storage.temporary(resource), is_terminating: AtomicBool::new(false), creates: Arc::default() }
    }
}

/// A kind for each version of a definition, served or not, with its accepted names.
pub(super) fn kinds(
    spec: &Arc<Spec>,
    names: &Value,
    is_published: bool,
    objects: &Arc<Objects>,
    schemas: &Arc<Schemas>,
    retired: CancellationToken,
) -> Vec<Arc<Kind>> {
    let kind = text(names, "kind").to_owned();
    let versions: Vec<_> =
        (0..spec.versions.len()).map(|position| Arc::new(Version::new(spec, position, &kind, schemas))).collect();
    let Some(storage) = versions.iter().find(|version| version.spec().storage).cloned() else { return Vec::new() };
    let common = Info {
        group: spec.group.clone(),
        kind: kind.clone(),
        list_kind: text(names, "listKind").to_owned(),
        resource: spec.plural().to_owned(),
        singular: text(names, "singular").to_owned(),
        short_names: texts(names, "shortNames").map(String::from).collect(),
        categories: texts(names, "categories").map(String::from).collect(),
        namespaced: spec.is_namespaced(),
        stored_as: (spec.group.clone(), storage.spec().name.clone()),
        definition: Some(Arc::clone(spec)),
        ..Info::from(&TEMPLATE)
    };
    let resource = Arc::new(Resource {
        kind,
        is_published,
        versions,
        storage,
        webhook: Webhook::of(&spec.conversion),
        objects: Arc::clone(objects),
        retired,
    });
    let kind_of = |version: &Arc<Version>| {
        let own = version.spec();
        let subresources: &[Subresource] = match (&own.subresources.status, &own.subresources.scale) {
            (Some(_), Some(_)) => &[Subresource::STATUS, Subresource::SCALE],
            (Some(_), None) => &[Subresource::STATUS],
            (None, Some(_)) => &[Subresource::SCALE],
            (None, None) => &[],
        };
        let info = Info { version: own.name.clone(), subresources, ..common.clone() };
        let others = resource.versions.iter().filter(|other| other.position != version.position);
        let others =
            others.map(|other| apply::Version { api_version: other.api_version.clone(), names: &[] }).collect();
        let custom = Custom {
            resource: Arc::clone(&resource),
            version: Arc::clone(version),
            deprecation: version.deprecation(),
        };
        Arc::new(Kind::of_definition(info, custom, others, objects.store.clone()))
    };
    resource.versions.iter().map(kind_of).collect()
}

impl Resource {
    pub(super) fn version(&self, api_version: &str) -> Option<&Version> {
        self.versions.iter().map(Arc::as_ref).find(|version| version.api_version == api_version)
    }
}

impl Version {
    fn new(spec: &Arc<Spec>, position: usize, kind: &str, schemas: &Arc<Schemas>) -> Self {
        let gvk = GroupVersionKind::new(&spec.group, &spec.versions[position].name, kind);
        Self {
            definition: Arc::clone(spec),
            position,
            api_version: gvk.api_version(),
            gvk,
            view_key: rand::random(),
            user_turns: WatchTurns::default(),
            revision_turns: WatchTurns::default(),
            schemas: Arc::clone(schemas),
            schema: Arc::default(),
            is_large: spec.json.lock().len() > BRIEF_OBJECT_BYTES_MAX,
            fingerprint: OnceLock::new(),
            columns: OnceLock::new(),
        }
    }

    pub(super) fn spec(&self) -> &VersionSpec {
        &self.definition.versions[self.position]
    }

    /// The schema. It is compiled unless it was used recently.
    pub(super) fn schema(&self) -> Arc<Schema> {
        self.schemas.get(&self.schema, || self.compile())
    }

    /// Compiles a large schema in the slow lane, so that [`Self::schema`] does not do so on the thread of a request.
    pub(super) async fn prepare_schema(&self, lane: &Lane) {
        if self.is_large && self.schema.is_empty() {
            // Boxed, because it would enlarge the futures of all requests.
            Box::pin(self.schemas.fill_in_lane(&self.schema, lane, || self.compile())).await;
        }
    }

    fn compile(&self) -> Schema {
        structural::schema(self.gvk.clone(), &self.definition.openapi(self.position))
    }

    pub(super) fn with_structure<T>(&self, work: impl FnOnce(&Node) -> T) -> T {
        let schema = self.schema();
        work(schema.structure().expect("the schema of a custom kind has a structure"))
    }

    pub(super) fn columns(&self) -> &Columns {
        self.columns.get_or_init(|| Columns::new(&self.spec().additional_printer_columns))
    }

    /// Prunes an object and sets its kind and version.
    pub(super) fn conform(&self, object: &mut Value) -> Result<(), String> {
        self.with_structure(|structure| conversion::conform(object, &self.api_version, &self.gvk.kind, structure))
    }

    /// A digest of all that determines the stored form of an object. An object with the same one is served without parsing it.
    pub(super) fn fingerprint(&self) -> &str {
        self.fingerprint.get_or_init(|| {
            let mut digest = Sha256::new();
            let labels = self.spec().selectable_fields.iter().map(|field| field.label());
            let schema = self.definition.schema(self.position).to_string();
            for part in [&*self.api_version, &*self.gvk.kind, &*schema].into_iter().chain(labels) {
                digest.update(part);
                digest.update([0]);
            }
            hex::encode(&digest.finalize()[..FINGERPRINT_BYTES])
        })
    }

    /// The fields in the header of a stored object.
    pub(super) fn fields(&self, object: &Value) -> SelectableFields {
        let values = self.spec().selectable_fields.iter().map(|field| match at_path(object, field.label()) {
            Value::String(text) if text.len() > FIELD_BYTES_MAX => "\0too long".to_owned(),
            Value::String(text) => text.clone(),
            value @ (Value::Bool(_) | Value::Number(_)) => value.to_string(),
            _ => String::new(),
        });
        std::iter::once((FINGERPRINT_KEY, self.fingerprint().to_owned()))
            .chain(FIELD_KEYS.into_iter().zip(values))
            .collect()
    }

    /// The warning for clients of a deprecated version. The default one names the best newer version.
    fn deprecation(&self) -> Option<String> {
        let own = Some(self.spec()).filter(|own| own.deprecated)?;
        let GroupVersionKind { group, version, kind } = &self.gvk;
        let usable = self.definition.versions.iter().filter(|other| other.served && !other.deprecated);
        let best = usable.map(|other| other.name.as_str()).min_by_key(|&name| preference(name));
        let advice = best
            .filter(|best| preference(best) < preference(version))
            .map(|best| format!("; use {group}/{best} {kind}"));
        let default = format!("{group}/{version} {kind} is deprecated{}", advice.unwrap_or_default());
        Some(own.deprecation_warning.clone().unwrap_or(default))
    }
}

/// The value at a path such as `.spec.replicas`; null if there is none.
pub(super) fn at_path<'a>(object: &'a Value, path: &str) -> &'a Value {
    path.trim_start_matches('.').split('.').fold(object, |at, name| &at[name])
}
