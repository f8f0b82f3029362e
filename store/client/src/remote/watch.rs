//! Watches over gRPC. Each watch has its own stream, so that other watches cannot delay it.
//!
//! etcd puts up to 1,000 revisions of any size into one response. So every watch requests fragments, and delivers the complete
//! revisions of each fragment before it reads the next one.

use super::services::watch_client::WatchClient;
use super::{copy_out_of_buffer, error, into_result};
use crate::error::{Code, Error, Result};
use crate::watch::{WatchEvent, WatchHandle};
use bytes::Bytes;
use futures::stream;
use std::collections::VecDeque;
use std::sync::Arc;
use store_types::Event;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

/// Maximum number of requests that wait to be sent: the creation, then progress requests. If the queue is full, a
/// progress request is dropped; the response to the earlier ones will be as recent.
const REQUESTS_PENDING_MAX: usize = 4;

struct Reader {
    responses: tonic::Streaming<pb::WatchResponse>,
    /// Events of the last response, in order. At most two: a rejected watch is created and canceled in one response.
    ready: VecDeque<WatchEvent>,
    ended: bool,
    /// Events of a revision that the next fragment may continue.
    fragments: Vec<Event>,
    /// Keeps the request stream open while the watch is read.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

pub(super) async fn open(mut client: WatchClient<Channel>, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
    let (sender, receiver) = mpsc::channel(REQUESTS_PENDING_MAX);
    let request = pb::WatchCreateRequest { fragment: true, ..request };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
    sender.try_send(create).map_err(|_| Error::new(Code::Internal, "the new request queue is full"))?;
    let mut stream = tonic::Request::new(ReceiverStream::new(receiver));
    // Requests that the server cancels the watch if it has no leader. Otherwise the watch would only be silent.
    stream.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let responses = into_result(client.watch(stream).await)?;
    let requests = sender.clone();
    let mut reader =
        Reader { responses, ready: VecDeque::new(), ended: false, fragments: Vec::new(), _requests: sender };
    // Wait for the creation, so that a server that cannot serve the watch fails this call instead of the stream.
    reader.read().await?;
    let events = stream::unfold(reader, |mut reader| async move { reader.next().await.map(|event| (event, reader)) });
    Ok(WatchHandle::new(events, move || {
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let _ = requests.try_send(pb::WatchRequest { request_union: Some(progress) });
    }))
}

impl Reader {
    async fn next(&mut self) -> Option<WatchEvent> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(event);
            }
            if self.ended || self.read().await.is_err() {
                return None;
            }
        }
    }

    /// Reads one response into `ready`. An error ends the stream.
    async fn read(&mut self) -> Result<()> {
        let response = self.responses.message().await.map_err(|status| error(&status))?;
        let response = response.ok_or_else(|| Error::new(Code::Unavailable, "the server ended the watch"))?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            self.ready.push_back(WatchEvent::Created { revision });
        }
        self.fragments.extend(response.events);
        if response.canceled {
            self.ended = true;
            let compact_revision = response.compact_revision;
            let reason = if response.cancel_reason.is_empty() && compact_revision > 0 {
                Error::COMPACTED.to_string()
            } else {
                response.cancel_reason
            };
            self.ready.push_back(WatchEvent::Canceled { compact_revision, reason: Bytes::from(reason) });
        } else if let Some(events) = take_complete(&mut self.fragments, response.fragment) {
            self.ready.push_back(WatchEvent::Events { revision, events });
        } else if !response.created && !response.fragment {
            self.ready.push_back(WatchEvent::Progress { revision });
        }
        Ok(())
    }
}

/// Removes the events of complete revisions; `None` if there are none. After a fragment, the last revision may be incomplete.
fn take_complete(events: &mut Vec<Event>, is_fragment: bool) -> Option<Arc<[Event]>> {
    let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
    let last = revision(events.last()?);
    let complete = if is_fragment { events.partition_point(|event| revision(event) < last) } else { events.len() };
    for event in &mut events[..complete] {
        event.kv.iter_mut().chain(&mut event.prev_kv).for_each(copy_out_of_buffer);
    }
    if !is_fragment {
        return Some(std::mem::take(events).into());
    }
    (complete > 0).then(|| events.drain(..complete).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_types::KeyValue;

    fn events(revisions: &[i64]) -> Vec<Event> {
        let kv = |mod_revision| Some(KeyValue { mod_revision, ..Default::default() });
        revisions.iter().map(|revision| Event { kv: kv(*revision), ..Default::default() }).collect()
    }

    #[test]
    fn a_delivered_event_does_not_keep_the_buffer_of_its_response() {
        let buffer: Arc<[u8]> = vec![7; 1024].into();
        let response = Bytes::from_owner(Arc::clone(&buffer));
        let kv = Some(KeyValue { key: response.slice(..1), value: response.slice(1..3), ..Default::default() });
        drop(response);
        let mut received = vec![Event { kv: kv.clone(), prev_kv: kv, ..Default::default() }];
        let delivered = take_complete(&mut received, false).unwrap();
        assert_eq!(Arc::strong_count(&buffer), 1);
        assert_eq!(delivered[0].kv.as_ref().unwrap().value.len(), 2);
    }

    #[test]
    fn complete_revisions_are_delivered_before_the_last_fragment() {
        let mut kept = Vec::new();
        let mut receive = |revisions: &[i64], is_fragment: bool| {
            kept.extend(events(revisions));
            take_complete(&mut kept, is_fragment).map(|events| events.to_vec())
        };
        assert_eq!(receive(&[2, 3, 4], true), Some(events(&[2, 3])));
        assert_eq!(receive(&[4, 4], true), None);
        assert_eq!(receive(&[4, 5], true), Some(events(&[4, 4, 4, 4])));
        assert_eq!(receive(&[5, 6], false), Some(events(&[5, 5, 6])));
        assert_eq!(receive(&[], false), None);
    }
}
