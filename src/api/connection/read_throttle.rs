//! Stops reading from an HTTP/2 client that keeps sending frames but does not read the replies.
//!
//! h2 may answer any frame with a RST_STREAM, and queues those without limit. Its own defence is to
//! close a connection after 1,024 resets in its lifetime. Ordinary clients reach that number,
//! because each DATA frame of a request that was refused early counts. So that defence is off, and
//! this stream bounds the queue instead.

use super::authority_rewriter::AuthorityRewriter;
use super::unread_bodies::UnreadBodies;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How many frames of a client may be unanswered. Their queued resets take a few megabytes.
pub(super) const UNANSWERED_FRAMES_MAX: usize = 4 << 10;
const RESET_FRAME_BYTES: usize = 13;

/// h2 works in rounds: it reads until a read is pending, and then writes until its queue is empty
/// or a write is pending.
pub(super) struct ReadThrottle<S> {
    inner: AuthorityRewriter<S>,
    frames_max: usize,
    unread: Arc<UnreadBodies>,
    /// One for each frame read since the queue was last empty, less one for each reset that the
    /// written bytes could have held.
    unanswered: usize,
    is_round_over: bool,
    /// Whether any write of this round was pending. If none was, the round has emptied the queue.
    was_blocked: bool,
    /// Whether the latest write was pending, so that the output will wake the task.
    is_blocked: bool,
    is_paused: bool,
}

impl<S> ReadThrottle<S> {
    pub(super) fn new(
        inner: AuthorityRewriter<S>,
        frames_max: usize,
        unread: Arc<UnreadBodies>,
    ) -> ReadThrottle<S> {
        ReadThrottle {
            inner,
            frames_max,
            unread,
            unanswered: 0,
            is_round_over: false,
            was_blocked: false,
            is_blocked: false,
            is_paused: false,
        }
    }

    fn after_write<T>(&mut self, outcome: Poll<T>, cx: &Context<'_>) -> Poll<T> {
        self.is_blocked = outcome.is_pending();
        self.was_blocked |= self.is_blocked;
        self.retry_paused_read(cx);
        outcome
    }

    fn retry_paused_read(&self, cx: &Context<'_>) {
        if self.is_paused && !self.is_blocked {
            cx.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadThrottle<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_round_over {
            if !self.was_blocked {
                self.unanswered = 0;
            }
            self.was_blocked = self.is_blocked;
        }
        self.is_paused = self.unanswered > self.frames_max;
        self.retry_paused_read(cx);
        let outcome = match self.is_paused {
            true => Poll::Pending,
            false => Pin::new(&mut self.inner).poll_read(cx, buf),
        };
        let frames = self.inner.take_frame_counts();
        self.unanswered += frames.all;
        self.unread.add(frames.data_cost);
        self.is_round_over = outcome.is_pending();
        outcome
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadThrottle<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.inner).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = outcome {
            self.unanswered = self.unanswered.saturating_sub(bytes / RESET_FRAME_BYTES);
        }
        self.after_write(outcome, cx)
    }
    /// Joins the slices, so that a small HTTP/1 response takes one packet and one TLS record.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        const JOINED_BYTES_MAX: usize = 64 << 10;
        let mut joined = Vec::new();
        for slice in slices {
            if joined.is_empty() && (slices.len() == 1 || slice.len() >= JOINED_BYTES_MAX) {
                return self.poll_write(cx, slice);
            }
            joined.extend_from_slice(&slice[..slice.len().min(JOINED_BYTES_MAX - joined.len())]);
        }
        self.poll_write(cx, &joined)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.inner).poll_flush(cx);
        self.after_write(outcome, cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
