//! Keeps PersistentVolumeClaims, PersistentVolumes and VolumeAttributesClasses that are being deleted until nothing uses them any
//! more (kube-controller-manager: `pkg/controller/volume/{pvc,pv,vac}protection`). New objects get the finalizers by admission.

mod controller;
mod plan;
#[cfg(test)]
mod tests;

pub use controller::{start_claims, start_classes, start_volumes};
