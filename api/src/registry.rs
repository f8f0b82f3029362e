//! The generic registry: one pipeline of create, update and delete for every kind.
//!
//! Step 4 of the path of a write. A kind only adds a [`Strategy`]; the table of strategies is `resources::table`.
//! Invariants: a stored object has passed defaulting, admission and validation as a whole, after the last patch;
//! clients cannot set metadata that the server owns; an update that changes nothing writes nothing. Not here: HTTP
//! (`handlers`), storage of objects (`api-storage`), rules of kinds (`resources`).

pub mod alloc;
mod apply;
pub(crate) mod create;
mod delete;
mod delete_collection;
mod evict;
pub mod form;
mod info;
pub(crate) mod kept;
pub mod kind;
pub(crate) mod lane;
mod list;
pub(crate) mod memory;
pub mod metadata;
pub mod options;
pub(crate) mod ownership;
mod stored_bytes;
pub mod strategy;
pub mod subresource;
mod typed_size;
pub(crate) mod update;
pub(crate) mod write_threads;

use crate::admission::dynamic::Dynamic;
use crate::admission::{Plugins, Quotas};
use crate::auth::authz::Authorizer;
use crate::cpu_budget::FREE_PER_POLL;
use crate::cpu_use::CpuUse;
use crate::custom::Definitions;
use crate::outbound::turns::WatchTurns;
use crate::runtime_config::RuntimeConfig;
use crate::snapshot::Snapshot;
use alloc::{Addresses, NodePorts};
use api_storage::{Storage, StorageError, Stored};
use bytes::Bytes;
use lane::Lane;
use memory::Memory;
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::watch;
use write_threads::WriteThreads;

pub use delete::Deleted;
pub use info::Info;
pub use kind::{Kind, Kinds};
pub use strategy::{Column, Cx, FieldManager, Hooks, KindInfo, Strategy};
pub use typed_size::check_import;
pub use update::Part;

#[derive(Clone, Debug)]
pub struct Settings {
    /// Ranges of the cluster addresses of services.
    pub service_cidr: alloc::Networks,
    /// Range of the node ports of services.
    pub node_ports: std::ops::RangeInclusive<u16>,
}

/// All kinds with their storage, and the resources that their hooks use.
#[derive(Debug)]
pub struct Registry {
    kinds: Kinds,
    snapshot: watch::Sender<Arc<Snapshot>>,
    authorizer: Arc<Authorizer>,
    definitions: Definitions,
    addresses: Addresses,
    node_ports: NodePorts,
    quotas: Quotas,
    stored_bytes: stored_bytes::Limit,
    dynamic_admission: Dynamic,
    plugins: Arc<Plugins>,
    /// Connections of agents, which lead to their nodes and pods.
    pub(crate) tunnels: Arc<crate::tunnels::Tunnels>,
    /// Generates a name from a base. Random, except in tests of name collisions.
    name_generator: fn(&str) -> String,
    /// Memory of the decoded objects of all requests.
    memory: Memory,
    /// The time that the handlers of each user take.
    pub(crate) handler_cpu: Arc<CpuUse>,
    lane: Lane,
    pub(crate) write_threads: WriteThreads,
    /// Lets the watches of a user generate one frame of tables at a time.
    pub(crate) table_turns: WatchTurns,
    /// The same for large objects, which wait for the slow lane during their turn.
    pub(crate) large_table_turns: WatchTurns,
    /// Requests for logs and streams that decode a large object: one per user waits for the slow lane.
    pub(crate) stream_turns: WatchTurns,
    /// See [`Self::wait_for_turn`].
    parse_turns: WatchTurns,
}

