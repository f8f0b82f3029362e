//! Binds claims to PersistentVolumes, requests new volumes from provisioners, and releases the volumes of deleted claims
//! (kube-controller-manager: `pkg/controller/volume/persistentvolume`).
//!
//! There are no built-in drivers: provisioners create and delete volumes, as those of CSI drivers do.

mod binding;
mod consumers;
mod controller;
mod plan;

#[cfg(test)]
mod tests;

pub use controller::start;
