//! Kinds that the server serves, and watches of their objects' metadata.

use super::graph::Identity;
use crate::discover::Kind;
use crate::informers::{FullList, MetadataInformer};
use kube::api::DynamicObject;
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Kinds that are never collected: they have many objects, which expire on their own.
const IGNORED: &[(&str, &str)] = &[("", "events"), ("events.k8s.io", "events")];

pub(super) type Watch = Arc<MetadataInformer>;

/// apiVersion and kind.
type Name = (String, String);

/// All kinds. Those that are collected and have no informer elsewhere have a watch of their own.
#[derive(Default)]
pub(super) struct Kinds(Mutex<BTreeMap<Name, Entry>>);

struct Entry {
    kind: Kind,
    watch: Option<Watch>,
    /// The list of `watch` or of a shared informer; `None` if the kind is not collected.
    list: Option<Arc<dyn FullList>>,
    added: Instant,
}

impl Kinds {
    pub(super) fn contains(&self, kind: &Kind) -> bool {
        self.0.lock().contains_key(&name(kind))
    }

    pub(super) fn add(&self, kind: Kind, watch: Option<Watch>) {
        let list = watch.clone().map(|watch| watch as Arc<dyn FullList>);
        self.0.lock().insert(name(&kind), Entry { kind, watch, list, added: Instant::now() });
    }

    /// Adds a kind that is observed through an informer of the other controllers.
    pub(super) fn add_shared(&self, kind: Kind, list: Arc<dyn FullList>) {
        self.0.lock().insert(name(&kind), Entry { kind, watch: None, list: Some(list), added: Instant::now() });
    }

    /// Adds the known resources of the group versions whose discovery failed (`gaps`) to `served`. Their objects still
    /// exist, and orphaning needs them. All versions of such a resource stay as they are, so that only one is preferred.
    pub(super) fn fill_gaps(&self, mut served: Vec<Kind>, gaps: &[String]) -> Vec<Kind> {
        let resource = |kind: &Kind| (kind.resource.group.clone(), kind.resource.plural.clone());
        let kinds = self.0.lock();
        let known = kinds.values().map(|entry| &entry.kind);
        let kept: HashSet<_> =
            known.clone().filter(|kind| gaps.contains(&kind.resource.api_version)).map(resource).collect();
        served.retain(|kind| !kept.contains(&resource(kind)));
        served.extend(known.filter(|kind| kept.contains(&resource(kind))).cloned());
        served
    }

    /// Removes and returns the kinds that differ from those that are served now.
    pub(super) fn remove_others(&self, served: &[Kind]) -> Vec<(Kind, Option<Watch>)> {
        // Of two kinds with one name, the first is used.
        let served: HashMap<Name, &Kind> = served.iter().rev().map(|kind| (name(kind), kind)).collect();
        let mut kinds = self.0.lock();
        let others = kinds.extract_if(.., |name, entry| served.get(name) != Some(&&entry.kind));
        others.map(|(_, entry)| (entry.kind, entry.watch)).collect()
    }

    /// True if the kind is namespaced; `None` if the server does not serve it.
    pub(super) fn is_namespaced(&self, api_version: &str, kind: &str) -> Option<bool> {
        find(&self.0.lock(), api_version, kind).map(|entry| entry.kind.namespaced)
    }

    /// Client for the kind of an object, if the server serves it.
    pub(super) fn api(&self, client: &Client, identity: &Identity) -> Option<Api<DynamicObject>> {
        let kinds = self.0.lock();
        let Entry { kind, .. } = find(&kinds, &identity.api_version, &identity.kind)?;
        Some(if kind.namespaced {
            Api::namespaced_with(client.clone(), &identity.namespace, &kind.resource)
        } else {
            Api::all_with(client.clone(), &kind.resource)
        })
    }

    /// The kinds that were added within `age_max` and that wait for a list, as `apiVersion kind`.
    pub(super) fn unsynced(&self, age_max: Duration) -> Vec<String> {
        let kinds = self.0.lock();
        let unsynced = kinds.iter().filter(|(_, entry)| {
            entry.list.as_ref().is_some_and(|list| !list.is_current()) && entry.added.elapsed() < age_max
        });
        unsynced.map(|((api_version, kind), _)| format!("{api_version} {kind}")).collect()
    }

    /// Waits until the first list of every kind has arrived.
    pub(super) async fn synced(&self) {
        for list in self.lists() {
            list.arrival().await;
        }
    }

    fn lists(&self) -> Vec<Arc<dyn FullList>> {
        self.0.lock().values().filter_map(|entry| entry.list.clone()).collect()
    }
}

/// As in the REST mapper of client-go, a kind is also found by its name in lower case.
fn find<'a>(kinds: &'a BTreeMap<Name, Entry>, api_version: &str, kind: &str) -> Option<&'a Entry> {
    let has_name = |name: &Name| name.1.bytes().map(|byte| byte.to_ascii_lowercase()).eq(kind.bytes());
    kinds.get(&(api_version.to_owned(), kind.to_owned())).or_else(|| {
        let mut of_version =
            kinds.range((api_version.to_owned(), String::new())..).take_while(|(name, _)| name.0 == api_version);
        of_version.find(|(name, _)| has_name(name)).map(|(_, entry)| entry)
    })
}

fn name(kind: &Kind) -> Name {
    (kind.resource.api_version.clone(), kind.resource.kind.clone())
}

/// True for one version of each kind whose objects are collected.
pub(super) fn is_collected(kind: &Kind) -> bool {
    let resource = &kind.resource;
    kind.is_preferred
        && ["list", "watch", "delete"].iter().all(|verb| kind.supports(verb))
        && !IGNORED.contains(&(resource.group.as_str(), resource.plural.as_str()))
}