impl Registry {
    /// Opens the storage of every kind in the table.
    pub fn new(
        table: &[&'static dyn Strategy],
        storage: &Storage,
        authorizer: Arc<Authorizer>,
        settings: &Settings,
    ) -> Self {
        let kinds = Kinds::new(table, storage);
        Self {
            snapshot: watch::Sender::new(Arc::new(Snapshot::new(&kinds, &RuntimeConfig::default()))),
            kinds,
            authorizer,
            definitions: Definitions::new(storage),
            addresses: Addresses::new(storage, settings.service_cidr),
            node_ports: NodePorts::new(storage, settings.node_ports.clone()),
            tunnels: Arc::default(),
            quotas: Quotas::default(),
            stored_bytes: stored_bytes::Limit::new(storage),
            dynamic_admission: Dynamic::default(),
            plugins: Arc::default(),
            name_generator: metadata::generate_name,
            memory: Memory::default(),
            table_turns: WatchTurns::default(),
            large_table_turns: WatchTurns::default(),
            stream_turns: WatchTurns::default(),
            parse_turns: WatchTurns::default(),
            handler_cpu: Arc::new(CpuUse::new(FREE_PER_POLL)),
            lane: Lane::default(),
            write_threads: WriteThreads::default(),
        }
    }

    /// Replaces the generator of names.
    #[cfg(test)]
    pub(crate) fn with_name_generator(self, name_generator: fn(&str) -> String) -> Self {
        Self { name_generator, ..self }
    }

    /// Serves the built-in kinds that `config` switches on, instead of the default ones.
    pub fn serving(self, config: &RuntimeConfig) -> Self {
        self.replace_snapshot(|_| Snapshot::new(&self.kinds, config));
        self
    }

    /// All built-in kinds, also those that are not served. They never change.
    pub fn kinds(&self) -> &Kinds {
        &self.kinds
    }

    /// The kinds that are served now.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    /// A receiver that is notified when the snapshot has been replaced.
    pub fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshot.subscribe()
    }

    /// Replaces the snapshot. New requests wait for `next`, running ones keep the old snapshot.
    pub(crate) fn replace_snapshot(&self, next: impl FnOnce(&Snapshot) -> Snapshot) {
        self.snapshot.send_modify(|snapshot| *snapshot = Arc::new(next(snapshot)));
    }

    pub(crate) fn definitions(&self) -> &Definitions {
        &self.definitions
    }

    /// Used for escalation checks and access reviews.
    pub fn authorizer(&self) -> &Authorizer {
        &self.authorizer
    }

    /// Limits the memory of decoded objects.
    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Runs long computations.
    pub(crate) fn lane(&self) -> &Lane {
        &self.lane
    }

    /// Cluster addresses of services.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Runs these admission plugins instead of the default ones.
    pub fn with_plugins(self, plugins: Arc<Plugins>) -> Self {
        Self { plugins, ..self }
    }

    /// Sets the ports that are never assigned automatically as node ports.
    pub(crate) fn with_reserved_ports(mut self, ports: &[u16]) -> Self {
        self.node_ports.reserved = ports.iter().copied().collect();
        self
    }

    pub(crate) fn plugins(&self) -> &Plugins {
        &self.plugins
    }

    /// Admission webhooks and policies.
    pub(crate) fn dynamic_admission(&self) -> &Dynamic {
        &self.dynamic_admission
    }

    /// Order of the requests that are charged to ResourceQuotas.
    pub(crate) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Node ports of services.
    pub fn node_ports(&self) -> &NodePorts {
        &self.node_ports
    }
}

/// An object to return to the client.
#[derive(Clone, Debug)]
pub enum Object {
    /// As it is stored.
    Stored(Arc<Stored>),
    /// The result of a dry run, or an object that is never stored (Scale, reviews).
    Unstored(Value),
}

impl Object {
    /// The JSON to send.
    pub fn to_json(&self) -> Bytes {
        match self {
            Self::Stored(stored) => stored.to_json(),
            Self::Unstored(value) => api_machinery::codec::encode(value),
        }
    }

    /// The object as a value, for views that need one.
    ///
    /// # Errors
    /// The stored bytes cannot be decoded.
    pub fn decode(&self) -> Result<Value, StorageError> {
        match self {
            Self::Stored(stored) => stored.decode(),
            Self::Unstored(value) => Ok(value.clone()),
        }
    }
}

/// The outcome of a create or an update.
#[derive(Clone, Debug)]
pub struct Written {
    /// The object to return to the client.
    pub object: Object,
    /// Messages for Warning headers.
    pub warnings: Vec<String>,
    /// True if the object is new: 201 instead of 200.
    pub created: bool,
}

impl Written {
    fn stored(stored: Arc<Stored>, created: bool) -> Self {
        Self { object: Object::Stored(stored), warnings: Vec::new(), created }
    }

    fn unstored(value: Value) -> Self {
        Self { object: Object::Unstored(value), warnings: Vec::new(), created: false }
    }
}
