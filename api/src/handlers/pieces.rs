//! A response body that is generated in pieces while it is sent.

use crate::auth::UserInfo;
use crate::http::body::Kept;
use crate::http::usage::WorkingBytes;
use crate::http::{Body, BoxError};
use crate::registry::Registry;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use tokio::task::JoinSet;

/// A body of these pieces with a total length of at least `bytes_min`. Each is generated in a turn of the user.
pub(super) fn in_turns<I, E>(pieces: I, bytes_min: usize, registry: &Arc<Registry>, user: &Arc<UserInfo>) -> Body
where
    I: Iterator<Item = Result<Bytes, E>> + Send + 'static,
    E: Into<BoxError> + 'static,
{
    let pieces: AnyPieces = Box::new(pieces.map(|piece| piece.map_err(Into::<BoxError>::into)));
    let (registry, user) = (Arc::clone(registry), Arc::clone(user));
    let finished = WorkingBytes::new(None, 0);
    let kept: Weak<dyn Kept> = Arc::<WorkingBytes>::downgrade(&finished);
    let body = InTurns { pieces: Some(pieces), running: JoinSet::new(), finished, registry, user, bytes_min };
    Body::boxed(body).keeping(Some(kept))
}

type AnyPieces = Box<dyn Iterator<Item = Result<Bytes, BoxError>> + Send>;

struct InTurns {
    /// `None` while the task has them.
    pieces: Option<AnyPieces>,
    /// The task that generates the next piece. The body itself would keep its turn while its client does not read.
    running: JoinSet<(Option<Result<Bytes, BoxError>>, AnyPieces)>,
    /// Length of the piece that the task has finished. It can wait for long: compression returns earlier output while the task runs,
    /// and does not poll this body again until the client has read that.
    finished: Arc<WorkingBytes>,
    registry: Arc<Registry>,
    user: Arc<UserInfo>,
    /// The decision to compress, made before the first piece, depends on it.
    bytes_min: usize,
}

impl http_body::Body for InTurns {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if let Some(mut pieces) = this.pieces.take() {
            let (registry, user) = (Arc::clone(&this.registry), Arc::clone(&this.user));
            let finished = Arc::clone(&this.finished);
            this.running.spawn(async move {
                registry.wait_for_turn(&user).await;
                let piece = pieces.next();
                if let Some(Ok(bytes)) = &piece {
                    finished.set(bytes.len());
                }
                (piece, pieces)
            });
        }
        Poll::Ready(match ready!(this.running.poll_join_next(cx)) {
            Some(Ok((piece, pieces))) => {
                (this.pieces, this.bytes_min) = (Some(pieces), 0);
                this.finished.set(0);
                piece.map(|piece| piece.map(Frame::data))
            }
            Some(Err(error)) => Some(Err(error.into())),
            None => None,
        })
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::default();
        hint.set_lower(self.bytes_min as u64);
        hint
    }
}
