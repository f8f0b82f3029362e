//! The gRPC service for other members: checks cluster, sender and receiver of a call, then passes it to the [`Handler`].

use bytes::Bytes;
use tonic::Status;

use super::proto::{Envelope, Reply};
use super::{Method, SharedHandler};
use crate::identity::Identity;

/// Size of the smallest buffer that HTTP/2 allocates for its input.
const BUFFER_BYTES_MIN: usize = 8 << 10;

/// The peer service of one member.
pub(crate) struct PeerService {
    identity: Identity,
    handler: SharedHandler,
}

impl PeerService {
    /// The path of its only gRPC method.
    pub(crate) const PATH: &str = "/raftsman.peer.v1.Peer/Call";

    pub(crate) fn new(identity: Identity, handler: SharedHandler) -> Self {
        Self { identity, handler }
    }

    /// Handles one call. The caller limits the size of the response.
    pub(crate) async fn call(&self, envelope: Envelope) -> Result<Reply, Status> {
        let method = Method::from_number(envelope.method)
            .ok_or_else(|| Status::unimplemented(format!("method {} is unknown", envelope.method)))?;
        if method != Method::Members {
            self.check_ids(&envelope)?;
        }
        match self.handler.handle(envelope.from, method, without_buffer(envelope.payload)).await {
            Ok(payload) => Ok(Reply { payload }),
            Err(reason) => Err(Status::failed_precondition(reason)),
        }
    }

    /// Checks that a call is for this member and comes from its cluster.
    fn check_ids(&self, envelope: &Envelope) -> Result<(), Status> {
        if envelope.cluster_id != self.identity.cluster_id {
            return Err(Status::failed_precondition(format!(
                "{}: this is {:x}, the caller's is {:x}",
                super::CLUSTER_MISMATCH,
                self.identity.cluster_id,
                envelope.cluster_id
            )));
        }
        if envelope.to != self.identity.member_id {
            return Err(Status::failed_precondition(format!(
                "this is member {:x}, the call is for {:x}",
                self.identity.member_id, envelope.to
            )));
        }
        Ok(())
    }
}

/// Copies a short payload. It is a slice of HTTP/2's input buffer, which its entries would keep while they are in the tail of the log.
fn without_buffer(payload: Bytes) -> Bytes {
    if payload.len() < BUFFER_BYTES_MIN { Bytes::copy_from_slice(&payload) } else { payload }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Handler;
    use std::sync::Arc;

    struct Echo;

    #[async_trait::async_trait]
    impl Handler for Echo {
        async fn handle(&self, _from: u64, _method: Method, request: Bytes) -> Result<Bytes, String> {
            Ok(request)
        }
    }

    #[tokio::test]
    async fn a_short_message_does_not_keep_the_buffer_of_its_call() {
        let buffer: Arc<[u8]> = vec![7; BUFFER_BYTES_MIN].into();
        let payload = Bytes::from_owner(Arc::clone(&buffer)).slice(100..200);
        let identity = Identity { cluster_id: 1, member_id: 2 };
        let service = PeerService { identity, handler: Arc::new(Echo) };
        let envelope = Envelope { cluster_id: 1, from: 1, to: 2, method: Method::Append as u32, payload };
        let kept = service.call(envelope).await.unwrap().payload;
        assert_eq!((&*kept, Arc::strong_count(&buffer)), (&[7; 100][..], 1));
    }
}
