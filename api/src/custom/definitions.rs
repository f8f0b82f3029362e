//! Turns the stored definitions into the custom kinds of the snapshot. Only changed definitions are read again, and only a
//! change of the spec or of the names replaces their kinds.

use super::DEFINITIONS;
use super::resource::{self, Objects};
use super::schemas::Schemas;
use super::spec::Spec;
use super::status::is_published;
use crate::metrics;
use crate::registry::alloc::PORTS_GROUP;
use crate::registry::{Kind, Registry};
use crate::resources::apiextensions::{APPROVAL, FINALIZER, is_true};
use api_machinery::status::Status;
use api_storage::{ListOptions, ResourceStore, Storage, Stored};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The definitions that the present snapshot was made of.
pub(crate) struct Definitions {
    storage: Storage,
    schemas: Arc<Schemas>,
    known: tokio::sync::Mutex<Known>,
}

#[derive(Default)]
struct Known {
    revision: i64,
    /// By name.
    all: BTreeMap<String, Entry>,
}

struct Entry {
    definition: Arc<Definition>,
    /// `None` until the names are accepted.
    served: Option<Arc<Served>>,
}

struct Served {
    kinds: Vec<Arc<Kind>>,
    /// Ends the watches of the kinds.
    _retire: DropGuard,
}

/// One state of a stored definition.
pub(super) struct Definition {
    pub(super) stored: Arc<Stored>,
    generation: i64,
    pub(super) spec: Arc<Spec>,
    pub(super) status: Value,
    /// The annotation that groups of Kubernetes need.
    pub(super) approval: String,
    pub(super) has_finalizer: bool,
    /// True if the names are accepted and the status needed no change when it was last computed. It is computed again only if
    /// another definition of the group is not settled.
    pub(super) is_settled: AtomicBool,
    /// `None` if the keys of the objects would be those of a built-in resource. Such a definition is never served.
    pub(super) objects: Option<Arc<Objects>>,
}

#[derive(Deserialize)]
struct Parsed {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    generation: i64,
    annotations: BTreeMap<String, String>,
    finalizers: Vec<String>,
}

impl Definitions {
    pub(crate) fn new(storage: &Storage) -> Self {
        Self { storage: storage.clone(), schemas: Arc::default(), known: tokio::sync::Mutex::default() }
    }

    /// The storage of each definition, served or not.
    pub(crate) async fn stores(&self) -> Vec<ResourceStore> {
        self.all()
            .await
            .iter()
            .flat_map(|definition| &definition.objects)
            .map(|objects| objects.store.clone())
            .collect()
    }

    pub(super) async fn all(&self) -> Vec<Arc<Definition>> {
        self.known.lock().await.all.values().map(|entry| Arc::clone(&entry.definition)).collect()
    }
}

impl std::fmt::Debug for Definitions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Definitions")
    }
}

impl Registry {
    pub(super) fn kind_of_definitions(&self) -> Result<&Kind, Status> {
        self.kinds().stored(DEFINITIONS.0, DEFINITIONS.1).ok_or_else(Status::unknown_resource)
    }

    /// Updates the snapshot, so that it has all definitions that were written before the call.
    ///
    /// # Errors
    /// The definitions cannot be read.
    pub(crate) async fn load_definitions(&self) -> Result<(), Status> {
        let kind = self.kind_of_definitions()?;
        let page = kind.store()?.list(ListOptions::default()).await.map_err(|error| kind.status(&error, ""))?;
        let mut known = self.definitions().known.lock().await;
        if page.resource_version <= known.revision {
            return Ok(());
        }
        // `known` changes only after the last await, because the caller may be cancelled.
        let mut changes = Vec::new();
        for (name, stored) in differences(&known.all, page.items) {
            let previous = known.all.get(&name);
            let entry = match stored.map(|stored| self.entry(stored, previous)).transpose() {
                Ok(entry) => entry,
                Err(error) => {
                    tracing::error!(name, %error, "failed to read a CustomResourceDefinition; it is not served");
                    None
                }
            };
            if let (None, Some(Entry { definition, .. })) = (&entry, previous)
                && let Some(objects) = &definition.objects
            {
                objects.is_terminating.store(true, Ordering::SeqCst);
                // Watches get the deletions of the objects before they end.
                objects.store.cached_up_to(page.resource_version).await;
                metrics::forget(&definition.spec.group, definition.spec.plural());
            }
            changes.push((name, entry));
            tokio::task::coop::consume_budget().await;
        }
        let served = |entry: Option<&Entry>| entry.and_then(|entry| entry.served.as_ref().map(Arc::as_ptr));
        let has_other_kinds = changes.iter().any(|(name, entry)| served(known.all.get(name)) != served(entry.as_ref()));
        // Dropping an old entry ends its watches. That must follow the new snapshot, which their clients use when they reconnect.
        let mut replaced = Vec::new();
        for (name, entry) in changes {
            replaced.extend(match entry {
                Some(entry) => known.all.insert(name, entry),
                None => known.all.remove(&name),
            });
        }
        if has_other_kinds {
            self.replace_snapshot(|snapshot| snapshot.with_custom(kinds(&known.all)));
        }
        drop(replaced);
        known.revision = page.resource_version;
        Ok(())
    }

