//! A TCP connection whose data wakes the threads of a `Readers` instead of the shared runtime.

use crate::io::poller::Poller;
use std::cell::Cell;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// After this many bytes without a pause, reading continues in a new poll by the shared task. A thread of
/// the group has other work, which a steady stream must not put off.
const BYTES_PER_POLL_MAX: usize = 256 << 10;
const READ_BYTES_MAX: usize = 64 << 10;

thread_local! {
    static OFFER: Cell<Option<Offer>> = const { Cell::new(None) };
}

/// What a socket needs in order to be lent.
pub(super) struct Offer {
    pub pollers: Vec<Arc<Poller>>,
    pub key: u64,
    pub is_readable: Arc<AtomicBool>,
}

impl Offer {
    /// Lends the first socket that `poll` reads. It lies below TLS and the `io` traits, which therefore
    /// need not know of this.
    pub fn during<T>(self, poll: impl FnOnce() -> T) -> T {
        OFFER.set(Some(self));
        let result = poll();
        OFFER.set(None);
        result
    }
}

#[derive(Debug)]
pub(in crate::io) struct LentSocket {
    /// The runtime still reports when it can be written.
    stream: AsyncFd<TcpStream>,
    is_readable: Arc<AtomicBool>,
    bytes_in_poll: usize,
}

impl LentSocket {
    /// Returns a replacement for `socket`, if a `Readers` is asking for one and the system allows it.
    pub fn replacing(socket: BorrowedFd<'_>) -> Option<LentSocket> {
        let Offer { pollers, key, is_readable } = OFFER.take()?;
        let stream = TcpStream::from(socket.try_clone_to_owned().ok()?);
        #[allow(
            deprecated,
            reason = "it needs a descriptor that stays open, as this owned one does"
        )]
        let stream = AsyncFd::with_interest(stream, Interest::WRITABLE).ok()?;

        for poller in pollers {
            poller.add(stream.as_fd(), key).ok()?;
        }
        Some(LentSocket { stream, is_readable, bytes_in_poll: 0 })
    }
}

impl AsyncRead for LentSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // No waker is needed, because the thread that learns of data polls the future.
        if !self.is_readable.load(Relaxed) {
            self.bytes_in_poll = 0;
            return Poll::Pending;
        }
        if self.bytes_in_poll >= BYTES_PER_POLL_MAX {
            self.bytes_in_poll = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        // Copying a short message takes less time than filling all of `buf` with zeros first.
        let mut space = [MaybeUninit::uninit(); READ_BYTES_MAX];
        let space = &mut space[..buf.remaining().min(READ_BYTES_MAX)];
        match rustix::io::read(&self.stream, space) {
            Ok((bytes, unused)) => {
                // A short read has emptied the socket, which saves the call that would find it empty.
                self.is_readable.store(bytes.is_empty() || unused.is_empty(), Relaxed);
                self.bytes_in_poll += bytes.len();
                buf.put_slice(bytes);
                Poll::Ready(Ok(()))
            }
            Err(rustix::io::Errno::AGAIN) => {
                self.is_readable.store(false, Relaxed);
                self.bytes_in_poll = 0;
                Poll::Pending
            }
            Err(error) => Poll::Ready(Err(error.into())),
        }
    }
}

impl AsyncWrite for LentSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut writable = ready!(self.stream.poll_write_ready(cx))?;
            if let Ok(written) = writable.try_io(|stream| stream.get_ref().write(buf)) {
                return Poll::Ready(written);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.get_ref().shutdown(Shutdown::Write))
    }
}
