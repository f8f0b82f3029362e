//! Shares informers among the components of a process.

use super::Informer;
use super::watch::Watch;
use crate::Cached;
use daemon::Supervisor;
use kube::api::WatchParams;
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::runtime::Handle;

/// The informers of a process, one per kind (client-go: `SharedInformerFactory`). Cheap to clone.
///
/// Only kinds that a component uses at present are watched, so a process that does not lead has no informers.
#[derive(Clone)]
pub struct InformerFactory {
    client: Client,
    /// The threads of watches and handlers, if they are not those of the terms.
    runtime: Option<Handle>,
    /// The watch of each kind, by its type. Only the tasks of the terms own the watches.
    watches: Arc<Mutex<HashMap<TypeId, Weak<dyn Any + Send + Sync>>>>,
}

impl InformerFactory {
    /// Creates a factory whose informers read with the identity of `client`.
    pub fn new(client: Client) -> Self {
        Self { client, runtime: None, watches: Arc::default() }
    }

    /// Runs watches and handlers on the threads of `supervisor`. Their tasks still belong to the terms.
    #[must_use]
    pub fn on(self, supervisor: &Supervisor) -> Self {
        Self { runtime: supervisor.runtime().cloned(), ..self }
    }

    /// Returns the informer of all objects of a kind, for use during this term. If another term already uses it, the objects
    /// are listed again, because its watch may lag.
    pub fn informer<K: Cached + Resource<DynamicType = ()>>(&self, term: &Supervisor) -> Arc<Informer<K>> {
        let mut watches = self.watches.lock();
        let running = watches.get(&TypeId::of::<K>()).and_then(Weak::upgrade).and_then(|watch| watch.downcast().ok());
        let watch: Arc<Watch<K>> = running.unwrap_or_else(|| {
            let new = Arc::new(Watch::new(Api::all(self.client.clone()), WatchParams::default(), term));
            let shared: Arc<dyn Any + Send + Sync> = Arc::<Watch<K>>::clone(&new);
            watches.insert(TypeId::of::<K>(), Arc::downgrade(&shared));
            new
        });
        match &self.runtime {
            Some(runtime) => Informer::join(watch, &term.on(runtime.clone())),
            None => Informer::join(watch, term),
        }
    }
}
