//! Reads and writes bbolt files, the format of etcd's database and snapshots.
//!
//! This module handles pages, buckets, keys and values as plain bytes, and `backup` interprets
//! them. Nothing else in the server depends on this format.
//!
//! ```text
//! page 0, 1   meta      magic  version  page size  flags │ root bucket │ free list  end  txid │ FNV-1a
//! page 2      free list
//! page 3..    the buckets, a tree each, and the root bucket, which holds their names
//!
//! page        id (8) flags (2) count (2) overflow (4) │ elements │ keys and values
//! leaf        flags (4) position (4) key length (4) value length (4)
//! branch      position (4) key length (4) child (8)
//! bucket      root (8) sequence (8); if root is 0, an inline leaf follows
//! ```
//!
//! Numbers are little endian, and a position is relative to its own element. A page that needs more
//! space extends over `overflow` additional pages. If both meta pages are valid, the newer one is
//! used.
//!
//! [`Writer`] produces a file sequentially, so that it can be streamed. [`Reader`] is safe to use
//! on any input, including malicious files.

mod page;
mod reader;
mod writer;

#[cfg(test)]
mod tests;

pub use page::is_bbolt;
#[cfg(any(test, feature = "inside"))]
pub use reader::fuzz_read;
pub use reader::{Cursor, Reader};
pub use writer::{Layout, Writer};
