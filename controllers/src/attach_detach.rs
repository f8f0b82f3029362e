//! Attaches the CSI volumes of pods to their nodes and detaches unused ones, by creating and deleting VolumeAttachments
//! (kube-controller-manager: `persistentvolume-attach-detach-controller`). The driver's attacher does the work.

mod controller;
mod plan;
#[cfg(test)]
mod tests;

pub use controller::start;
