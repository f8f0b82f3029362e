//! Deletes objects whose owners are gone (kube-controller-manager: `pkg/controller/garbagecollector`).
//!
//! [`graph`] contains the owners and dependents of every object (pure). [`controller`] updates it from watches of all kinds
//! that discovery returns ([`kinds`]), and deletes objects or changes their metadata as the graph requires. The graph may be
//! outdated: before anything is deleted, the object and its missing owners are read from the server.
//!
//! Deletions wait at most 30 s for the first list of a kind, and orphaning waits for every list. Without all dependents in the graph, an owner that
//! is deleted with the policy Orphan would lose its finalizer while dependents still refer to it, and they would be
//! collected.

mod controller;
pub mod graph;
mod kinds;

#[cfg(test)]
mod tests;

pub use controller::start;
pub(crate) use graph::FOREGROUND;
