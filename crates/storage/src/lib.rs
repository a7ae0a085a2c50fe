//! The storage of Quorate: a write-ahead log that many Raft groups share, and copy-on-write B+trees
//! in one file.
//!
//! Both are synchronous, and reach the disk only through the [`io::Disk`] trait. They never retry a
//! failed write or sync, and never return data that fails its checksum.

#![warn(missing_docs)]

pub mod btree;
mod compat;
pub mod io;
pub mod types;
pub mod wal;
