//! Something that is made piece by piece, as fast as its client takes the pieces.
//!
//! What the next piece is made of is lent to the client: it is gone when nothing is taken for too long
//! (`node::lanes`), and then the client is told so.

use super::unfold::unfold;
use crate::node::NodeHandle;
use crate::node::lanes::{Lent, Patience};
use std::future::Future;
use tonic::Status;
use tonic::codegen::BoxStream;

/// A piece and what is left to make others of; `None` after the last.
pub type Made<P, R> = Result<Option<(P, R)>, Status>;

/// The stream of all pieces that `make` makes of `rest`.
pub fn pieces<P, R, F, Fut>(node: &NodeHandle, rest: R, patience: Patience, make: F) -> BoxStream<P>
where
    P: Send + 'static,
    R: Send + 'static,
    F: Fn(NodeHandle, R) -> Fut + Copy + Send + Unpin + 'static,
    Fut: Future<Output = Made<P, R>> + Send + 'static,
{
    suspendable_pieces(node, rest, patience, |_| None, make)
}

/// Like `pieces`, but a client that stalls is not cut off if `suspend` can release what `rest` pins.
pub fn suspendable_pieces<P, R, F, Fut>(
    node: &NodeHandle,
    rest: R,
    patience: Patience,
    suspend: fn(R) -> Option<R>,
    make: F,
) -> BoxStream<P>
where
    P: Send + 'static,
    R: Send + 'static,
    F: Fn(NodeHandle, R) -> Fut + Copy + Send + Unpin + 'static,
    Fut: Future<Output = Made<P, R>> + Send + 'static,
{
    let lent = node.lend_suspendable(rest, patience, suspend);
    let node = node.clone();
    let step = move |lent: Option<Lent<R>>| {
        let node = node.clone();
        async move {
            let lent = lent?;
            let Some(rest) = lent.take() else {
                let text = "quorate: the client did not read the response in time; read faster or \
                            request less data";
                return Some((Err(Status::resource_exhausted(text)), None));
            };
            match make(node.clone(), rest).await {
                Ok(Some((piece, rest))) => {
                    lent.put(rest, node.now());
                    Some((Ok(piece), Some(lent)))
                }
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        }
    };
    Box::pin(unfold(Some(lent), step))
}
