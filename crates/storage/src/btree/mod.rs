//! Copy-on-write B+trees in a single file, in which every group stores its data.
//!
//! # Overview
//!
//! Each tree is modified in memory by a single writer (`Tree`) and read through immutable views
//! (`View`). A periodic checkpoint makes all trees durable together. Writes do not wait for a
//! checkpoint, because the WAL provides durability; the store is the state from which a restart
//! replays the WAL.
//!
//! A node that is shared with a view or written to the file never changes. The writer copies the
//! path that it needs to modify. A view therefore costs nothing until the writer changes something,
//! and readers, the writer and a running checkpoint never wait for each other.
//!
//! ```text
//!        writer's root            view's root
//!             I'                       I              inner nodes: I' is dirty, I was read
//!           /  |  \                  / | \
//!         L1'  |   \               L1  |  \           L1' is dirty: no page yet
//!              +----+-- shared --------L2  L3         L2, L3 by page reference, read on demand
//! ```
//!
//! # Guarantees
//!
//! - A view shows the tree as it was when the view was created, for as long as the view exists.
//! - After a crash at any moment, the store opens at its newest durable checkpoint, which is
//!   complete. If the newest meta page is lost, the previous checkpoint is complete too.
//! - Reads return only what was written. Each page reference carries the CRC of its target and the
//!   number of the checkpoint that wrote it. Bit rot and torn, misdirected or lost writes are
//!   therefore reported as `StorageError::Corrupt`, with the file and offset.
//! - Opening reads only the meta pages and the catalogue, so its cost grows with the number of
//!   trees and not with their size. The free-space map (32 KiB per GiB) is read at the first
//!   checkpoint.
//! - Counting the live entries between two keys takes two root-to-leaf descents.
//!
//! # Out of scope
//!
//! The store does not interpret keys, values or a group's metadata. It does not decide when to
//! checkpoint, and knows nothing of the WAL. It has no clock, threads or transactions; the caller
//! provides the threads.
//!
//! # File format
//!
//! ```text
//! page 0   meta of even checkpoints     pages are 4096 bytes, numbers are little-endian
//! page 1   meta of odd checkpoints
//! page 2.. extents of 1..n pages: nodes, chunks of the free-space map, the index of chunks
//!
//! meta       0 "quorate\x01" | 8 format u32 | 12 page bytes u32 | 16 checkpoint u64
//!           24 cluster u64 | 32 node u64 | 40 incarnation u64
//!           48 one after the highest page in use u64 | 56 pages in use u64
//!           64 chunks u64 | 72 entries of the catalogue u64 | 80 its level u64
//!           96 reference to its root | 120 reference to the index of chunks
//!          508 CRC32 of bytes 0..508
//!
//! reference  0 page u64 | 8 checkpoint u64 | 16 CRC32 of the extent u32 | 20 pages u32
//!
//! node       0 0xb7 | 1 level | 4 entries u32 | 8 page u64 | 16 checkpoint u64
//!           24 heap bytes u32 | 28 live entries u32 | 32 slots ... zeros ... heap
//!            slot: bit 31 live, bits 0..31 distance of its entry from the end of the extent
//!            entry: key length, key, value length, value (lengths in groups of seven bits)
//!            inner node: value = reference (24) | entries below u64 | live ones below u64;
//!            key = lower bound of the child's keys, the first one empty
//!
//! chunk      0 0xc5 | 4 number u32 | 8 page | 16 checkpoint | 32 one bit per page, 32,512 of them
//! index      0 0xd1 | 4 chunks u32 | 8 page | 16 checkpoint | 32 references to the chunks
//! ```
//!
//! A node takes one or two pages, or up to six if appended entries fill those better. A larger
//! entry gets an extent of its own, so there are no overflow chains and every value is one
//! contiguous slice. Nodes have the same layout in memory and on disk: a cached node is the page as
//! it was read, and returned values are slices of it.
//!
//! # Crash safety
//!
//! Checkpoint `n` (1) writes extents to pages that neither `n - 1` nor `n - 2` uses, (2) syncs, (3)
//! writes its meta page over that of `n - 2`, and (4) syncs. A crash can happen at these points:
//!
//! - Before (3). Both meta pages and all the pages that they reference are untouched. The store
//!   opens at `n - 1`, in which the newly written pages are free.
//! - During (3), or before (4) returns. The meta page holds the old meta, the new one or a mixture.
//!   The old meta is the previous case. With the new meta the store opens at `n`, because (2) has
//!   made everything that it references durable. A mixture fails its CRC, so the store opens at
//!   `n - 1`, whose meta is on the other page.
//! - After (4). The store opens at `n`. Checkpoint `n + 1` may now reuse pages that only `n - 2`
//!   used. Pages that only `n - 1` used stay reserved until `n + 1` is durable, because `n - 1` is
//!   the fallback if the meta page of `n` is corrupted. `Store::metas_of` lets the caller keep the
//!   part of the WAL that this fallback needs.
//! - While the file is truncated after (4). Only pages that neither `n` nor `n - 1` uses are
//!   removed, so both the old and the new length cover both checkpoints.
//!
//! Pages that a live view needs are protected by the view's epoch (`epoch`). Epochs exist only in
//! memory, since a crash ends all views. Pages written by a bulk loader belong to no checkpoint
//! until one includes the loaded tree (`loose`), so after a crash before that they are free.
//!
//! # Reading order
//!
//! - Nodes: `page` (their bytes) and `node` (their form in memory).
//! - Loading nodes: `cache`, `pager` and `cold`.
//! - The algorithms on one tree: `lookup`, `insert`, `delete`, `pack` and `relocate`.
//! - The file: `meta`, `catalogue`, `inline`, `allocator`, `epoch` and `store` (the entry point).
//! - Reading: `view`, `finder`, `cursor` and `slice`.
//! - Writing: `tree`, `writer`, `checkpoint` and `checkpoint_tree`.
//! - Then `bulk`, `spill`, `loose`, `buffered`, `reserve` and `verify`.
//! - Damage: `damage`, `repair`, `orphans`, `copies`, `reclaim` and `scrub`.
//!
//! # Rejected alternatives
//!
//! - *mmap.* The simulator could not intercept the accesses, and an I/O error would arrive as a
//!   signal.
//! - *Free lists kept by the writers.* A node that the writer copies during a checkpoint gets its
//!   page only after the writer has dropped it. Comparing the old tree with the new one needs no
//!   bookkeeping, and is correct for any two trees.
//! - *An in-memory buffer of pending writes.* etcd has one, and copies it for its readers. Here the
//!   buffer is itself a tree (`buffered`).
//! - *Prefix compression.* The separator keys in inner nodes are already truncated, and leaves are
//!   searched in place.

