//! A network that consists of the application's own streams.

use crate::io::tokio_backend::connection;
use crate::io::{BoxFuture, BoxFutureRef, Connection, Listener, Net, WriteHalf, yield_now};
use crate::runtime::lock;
use crate::types::limits::PEER_INBOUND_MAX;
use bytes::Bytes;
use std::sync::{Arc, Mutex};
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

/// One member's connections to its peers, which the application opens and accepts itself. See
/// [`Config::connections`](crate::Config::connections).
#[derive(Clone)]
pub struct Connections {
    dial: Arc<dyn Fn(String) -> BoxFuture<io::Result<Connection>> + Send + Sync>,
    listener: Arc<Mutex<Option<mpsc::Sender<Connection>>>>,
}

impl Connections {
    /// The member calls `dial` with the `host:port` of a peer's URL. The other end of the stream must
    /// reach that peer's [`accept`](Self::accept). The future runs on the member's own Tokio runtime, and
    /// must not block.
    pub fn new<S, F>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Connections
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
    {
        let dial = move |address: String| -> BoxFuture<_> {
            let dialing = dial(address.clone());
            Box::pin(async move { Ok(adopt(dialing.await?, address)) })
        };
        Connections { dial: Arc::new(dial), listener: Arc::default() }
    }

    /// Gives the member a stream that a peer has dialed. `remote` names its other end in the log. The
    /// stream is closed if the member is not running or has too many.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        remote: impl fmt::Display,
    ) {
        if let Some(listener) = &*lock(&self.listener) {
            // The peer dials again.
            let _ = listener.try_send(adopt(stream, remote.to_string()));
        }
    }
}

// A panic in `dial` aborts the process.
impl std::panic::UnwindSafe for Connections {}
impl std::panic::RefUnwindSafe for Connections {}

impl fmt::Debug for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connections").finish_non_exhaustive()
    }
}

impl Net for Connections {
    fn listen(&self, address: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let mut listener = lock(&self.listener);
        if listener.as_ref().is_some_and(|sender| !sender.is_closed()) {
            let cause = "another member uses these `Connections`";
            return Box::pin(async move { Err(io::Error::new(io::ErrorKind::AddrInUse, cause)) });
        }
        let (sender, streams) = mpsc::channel(PEER_INBOUND_MAX);
        *listener = Some(sender);
        Box::pin(async move { Ok(Box::new(Accepted { address, streams }) as Box<dyn Listener>) })
    }

    fn dial(&self, address: String) -> BoxFuture<io::Result<Connection>> {
        (self.dial)(address)
    }
}

struct Accepted {
    address: String,
    streams: mpsc::Receiver<Connection>,
}

impl Listener for Accepted {
    fn local_addr(&self) -> String {
        self.address.clone()
    }

    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(async { self.streams.recv().await.ok_or(io::ErrorKind::NotConnected.into()) })
    }
}

fn adopt(stream: impl AsyncRead + AsyncWrite + Send + 'static, remote: String) -> Connection {
    let Connection { peer, reader, writer } = connection(stream, remote);
    Connection { peer, reader, writer: Box::new(OnRuntime(writer)) }
}

/// Keeps the application's code off the core's thread, which polls a write once and has no Tokio runtime.
struct OnRuntime(Box<dyn WriteHalf>);

impl WriteHalf for OnRuntime {
    fn write_all(&mut self, bytes: Bytes) -> BoxFutureRef<'_, io::Result<()>> {
        Box::pin(async move {
            yield_now().await;
            self.0.write_all(bytes).await
        })
    }

    fn shutdown(&mut self) -> BoxFutureRef<'_, io::Result<()>> {
        self.0.shutdown()
    }
}
