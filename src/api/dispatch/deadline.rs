//! Client deadlines from the `grpc-timeout` header.
//!
//! When the deadline passes, the RPC's future is dropped, which cancels whatever work the RPC was
//! waiting for.

use crate::api::dispatch::Front;
use quorate_engine::io::{BoxFuture, Mono};
use quorate_etcd_api::grpc::headers;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::codegen::http::HeaderMap;

pub struct Deadline {
    /// Gives access to the member's clock. A `NodeHandle` would do that too, but its reference
    /// counts are shared by all threads. Each client thread has its own `Front`, so cloning a
    /// `Front` causes no contention.
    front: Front,
    at: Mono,
    /// The timer that fires at the deadline. It is created only when the RPC first has to wait, so
    /// an RPC that finishes at once needs none.
    timer: Option<BoxFuture<()>>,
}

impl Deadline {
    /// Returns the request's deadline, or `None` if the header is missing or invalid.
    pub fn of(headers: &HeaderMap, front: &Front) -> Option<Deadline> {
        let timeout = headers::timeout(headers)?;
        let at = front.node().now() + timeout;
        Some(Deadline { front: front.clone(), at, timer: None })
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| self.front.node().sleep_until(self.at));
        timer.as_mut().poll(cx)
    }
}

/// Returns the status for an expired deadline, with Go's message.
pub fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Returns the error for a deadline that expires in the middle of a response message. The error
/// resets the HTTP/2 stream with `CANCEL`, which the client reports as an expired deadline. If the
/// server sent trailers instead, the client would report a malformed message.
pub fn exceeded_mid_message() -> Status {
    let mut status = exceeded();
    status.set_source(Arc::new(h2::Error::from(h2::Reason::CANCEL)));
    status
}
