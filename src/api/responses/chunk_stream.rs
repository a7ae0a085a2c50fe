//! Response streams whose chunks are produced only as fast as the client reads them.
//!
//! The state that produces the next chunk is subject to timeouts (`member::long_reads`). If the
//! client stalls for too long, the state is dropped and the client gets an error.

use crate::api::step_stream::unfold;
use crate::member::NodeHandle;
use crate::member::long_reads::{HeldResponse, ResponseTimeouts};
use std::future::Future;
use tonic::Status;
use tonic::codegen::BoxStream;

/// The next chunk and the state for producing the remaining ones, or `None` after the last chunk.
pub type NextChunk<P, R> = Result<Option<(P, R)>, Status>;

/// Returns a stream that calls `make` repeatedly, starting with the state `state`.
pub fn chunk_stream<P, R, F, Fut>(
    node: &NodeHandle,
    state: R,
    timeouts: ResponseTimeouts,
    make: F,
) -> BoxStream<P>
where
    P: Send + 'static,
    R: Send + 'static,
    F: Fn(NodeHandle, R) -> Fut + Copy + Send + Unpin + 'static,
    Fut: Future<Output = NextChunk<P, R>> + Send + 'static,
{
    suspendable_chunk_stream(node, state, timeouts, |_| None, make)
}

/// Like `chunk_stream`, but a stalled client is not cut off if the `suspend` callback can release
/// the store pages that `state` holds.
pub fn suspendable_chunk_stream<P, R, F, Fut>(
    node: &NodeHandle,
    state: R,
    timeouts: ResponseTimeouts,
    suspend: fn(R) -> Option<R>,
    make: F,
) -> BoxStream<P>
where
    P: Send + 'static,
    R: Send + 'static,
    F: Fn(NodeHandle, R) -> Fut + Copy + Send + Unpin + 'static,
    Fut: Future<Output = NextChunk<P, R>> + Send + 'static,
{
    let lent = node.hold_suspendable_response(state, timeouts, suspend);
    let node = node.clone();
    let step = move |lent: Option<HeldResponse<R>>| {
        let node = node.clone();
        async move {
            let lent = lent?;
            let Some(state) = lent.take() else {
                let text = "quorate: the client did not read the response in time; read faster or \
                            request less data";
                return Some((Err(Status::resource_exhausted(text)), None));
            };
            match make(node.clone(), state).await {
                Ok(Some((chunk, state))) => {
                    lent.put(state, node.now());
                    Some((Ok(chunk), Some(lent)))
                }
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        }
    };
    Box::pin(unfold(Some(lent), step))
}
