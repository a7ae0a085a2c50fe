//! The storage of Quorate: a write-ahead log that many Raft groups share, and copy-on-write B+trees
//! in one file.
//!
//! This crate is internal to Quorate, and any release may change it. Applications use
//! `quorate-engine`, which re-exports the types that they need.
//!
//! Both are synchronous, and reach the disk only through the [`io::Disk`] trait. They never retry a
//! failed write or sync, and never return data that fails its checksum.
//!
//! A change to a tree stays in memory until a checkpoint makes it durable:
//!
//! ```
//! use bytes::Bytes;
//! use quorate_storage::btree::{Store, StoreIdentity, StoreOptions, TreeKind};
//! use quorate_storage::io::OsDisk;
//! use quorate_storage::types::GroupId;
//! use std::collections::BTreeMap;
//! use std::sync::Arc;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = std::env::temp_dir().join(format!("store-{}", std::process::id()));
//!     std::fs::create_dir_all(&dir)?;
//!     let (path, options) = (dir.join("db"), StoreOptions::default());
//!     let (group, kind) = (GroupId(1), TreeKind(1));
//!
//!     let store = Store::create(Arc::new(OsDisk), &path, StoreIdentity::default(), options)?;
//!     let mut tree = store.tree(group, kind);
//!     tree.put(b"greeting", Bytes::from("hello"), true)?;
//!     let done = store.begin_checkpoint(vec![(group, kind, tree.view())], BTreeMap::new()).run()?;
//!     tree.adopt(&done);
//!     drop((done, tree, store));
//!
//!     let store = Store::open(Arc::new(OsDisk), &path, options)?;
//!     let item = store.tree(group, kind).get(b"greeting")?;
//!     assert_eq!(item.map(|item| item.value), Some(Bytes::from("hello")));
//!     Ok(std::fs::remove_dir_all(dir)?)
//! }
//! ```

pub mod btree;
pub mod io;
pub mod types;
pub mod wal;
