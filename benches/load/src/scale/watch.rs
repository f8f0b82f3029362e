//! Watches the objects of one kind for a whole run, and counts those that are ready.

use crate::connection::{Connection, JSON};
use crate::lines::Lines;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::Value;
use std::collections::HashSet;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Longer than any run, so that every end of a watch is a failure.
const TIMEOUT_SECONDS: u64 = 24 * 60 * 60;
/// Start of the last line of a watch that the server ends with an error.
const ERROR: &[u8] = br#"{"type":"ERROR""#;

/// Returns true if an object is ready.
type IsReady = fn(&Value) -> bool;

pub(super) struct Watch(watch::Receiver<Seen>);

/// Summary of the events so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) events: u64,
    /// Objects that are ready now.
    pub(super) ready: usize,
    /// Number of times that a ready object was deleted or stopped being ready.
    pub(super) setbacks: u64,
    pub(super) is_cut: bool,
}

impl Watch {
    /// Starts the watch in `tasks`. Without `is_ready` the events are only counted.
    pub(super) async fn start(
        connection: &Connection,
        path: &str,
        is_ready: Option<IsReady>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self> {
        let path = format!("{path}?watch=1&timeoutSeconds={TIMEOUT_SECONDS}");
        let response = connection.clone().send(Method::GET, &path, JSON, Bytes::new()).await?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());
        let (sender, receiver) = watch::channel(Seen::default());
        tasks.spawn(async move {
            if let Err(error) = follow(Lines::of(response.into_body()), is_ready, &sender).await {
                eprintln!("{path}: {error:#}");
                sender.send_modify(|seen| seen.is_cut = true);
            }
        });
        Ok(Self(receiver))
    }

    pub(super) fn seen(&self) -> Seen {
        *self.0.borrow()
    }

    /// Waits for a condition. Fails if the watch is cut before.
    pub(super) async fn until(&self, is_done: impl Fn(&Seen) -> bool) -> Result<()> {
        ensure!(self.0.clone().wait_for(is_done).await.is_ok(), "the watch was cut");
        Ok(())
    }
}

async fn follow(mut lines: Lines, is_ready: Option<IsReady>, sender: &watch::Sender<Seen>) -> Result<()> {
    let (mut seen, mut ready) = (Seen::default(), HashSet::new());
    loop {
        let line = lines.next().await?;
        ensure!(!line.starts_with(ERROR), "{}", String::from_utf8_lossy(&line));
        seen.events += 1;
        if let Some(is_ready) = is_ready {
            seen.update(&mut ready, &serde_json::from_slice(&line)?, is_ready);
        }
        sender.send_replace(seen);
    }
}

impl Seen {
    /// `ready` has the names of the ready objects.
    fn update(&mut self, ready: &mut HashSet<String>, event: &Value, is_ready: IsReady) {
        let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
        if event["type"] != "DELETED" && is_ready(&event["object"]) {
            ready.insert(name.to_owned());
        } else if ready.remove(name) {
            self.setbacks += 1;
        }
        self.ready = ready.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_an_object_that_was_ready_has_a_setback() {
        let (mut seen, mut ready) = (Seen::default(), HashSet::new());
        let mut check = |kind: &str, is_ready: bool| {
            let event = json!({ "type": kind, "object": { "metadata": { "name": "a" }, "ready": is_ready } });
            seen.update(&mut ready, &event, |object| object["ready"] == true);
            (seen.ready, seen.setbacks)
        };
        assert_eq!(check("ADDED", false), (0, 0));
        assert_eq!(check("MODIFIED", true), (1, 0));
        assert_eq!(check("MODIFIED", false), (0, 1));
        assert_eq!(check("MODIFIED", true), (1, 1));
        assert_eq!(check("DELETED", true), (0, 2));
    }
}
