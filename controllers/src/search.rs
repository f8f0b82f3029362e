//! Queues the objects of a namespace that a change concerns, such as the Services that select a pod.
//!
//! The handlers of all informers share one thread, and a tenant can create tens of thousands of objects. So a large namespace is
//! searched by a task of the controller, which reads its objects once for many changes.

use crate::objects::{Labels, selected};
use api_client::{Cached, Informer, Key, Queue};
use daemon::{OnError, Supervisor, TaskKind};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// A namespace with more objects is searched by a task.
const DIRECT_OBJECTS_MAX: usize = 256;
/// Changes of one namespace that wait for its task. After further ones, all of its objects are queued.
const WAITING_CHANGES_MAX: usize = 256;
/// Labels of an object that a waiting change keeps. If it has more, all objects of the namespace are queued.
const KEPT_LABELS_MAX: usize = 128;
const TASK: TaskKind = TaskKind { name: "search of a namespace", on_error: OnError::ShutDown };

/// True if a change concerns the object.
type Concerns<K> = Box<dyn Fn(&K) -> bool + Send + Sync>;

pub(crate) struct Search<K> {
    informer: Arc<Informer<K>>,
    queue: Queue<Key>,
    delay: Duration,
    supervisor: Supervisor,
    /// Has an entry for each namespace with a task.
    waiting: Mutex<HashMap<String, Vec<Concerns<K>>>>,
}

impl<K: Cached> Search<K> {
    pub(crate) fn new(informer: &Arc<Informer<K>>, queue: &Queue<Key>, supervisor: &Supervisor) -> Arc<Self> {
        Self::delayed(informer, queue, supervisor, Duration::ZERO)
    }

    /// As [`Self::new`]. The objects are queued with a delay.
    pub(crate) fn delayed(
        informer: &Arc<Informer<K>>,
        queue: &Queue<Key>,
        supervisor: &Supervisor,
        delay: Duration,
    ) -> Arc<Self> {
        let (informer, queue, supervisor) = (Arc::clone(informer), queue.clone(), supervisor.clone());
        Arc::new(Self { informer, queue, delay, supervisor, waiting: Mutex::default() })
    }

    /// Queues the objects that select one of the states of a changed object, and possibly others of their namespace.
    pub(crate) fn queue_selecting<O: Cached>(
        self: &Arc<Self>,
        namespace: &str,
        states: &[Option<&O>],
        selects: fn(&K, Option<&Labels>) -> bool,
    ) {
        let labels = || states.iter().copied().flatten().map(|state| state.meta().labels.as_ref());
        if self.is_small(namespace) {
            self.queue_now(namespace, |object| labels().any(|labels| selects(object, labels)));
        } else if labels().flatten().any(|labels| labels.len() > KEPT_LABELS_MAX) {
            self.queue(namespace, |_| true);
        } else {
            let kept: Vec<Option<Labels>> = labels().map(Option::<&Labels>::cloned).collect();
            self.queue(namespace, move |object| kept.iter().any(|labels| selects(object, labels.as_ref())));
        }
    }

    /// Queues the objects for which `concerns` is true, and possibly others of their namespace.
    /// Hundreds of these functions can wait, so they must not hold whole objects.
    pub(crate) fn queue(self: &Arc<Self>, namespace: &str, concerns: impl Fn(&K) -> bool + Send + Sync + 'static) {
        if self.is_small(namespace) {
            return self.queue_now(namespace, concerns);
        }
        let mut waiting = self.waiting.lock();
        match waiting.get_mut(namespace) {
            Some(changes) if changes.len() >= WAITING_CHANGES_MAX => *changes = vec![Box::new(|_| true)],
            Some(changes) => changes.push(Box::new(concerns)),
            None => {
                waiting.insert(namespace.to_owned(), vec![Box::new(concerns)]);
                self.supervisor.spawn(TASK, Arc::clone(self).run(namespace.to_owned()));
            }
        }
    }

    fn is_small(&self, namespace: &str) -> bool {
        self.informer.index().count_in(namespace) <= DIRECT_OBJECTS_MAX
    }

    fn queue_now(&self, namespace: &str, concerns: impl Fn(&K) -> bool) {
        self.informer.index().in_namespace(namespace).iter().filter(|one| concerns(one)).for_each(|one| self.add(one));
    }

    async fn run(self: Arc<Self>, namespace: String) -> Result<(), Infallible> {
        while let Some(changes) = self.take(&namespace) {
            let objects = self.informer.index().in_namespace(&namespace);
            let is_concerned = |object: &K| changes.iter().any(|concerns| concerns(object));
            for object in selected(objects, changes.len(), is_concerned).await {
                tokio::task::coop::consume_budget().await;
                self.add(&object);
            }
        }
        Ok(())
    }

    /// Takes the waiting changes. If there are none, the task must end.
    fn take(&self, namespace: &str) -> Option<Vec<Concerns<K>>> {
        let mut waiting = self.waiting.lock();
        let changes = std::mem::take(waiting.get_mut(namespace)?);
        if changes.is_empty() {
            waiting.remove(namespace);
            return None;
        }
        Some(changes)
    }

    fn add(&self, object: &K) {
        self.queue.add_after(Key::of(object), self.delay);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;
    use k8s_openapi::api::core::v1::Service;
    use kube::ResourceExt;
    use serde_json::json;

    /// Reports a change for each of the first Services. Returns the length of the queue before and after the task has run.
    async fn queued(services: usize, changes: usize) -> (usize, usize) {
        let (informer, queue) = (Informer::<Service>::detached(), Queue::new("test"));
        for number in 0..services {
            informer.apply(typed(json!({"metadata": {"namespace": "a", "name": number.to_string()}})));
        }
        let search = Search::new(&informer, &queue, &Supervisor::new());
        for number in 0..changes {
            search.queue("a", move |service| service.name_any() == number.to_string());
        }
        let at_once = queue.len();
        while !search.waiting.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        (at_once, queue.len())
    }

    #[tokio::test]
    async fn a_task_searches_a_large_namespace() {
        assert_eq!(queued(DIRECT_OBJECTS_MAX, 2).await, (2, 2));
        assert_eq!(queued(1000, WAITING_CHANGES_MAX).await, (0, WAITING_CHANGES_MAX));
        assert_eq!(queued(1000, WAITING_CHANGES_MAX + 2).await, (0, 1000));
    }
}
