//! The production implementations of `Clock`, `Net`, `Tasks` and `Entropy`, on Tokio and the
//! operating system.
//!
//! Apart from `sockets` and `tls`, this is the only code in the engine that uses Tokio's timers,
//! sockets or `spawn`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is what the rest of the library reaches through io's traits"
)]

use super::descriptors::PEERS;
use super::sockets::{self, Acceptor, SocketAddress, SocketOptions};
use super::tasks::Threads;
use super::{
    BoxFuture, BoxFutureRef, Clock, Connection, Entropy, Io, Listener, Mono, Net, OsDisk, ReadHalf,
    TaskHandle, TaskKind, Tasks, WriteHalf, parked, tasks, threads,
};
use crate::types::url::without_zone;
use bytes::{Bytes, BytesMut};
use rand::TryRng;
use rand::rngs::SysRng;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Handle, Runtime};

/// Capacity reserved for a read when the buffer is full.
const READ_BYTES_MIN: usize = 16 << 10;

/// Returns an `Io` with real files, clocks, sockets and threads. Shared tasks run on `shared`.
pub fn io(shared: Handle) -> Io {
    io_with_threads(shared, Threads::default())
}

/// Like `io`, with these numbers of threads.
pub fn io_with_threads(shared: Handle, threads: Threads) -> Io {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    io_on_cores(shared, threads, cores)
}

/// Like `io_with_threads`, with the default numbers of threads of a machine with this many cores.
pub fn io_on_cores(shared: Handle, threads: Threads, cores: usize) -> Io {
    Io {
        disk: Arc::new(OsDisk),
        clock: Arc::new(TokioClock::start()),
        net: Arc::new(TokioNet),
        tasks: Arc::new(TokioTasks { shared, threads, cores }),
        entropy: Arc::new(OsEntropy),
    }
}

/// Runs `main` and the runtime's other tasks on this thread until `main` completes. This function
/// is not generic, so that Tokio's executor loop is compiled and optimised in this crate and not in
/// the caller's.
pub fn block_on(runtime: &Runtime, main: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(main);
}

/// The system's clock, with timers that work on both shared and dedicated tasks.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    start: Instant,
}

impl TokioClock {
    /// Creates a clock whose monotonic time starts at zero now.
    pub fn start() -> TokioClock {
        TokioClock { start: Instant::now() }
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Mono {
        Mono(u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    fn wall_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn sleep_until(&self, at: Mono) -> BoxFuture<()> {
        let at = self.start + Duration::from_nanos(at.0);
        // A dedicated thread uses `parked::alarm`, and any other thread uses Tokio's timer. Choose
        // inside the future, because only then is the polling thread known.
        Box::pin(async move {
            if parked::is_here() {
                poll_fn(|_| parked::alarm(at)).await;
            } else {
                tokio::time::sleep_until(at.into()).await;
            }
        })
    }
}

/// The operating system's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    fn u64(&self) -> u64 {
        SysRng.try_next_u64().expect("a running system has random numbers")
    }
}

/// Spawns shared tasks on a Tokio runtime, and dedicated tasks on their own threads.
#[derive(Clone, Debug)]
pub struct TokioTasks {
    shared: Handle,
    threads: Threads,
    cores: usize,
}

impl Tasks for TokioTasks {
    fn cores(&self) -> usize {
        self.cores
    }

    fn threads(&self) -> Threads {
        self.threads
    }

    fn can_lend_sockets(&self) -> bool {
        true
    }

    fn spawn(&self, name: &'static str, kind: TaskKind, task: BoxFuture<()>) -> TaskHandle {
        let (task, handle) = tasks::supervise(task);
        match kind {
            TaskKind::Shared => drop(self.shared.spawn(threads::essential(name, task))),
            TaskKind::Dedicated => {
                let thread = threads::spawn(name, move || parked::run(task));
                // A failed spawn drops the task, so its owner sees it as finished.
                if let Err(error) = thread {
                    tracing::error!(task = name, %error, "failed to start a thread");
                }
            }
        }
        handle.named(name)
    }
}

/// A `Net` over plain TCP. A member that may need TLS uses `tls::PeerNet` instead.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokioNet;

impl Net for TokioNet {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let bound = sockets::bind(&SocketAddress::Tcp(addr), SocketOptions::default())?;
            Ok(Box::new(TokioListener(bound.watch(&PEERS)?)) as Box<dyn Listener>)
        })
    }

    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>> {
        Box::pin(async move {
            let socket = sockets::dial(&SocketAddress::Tcp(addr.clone())).await?;
            Ok(connection(socket, addr))
        })
    }

    fn resolve(&self, host: String) -> BoxFuture<io::Result<Vec<std::net::IpAddr>>> {
        Box::pin(async move {
            if let Ok(numeric) = without_zone(&host).parse() {
                return Ok(vec![numeric]);
            }
            let found = sockets::resolve(&format!("{host}:0")).await?;
            Ok(found.iter().map(|address| address.ip()).collect())
        })
    }
}

#[derive(Debug)]
struct TokioListener(Acceptor);

impl Listener for TokioListener {
    fn local_addr(&self) -> String {
        self.0.address()
    }

    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(async move {
            let accepted = self.0.accept().await?;
            let from = accepted.from.to_string();
            Ok(connection(accepted.watch()?, from))
        })
    }
}

