//! Limits the request bytes that h2 has received and no handler has read.
//!
//! Flow control limits them only for each connection, and hyper does not report them. So a connection
//! is charged for its DATA frames as they arrive, and credited as its handlers read them. The charge is
//! too high by the frames that h2 has discarded. It therefore only says when to look at the bodies.

use crate::api::admission::in_flight_limits::{Buffer, Charge, ConnectionLoad, too_many_requests};
use crate::api::rpc_table::Counters;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use quorate_engine::runtime::shared::lock;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use tonic::codegen::StdError;

/// Returns the memory that h2 needs to queue a DATA frame of this length.
pub(super) fn frame_cost(length: usize) -> u64 {
    if length == 0 { 0 } else { length as u64 + 256 }
}

/// The request bodies of one connection.
pub(super) struct UnreadBodies {
    charge: Charge,
    bodies: Mutex<Vec<Weak<Mutex<State>>>>,
}

struct State {
    /// `None` once the request is refused.
    body: Option<Incoming>,
    reader: Waker,
}

impl UnreadBodies {
    pub fn new(load: &Arc<ConnectionLoad>, counters: &Arc<Counters>) -> Arc<UnreadBodies> {
        let charge = Charge::new(load, counters, Buffer::Unread);
        Arc::new(UnreadBodies { charge, bodies: Mutex::default() })
    }

    pub fn add(&self, cost: u64) {
        self.charge.set(self.charge.get() + cost);
    }

    pub fn track(self: &Arc<Self>, body: Incoming) -> TrackedBody {
        let state = Arc::new(Mutex::new(State { body: Some(body), reader: Waker::noop().clone() }));
        let mut bodies = lock(&self.bodies);
        if bodies.len() == bodies.capacity() {
            bodies.retain(|body| body.strong_count() > 0);
            // Spare capacity keeps this scan rare.
            let open = bodies.len();
            bodies.reserve(open);
        }
        bodies.push(Arc::downgrade(&state));
        TrackedBody { state, connection: self.clone() }
    }

    /// If the connection is over its allowance, refuses each of its requests that has unread data.
    pub fn enforce_limit(&self) {
        if !self.charge.is_over_limit(Buffer::Unread) {
            return;
        }
        for state in lock(&self.bodies).iter().filter_map(Weak::upgrade) {
            let State { body, reader } = &mut *lock(&state);
            let mut cx = Context::from_waker(reader);
            // Dropping a body makes h2 discard its data, also what arrives later.
            body.take_if(|body| matches!(Pin::new(body).poll_frame(&mut cx), Poll::Ready(Some(_))));
        }
        self.charge.set(0);
    }
}

pub(super) struct TrackedBody {
    state: Arc<Mutex<State>>,
    connection: Arc<UnreadBodies>,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let State { body, reader } = &mut *lock(&self.state);
        let Some(body) = body else { return Poll::Ready(Some(Err(too_many_requests().into()))) };
        let polled = Pin::new(body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                let cost = frame_cost(frame.data_ref().map_or(0, Bytes::len));
                let charge = &self.connection.charge;
                charge.set(charge.get().saturating_sub(cost));
            }
            Poll::Ready(_) => {}
            Poll::Pending => reader.clone_from(cx.waker()),
        }
        polled.map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.state).body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.state).body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
