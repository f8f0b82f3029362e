//! Counts watches by the objects that they select, because the cost of a write depends on the number of watches that get its
//! event.

use crate::filters::request_info::{RequestInfo, Verb};
use api_machinery::selector::FieldSelector;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

/// The field by which the watch cache indexes pods.
pub(super) const NODE_NAME: &str = "spec.nodeName";

/// The watches of this server.
#[derive(Debug, Default)]
pub(super) struct Watches {
    /// Numbers of watches by the hash of resource, namespace and name.
    counts: Mutex<HashMap<u64, u32>>,
    hasher: RandomState,
}

/// A counted watch. Dropping it ends the count.
#[derive(Debug)]
pub(crate) struct Watching {
    watches: Arc<Watches>,
    key: u64,
}

impl Watches {
    fn key(&self, info: &RequestInfo, namespace: &str, name: &str) -> u64 {
        self.hasher.hash_one((info.group(), info.resource(), namespace, name))
    }

    /// Counts a watch; `None` for other requests, and for watches of the pods of one node: few of them get the event of a
    /// write, because the watch cache has an index for them.
    pub(super) fn register(self: &Arc<Self>, info: &RequestInfo) -> Option<Watching> {
        if info.verb() != Verb::Watch || selected_node(info).is_some() {
            return None;
        }
        let key = self.key(info, info.namespace(), info.authorized_name());
        *self.counts.lock().entry(key).or_default() += 1;
        Some(Watching { watches: Arc::clone(self), key })
    }

    /// The number of watches that get the event of a write.
    pub(super) fn interested(&self, info: &RequestInfo) -> u32 {
        let (namespace, name) = (info.namespace(), info.name());
        let keys = [
            Some(self.key(info, "", "")),
            (!namespace.is_empty()).then(|| self.key(info, namespace, "")),
            (!name.is_empty()).then(|| self.key(info, namespace, name)),
        ];
        let counts = self.counts.lock();
        keys.iter().flatten().filter_map(|key| counts.get(key)).sum()
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let mut counts = self.watches.counts.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

/// The node whose pods a request selects.
pub(super) fn selected_node(info: &RequestInfo) -> Option<String> {
    if info.resource() != "pods" {
        return None;
    }
    let selector = FieldSelector::parse(info.query().text("fieldSelector")).ok()?;
    selector.requires_exact_match(NODE_NAME).filter(|node| !node.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::Method;

    // proves: OP-01
    #[test]
    fn a_write_counts_the_watches_that_select_its_object() {
        let watches = Arc::new(Watches::default());
        let info = |method: Method, path: &str, query: &str| {
            RequestInfo::from_parts(&method, path, query).expect("a good path")
        };
        let watch = |path, query| watches.register(&info(Method::GET, path, query));
        let open = [
            watch("/api/v1/pods", "watch=1"),
            watch("/api/v1/namespaces/a/pods", "watch=1"),
            watch("/api/v1/namespaces/a/pods", "watch=1&fieldSelector=metadata.name%3Dx"),
            watch("/api/v1/namespaces/b/pods", "watch=1"),
            watch("/api/v1/namespaces/a/services", "watch=1"),
            watch("/api/v1/pods", "watch=1&fieldSelector=spec.nodeName%3Dn"),
            watch("/api/v1/pods", ""),
        ];
        let written = |path| watches.interested(&info(Method::PUT, path, ""));
        assert_eq!(written("/api/v1/namespaces/a/pods/x"), 3);
        assert_eq!(written("/api/v1/namespaces/a/pods/y"), 2);
        drop(open);
        assert_eq!(written("/api/v1/namespaces/a/pods/x"), 0);
        assert!(watches.counts.lock().is_empty());
    }
}