/// Wraps a Tokio stream in a `Connection`.
pub fn connection<S>(stream: S, peer: String) -> Connection
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reader, writer) = tokio::io::split(stream);
    let (reader, writer) = (Box::new(TokioReadHalf(reader)), Box::new(TokioWriteHalf(writer)));
    Connection { peer, reader, writer }
}

struct TokioReadHalf<S>(tokio::io::ReadHalf<S>);

impl<S: AsyncRead + Send> ReadHalf for TokioReadHalf<S> {
    fn read<'a>(&'a mut self, buf: &'a mut BytesMut) -> BoxFutureRef<'a, io::Result<usize>> {
        Box::pin(async move {
            if buf.capacity() == buf.len() {
                buf.reserve(READ_BYTES_MIN);
            }
            self.0.read_buf(buf).await
        })
    }
}

struct TokioWriteHalf<S>(tokio::io::WriteHalf<S>);

impl<S: AsyncWrite + Send> WriteHalf for TokioWriteHalf<S> {
    fn write_all(&mut self, bytes: Bytes) -> BoxFutureRef<'_, io::Result<()>> {
        Box::pin(async move {
            self.0.write_all(&bytes).await?;
            self.0.flush().await
        })
    }

    fn shutdown(&mut self) -> BoxFutureRef<'_, io::Result<()>> {
        Box::pin(async move { self.0.shutdown().await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::until;
    use std::sync::mpsc;
    use std::time::Duration;

    /// Runs this test again in a child process, with the environment variable `PANIC` set. There a
    /// task panics, which must end the child.
    #[tokio::test]
    async fn a_task_that_panics_ends_the_process() {
        let (_, module) = module_path!().split_once("::").expect("the crate's name is first");
        let name = format!("{module}::a_task_that_panics_ends_the_process");
        if let Some(kind) = std::env::var_os("PANIC") {
            let kind = if kind == "shared" { TaskKind::Shared } else { TaskKind::Dedicated };
            io(Handle::current()).tasks.spawn("test", kind, Box::pin(async { panic!("as told") }));
            tokio::time::sleep(Duration::from_secs(30)).await;
            return;
        }
        let mut this = std::process::Command::new(std::env::current_exe().expect("a test binary"));
        this.args([&name, "--exact"]);
        for kind in ["shared", "dedicated"] {
            let status = this.env("PANIC", kind).output().expect("it runs").status;
            assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(6), "{kind}");
        }
    }

    #[tokio::test]
    async fn a_dedicated_task_has_its_own_thread_with_time_and_wakers() {
        let io = io(Handle::current());
        let (ask, asked) = tokio::sync::oneshot::channel::<u8>();
        let (send, receive) = mpsc::channel();
        let clock = io.clock.clone();
        let task = Box::pin(async move {
            let (began, wait) = (clock.now(), Duration::from_millis(2));
            // Of two timers, the one with the earlier deadline fires, regardless of the order in
            // which they were set.
            let (soon, late) = (began + wait, began + Duration::from_secs(60));
            assert_eq!(until(&*clock, soon, clock.sleep_until(late)).await, None);
            assert!(clock.now() - began >= wait);
            let soon = clock.sleep_until(soon + wait);
            assert_eq!(until(&*clock, late, soon).await, Some(()));
            let said = until(&*clock, late, asked).await;
            let name = std::thread::current().name().map(str::to_owned);
            send.send((said.unwrap().unwrap(), name)).unwrap();
        });
        let handle = io.tasks.spawn("test task", TaskKind::Dedicated, task);
        io.clock.sleep_until(io.clock.now() + Duration::from_millis(10)).await;
        ask.send(7).unwrap();
        handle.finished().await;
        assert_eq!(receive.recv().unwrap(), (7, Some("test task".to_owned())));
    }

    #[tokio::test]
    async fn an_aborted_task_drops_what_it_holds() {
        let io = io(Handle::current());
        for kind in [TaskKind::Shared, TaskKind::Dedicated] {
            let held = Arc::new(());
            let inner = held.clone();
            let task = Box::pin(async move {
                std::future::pending::<()>().await;
                drop(inner);
            });
            let handle = io.tasks.spawn("waits for ever", kind, task);
            assert!(!handle.is_finished());
            handle.abort();
            handle.finished().await;
            assert_eq!(Arc::strong_count(&held), 1);
        }
    }

    #[tokio::test]
    async fn a_port_in_use_says_so_and_deadlines_hold() {
        let io = io(Handle::current());
        let listener = io.net.listen("127.0.0.1:0".into()).await.unwrap();
        let again = io.net.listen(listener.local_addr()).await;
        assert_eq!(again.err().unwrap().kind(), io::ErrorKind::AddrInUse);
        let soon = io.clock.now() + Duration::from_millis(2);
        assert_eq!(until(&*io.clock, soon, std::future::pending::<()>()).await, None);
        assert!(io.clock.now() >= soon);
        assert_eq!(until(&*io.clock, soon, async { 7 }).await, Some(7));
        assert_ne!(io.entropy.u64(), io.entropy.u64());
        assert!(io.clock.wall_ms() > 1_600_000_000_000);
    }
}