mod allocator;
mod buffered;
mod bulk;
mod cache;
mod catalogue;
mod checkpoint;
mod checkpoint_tree;
mod cold;
pub mod content_hash;
mod copies;
mod copies_file;
mod cursor;
mod damage;
mod deferred;
mod delete;
mod epoch;
mod finder;
#[cfg(any(test, feature = "inside"))]
mod harness;
mod inline;
mod insert;
mod lookup;
mod loose;
mod meta;
mod node;
mod orphans;
mod pack;
mod page;
mod pager;
mod reclaim;
mod relocate;
mod repair;
mod reserve;
mod salvage;
mod scrub;
mod slice;
mod spill;
mod store;
#[cfg(test)]
mod tests;
mod trail;
mod tree;
mod verify;
mod view;
mod writer;

pub use buffered::Buffered;
pub use bulk::BulkLoader;
pub use catalogue::TreeKind;
pub use checkpoint::{CheckpointDone, CheckpointJob, Step};
pub use cold::{cold_reads, without_disk_waits};
pub use cursor::{Cursor, Direction, Visit};
pub use epoch::PageHold;
pub use finder::Finder;
#[cfg(any(test, feature = "inside"))]
pub use harness::{fuzz_input, fuzz_open};
pub use meta::{FORMAT, StoreIdentity, format_of};
pub use node::Item;
pub use repair::{DamagedPage, Examination, LostLeaf};
pub use reserve::Reusable;
pub use salvage::LostRange;
pub use scrub::{ESSENTIAL_PAGE, StoreScrub, StoreScrubStep};
pub use slice::{Entry, Slice};
pub use store::{Sizes, Store, StoreOptions};
pub use tree::Tree;
pub use verify::{Problem, VerifyReport};
pub use view::View;
