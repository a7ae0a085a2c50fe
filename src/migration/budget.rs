//! The memory that a member's forwarded responses share.
//!
//! A gRPC message begins with its length. The response is read no further until that much is free.

use crate::member::NodeHandle;
use crate::member::following::Migrations;
use bytes::Bytes;
use http_body::Frame;
use quorate_engine::io::BoxFuture;
use quorate_engine::runtime::shared::lock;
use quorate_etcd_api::follower::connection::Connection;
use quorate_etcd_api::grpc::framing::{PREFIX_BYTES, Prefix};
use quorate_kv::types::ApiError;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;

/// Smaller responses are limited only by the number of requests.
const UNCOUNTED_BYTES: usize = 4 << 10;
/// HTTP/2 buffers up to this much of a response that waits.
const STREAM_WINDOW_BYTES: usize = 2 << 20;
/// How often a response checks for free memory. Only the request's timeout ends that wait.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Bytes that are counted until this is dropped.
pub(crate) struct Share(Arc<AtomicUsize>, usize);

impl Share {
    /// Keeps counting a response whose request has just released its share.
    pub fn of_unsent(node: &NodeHandle, bytes: usize) -> Result<Share, ApiError> {
        Share::take(&Migrations::of(node)?.response_bytes, bytes, usize::MAX)
            .ok_or(ApiError::ResponseDropped)
    }

    /// Succeeds if the total stays within `limit`, or if nothing else is counted.
    fn take(total: &Arc<AtomicUsize>, bytes: usize, limit: usize) -> Option<Share> {
        let add = |used| (used == 0 || used + bytes <= limit).then_some(used + bytes);
        total.try_update(Relaxed, Relaxed, add).ok().map(|_| Share(total.clone(), bytes))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Holds the memory for one request's response until it is dropped.
#[derive(Clone)]
pub(super) struct Budget(Arc<(NodeHandle, Arc<Migrations>, Mutex<Option<Share>>)>);

impl Budget {
    pub fn new(node: &NodeHandle) -> Result<Budget, ApiError> {
        Ok(Budget(Arc::new((node.clone(), Migrations::of(node)?, Mutex::default()))))
    }

    /// Returns a connection for a unary call.
    pub fn limit(&self, connection: Connection) -> Connection {
        let budget = self.clone();
        connection.map_bodies(move |body| {
            Body::new(Limited {
                body,
                budget: Some(budget.clone()),
                prefix: Vec::new(),
                held: None,
            })
        })
    }

    async fn reserve(self, bytes: usize) -> Result<(), ApiError> {
        let (node, service, own) = &*self.0;
        let largest = node.source_response_bytes_max();
        if bytes > largest {
            return Err(ApiError::ResponseDropped);
        }

        // A large response leaves space for small ones.
        let limit = if bytes <= STREAM_WINDOW_BYTES { largest } else { largest / 2 };
        let mut waiting = None;
        loop {
            if let Some(share) = Share::take(&service.response_bytes, bytes, limit) {
                *lock(own) = Some(share);
                return Ok(());
            }

            if waiting.is_none() {
                let share = Share::take(
                    &service.waiting_bytes,
                    bytes.min(STREAM_WINDOW_BYTES),
                    largest / 2,
                );
                waiting = Some(share.ok_or(ApiError::ResponseDropped)?);
            }

            node.sleep_until(node.now() + RETRY_PAUSE).await;
        }
    }
}

struct Limited {
    body: Body,
    /// `None` once the length has arrived.
    budget: Option<Budget>,
    prefix: Vec<u8>,
    /// Yields the frame with the length, once there is memory.
    held: Option<BoxFuture<Result<Frame<Bytes>, Status>>>,
}

impl http_body::Body for Limited {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(held) = &mut self.held {
                let frame = ready!(held.as_mut().poll(cx));
                self.held = None;
                return Poll::Ready(Some(frame));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if self.budget.is_some() => frame,
                other => return Poll::Ready(other),
            };

            self.prefix.extend(frame.data_ref().into_iter().flatten().take(PREFIX_BYTES));
            let Some(Prefix { message_bytes: bytes, .. }) = Prefix::decode(&self.prefix) else {
                return Poll::Ready(Some(Ok(frame)));
            };
            let Some(budget) = self.budget.take().filter(|_| bytes > UNCOUNTED_BYTES) else {
                return Poll::Ready(Some(Ok(frame)));
            };
            self.held =
                Some(Box::pin(async move { Ok(budget.reserve(bytes).await.map(|()| frame)?) }));
        }
    }
}
