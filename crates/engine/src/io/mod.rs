//! Traits for the operating system, so that the same code runs on real files, clocks and sockets,
//! and inside the simulator.
//!
//! - `disk` is the synchronous interface of the storage modules. `OsDisk` is the real
//!   implementation, and `MemDisk` is an in-memory one that simulates power failures.
//! - `sockets` and `descriptors` provide real connections, for code that runs its own listeners.
//!   `platform` has their calls that differ between systems.
//! - `clock`, `net`, `tasks` and `entropy` are the interfaces of the async code. `tokio_backend` is
//!   the real implementation (`parked` runs its dedicated threads, and `readers` lets those read
//!   sockets), and the simulator has its own.
//!
//! `select` waits for several futures in a fixed order, and `log_throttle` rate-limits log output. `Io`
//! bundles all the traits. Code that is given an `Io` must not use the operating system in any
//! other way.

pub mod clock;
pub mod descriptors;
pub mod entropy;
pub(crate) mod file_sizes;
mod happy_eyeballs;
pub mod log_limiter;
pub mod log_throttle;
pub mod memory;
pub mod net;
mod parked;
mod platform;
mod poller;
pub(crate) mod readers;
pub mod select;
pub mod sockets;
pub mod tasks;
pub mod threads;
pub mod tokio_backend;

pub use clock::{Clock, Mono, until};
pub use entropy::Entropy;
pub use log_limiter::LogLimiter;
pub use log_throttle::{LogPermit, LogThrottle};
pub use net::{Connection, Listener, Net, ReadHalf, WriteHalf};
pub use quorate_storage::io::disk::SECTOR_BYTES;
pub use quorate_storage::io::disk::{Disk, DiskLock, File, OpenMode};
#[cfg(any(test, feature = "inside"))]
pub use quorate_storage::io::mem_disk::MemDisk;
pub use quorate_storage::io::os_disk::OsDisk;
pub use quorate_storage::io::overlay::OverlayDisk;
pub use quorate_storage::io::unsynced::UnsyncedDisk;
pub use select::biased_select;
pub use tasks::{TaskHandle, TaskKind, Tasks, yield_now};

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// A boxed future that can be sent between threads.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
/// A boxed future that borrows data for `'a`.
pub type BoxFutureRef<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Handles to all the operating system services that a member uses.
#[derive(Clone)]
pub struct Io {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// Time and timers.
    pub clock: Arc<dyn Clock>,
    /// The network.
    pub net: Arc<dyn Net>,
    /// Spawns tasks and threads.
    pub tasks: Arc<dyn Tasks>,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
}

impl std::fmt::Debug for Io {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").finish_non_exhaustive()
    }
}