    /// Reads a definition. It shares all that has not changed with its previous state.
    fn entry(&self, stored: Arc<Stored>, previous: Option<&Entry>) -> serde_json::Result<Entry> {
        let previous = previous.filter(|entry| entry.definition.stored.uid() == stored.uid());
        let Parsed { mut metadata, spec, status } = serde_json::from_slice(&stored.stored_json())?;
        let is_built_in =
            spec.group == PORTS_GROUP || self.kinds().iter().any(|kind| kind.key() == (&spec.group, spec.plural()));
        let objects = match previous.filter(|entry| entry.definition.spec.scope == spec.scope) {
            Some(entry) => entry.definition.objects.clone(),
            None => (!is_built_in).then(|| Arc::new(Objects::new(&spec, &self.definitions().storage))),
        };
        objects.iter().for_each(|objects| objects.is_terminating.store(stored.is_deleting(), Ordering::SeqCst));
        let previous = previous.filter(|entry| entry.definition.generation == metadata.generation);
        let spec = previous.map_or_else(|| Arc::new(spec), |entry| Arc::clone(&entry.definition.spec));
        // Otherwise the spec would keep the bytes of an earlier state in memory.
        *spec.json.lock() = stored.stored_json();
        let names = &status["acceptedNames"];
        let has_names =
            names.get("listKind").is_some() && (is_true(&status, "NamesAccepted") || is_true(&status, "Established"));
        let served = objects.as_ref().filter(|_| has_names).map(|objects| {
            let published = is_published(&spec, &status);
            let kept = previous.filter(|entry| {
                let old = &entry.definition.status;
                old["acceptedNames"] == *names && is_published(&spec, old) == published
            });
            kept.and_then(|entry| entry.served.clone()).unwrap_or_else(|| {
                let retired = CancellationToken::new();
                Arc::new(Served {
                    kinds: resource::kinds(
                        &spec,
                        names,
                        published,
                        objects,
                        &self.definitions().schemas,
                        retired.clone(),
                    ),
                    _retire: retired.drop_guard(),
                })
            })
        });
        let definition = Definition {
            generation: metadata.generation,
            approval: metadata.annotations.remove(APPROVAL).unwrap_or_default(),
            has_finalizer: metadata.finalizers.iter().any(|name| name == FINALIZER),
            is_settled: AtomicBool::new(false),
            stored,
            spec,
            status,
            objects,
        };
        Ok(Entry { definition: Arc::new(definition), served })
    }
}

/// The names whose listed state is not the known one, with that state; `None` for deleted definitions. The list is sorted by name.
fn differences(known: &BTreeMap<String, Entry>, listed: Vec<Arc<Stored>>) -> Vec<(String, Option<Arc<Stored>>)> {
    let (mut known, mut found) = (known.iter().peekable(), Vec::new());
    for stored in listed {
        while let Some((name, _)) = known.next_if(|(name, _)| name.as_str() < stored.name()) {
            found.push((name.clone(), None));
        }
        let previous = known.next_if(|(name, _)| name.as_str() == stored.name());
        if previous.is_none_or(|(_, entry)| entry.definition.stored.resource_version() != stored.resource_version()) {
            found.push((stored.name().to_owned(), Some(stored)));
        }
    }
    found.extend(known.map(|(name, _)| (name.clone(), None)));
    found
}

fn kinds(entries: &BTreeMap<String, Entry>) -> Vec<Arc<Kind>> {
    entries.values().flat_map(|entry| &entry.served).flat_map(|served| &served.kinds).cloned().collect()
}
