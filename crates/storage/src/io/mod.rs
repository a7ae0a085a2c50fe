//! The synchronous disk interface, and its implementations.
//!
//! [`OsDisk`] is the real file system. `MemDisk` (feature `inside`) lives in memory and simulates
//! power failures and I/O errors. [`OverlayDisk`] keeps changes to another disk in memory.

pub mod disk;
#[cfg(any(test, feature = "inside"))]
pub mod mem_disk;
pub mod operations;
pub mod os_disk;
pub mod overlay;
pub(crate) mod reread;
pub(crate) mod undelete;
pub mod unsynced;

pub use disk::{CachedRead, Disk, DiskLock, File, Link, OpenMode, SECTOR_BYTES};
#[cfg(any(test, feature = "inside"))]
pub use mem_disk::MemDisk;
pub use os_disk::OsDisk;
pub use overlay::OverlayDisk;
pub use undelete::DeletedFile;
pub use unsynced::UnsyncedDisk;
