//! The edge to the operating system, as traits, so that the same code runs on real files, clocks
//! and sockets and inside the simulator.
//!
//! - `disk`: what the storage rooms see, synchronous. `OsDisk` is the real one, `MemDisk` one in
//!   memory that loses power.
//! - `sockets`, `descriptors`: what real connections are made of, for those who listen themselves.
//! - `clock`, `net`, `tasks`, `entropy`: what the async shell needs; `tokio_backend` is the real
//!   one (`parked` has its threads), the simulator brings its own.
//!
//! `select` waits for several things at once in a fixed order; `seldom` says how often the log
//! repeats itself. `Io` is all of it in one handle. Whoever is given an `Io` names no other way to the outside.

#[cfg(not(fuzzing))]
mod allocator;
pub mod clock;
pub mod descriptors;
pub mod disk;
pub mod entropy;
pub mod lines;
#[cfg(any(test, feature = "inside"))]
pub mod mem_disk;
pub mod memory;
pub mod net;
pub mod os_disk;
pub mod overlay;
mod parked;
pub mod seldom;
pub mod select;
pub mod sockets;
pub mod tasks;
pub mod tokio_backend;
pub mod unsynced;

pub use clock::{Clock, Mono, until};
pub use disk::SECTOR_BYTES;
pub use disk::{Disk, DiskLock, File, OpenMode};
pub use entropy::Entropy;
pub use lines::Lines;
#[cfg(any(test, feature = "inside"))]
pub use mem_disk::MemDisk;
pub use net::{Connection, Listener, Net, ReadHalf, WriteHalf};
pub use os_disk::OsDisk;
pub use overlay::OverlayDisk;
pub use seldom::{Seldom, Told};
pub use select::biased_select;
pub use tasks::{TaskHandle, TaskKind, Tasks, yield_now};
pub use unsynced::UnsyncedDisk;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
/// A future that borrows what it works on.
pub type BoxFutureRef<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Everything outside the process.
#[derive(Clone)]
pub struct Io {
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub net: Arc<dyn Net>,
    pub tasks: Arc<dyn Tasks>,
    pub entropy: Arc<dyn Entropy>,
}

impl std::fmt::Debug for Io {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Io").finish_non_exhaustive()
    }
}
