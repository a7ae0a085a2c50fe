//! Lets the thread that sends a short message write it to an idle stream itself, which saves waking the
//! stream's task.
//!
//! The task lends its writer while it has nothing to write. The sender polls a write once, and so never
//! waits. If that does not complete it, the task does.

use super::outbox::{Item, Outbox, encode_items};
use crate::codec::frame::Framing;
use crate::io::{BoxFuture, WriteHalf};
use bytes::BytesMut;
use futures_util::FutureExt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

/// More than this is left to the task, because the sender has better things to do.
const BYTES_MAX: usize = 32 << 10;

#[derive(Default)]
pub(super) struct DirectWriter(Mutex<State>);

#[derive(Default)]
struct State {
    idle: Option<(Box<dyn WriteHalf>, Framing)>,
    /// A write that is incomplete or has failed.
    unfinished: Option<BoxFuture<io::Result<Box<dyn WriteHalf>>>>,
    items: Vec<Item>,
    buffer: BytesMut,
}

/// Closes the stream's writer if the task ends while that is lent.
pub(super) struct LentWriter<'a>(&'a DirectWriter);

impl DirectWriter {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lend(&self, writer: Box<dyn WriteHalf>, framing: Framing) -> LentWriter<'_> {
        self.state().idle = Some((writer, framing));
        LentWriter(self)
    }

    /// Writes the queued messages, or wakes the task. Returns the bytes that it has passed to the stream.
    pub fn write(&self, outbox: &Outbox) -> usize {
        let State { idle, unfinished, items, buffer } = &mut *self.state();
        let Some((mut writer, framing)) = idle.take_if(|_| outbox.take_few(BYTES_MAX, items))
        else {
            outbox.wake.notify_one();
            return 0;
        };

        encode_items(items, framing, buffer);
        let len = buffer.len();
        let bytes = buffer.split().freeze();

        let mut write = async move { writer.write_all(bytes).await.map(|()| writer) }.boxed();
        match (&mut write).now_or_never() {
            Some(Ok(writer)) => *idle = Some((writer, framing)),
            Some(failed) => *unfinished = Some(Box::pin(std::future::ready(failed))),
            None => *unfinished = Some(write),
        }
        if unfinished.is_some() {
            outbox.wake.notify_one();
        }
        len
    }
}

impl LentWriter<'_> {
    pub async fn take_back(self) -> io::Result<Box<dyn WriteHalf>> {
        let State { idle, unfinished, .. } = std::mem::take(&mut *self.0.state());
        match idle {
            Some((writer, _)) => Ok(writer),
            None => unfinished.expect("a lent writer is idle or writing").await,
        }
    }
}

impl Drop for LentWriter<'_> {
    fn drop(&mut self) {
        *self.0.state() = State::default();
    }
}

impl fmt::Debug for DirectWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectWriter").finish_non_exhaustive()
    }
}
