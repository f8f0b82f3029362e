//! Results of the plugins that run after a node was selected: permission, and the steps of binding.

use super::ExtensionPoint;
use std::future::Future;
use std::pin::Pin;

/// A step that may wait. It runs outside of the scheduling cycle.
pub type Step<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>>;

/// Result of `Permit`.
pub enum Permit {
    Allow,
    /// Bind the pod after this step, which must have a timeout. Its failure is reported as one of `PreBind`. Unlike in `PreBind`, the
    /// pod does not count towards the limit of concurrent bindings while it waits.
    Wait(Step<'static>),
}

/// Error of a pod that was not bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Message of the server, if it sent one.
    pub message: String,
}

impl Failure {
    pub fn of_request(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::new(status.message),
            error => Self::new(error.to_string()),
        }
    }

    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }

    /// Puts the extension point and the plugin before the message.
    pub(crate) fn at(self, point: ExtensionPoint, plugin: &str) -> Self {
        Self::new(format!("running {point:?} plugin {plugin:?}: {}", self.message))
    }
}
