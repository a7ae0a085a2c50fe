//! A Multi-Raft consensus engine for any state machine.
//!
//! An application supplies a deterministic state machine. The engine supplies the rest: Raft, a
//! write-ahead log, checkpoints, snapshots, a peer transport with TLS, membership changes,
//! linearizable reads, and thousands of groups in one process.
//!
//! - Implement [`MemoryMachine`] for state that fits in memory, [`StateMachine`] for state in the
//!   engine's B+trees, or [`StoreMachine`] for state in a store of your own.
//! - Start one [`Node`] in each process, from a [`Config`].
//! - Write with [`Node::propose`], and read with [`Node::read`].
//!
//! ```
//! use quorate_engine::{Config, InMemory, LoadError, MemoryMachine, Node};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl MemoryMachine for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 = self.0.saturating_add(amount);
//!         self.0
//!     }
//!     fn save(&self) -> Vec<u8> {
//!         quorate_engine::encode(&self.0)
//!     }
//!     fn load(bytes: &[u8]) -> Result<Counter, LoadError> {
//!         quorate_engine::decode(bytes).map(Counter)
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // A cluster of one member. For three, give each process its own URL and list all three.
//!     let dir = std::env::temp_dir().join(format!("counter-{}", std::process::id()));
//!     let url = "http://127.0.0.1:0";
//!     let config = Config::new("counter", &dir, url, [url]);
//!
//!     let node = Node::<InMemory<Counter>>::start(config.clone()).await?;
//!     assert_eq!(node.propose(5).await?, 5);
//!     assert_eq!(node.propose(2).await?, 7);
//!     node.shutdown().await?;
//!
//!     // The state survives a restart.
//!     let node = Node::<InMemory<Counter>>::start(config).await?;
//!     assert_eq!(node.read().await?.read(|counter| counter.0), 7);
//!     node.shutdown().await?;
//!     Ok(std::fs::remove_dir_all(dir)?)
//! }
//! ```
//!
//! `docs/engine/README.md` in the repository is the guide, and `examples/` has whole programs. TLS
//! is the default Cargo feature `tls`.
//!
//! The public interface is what the guide and the examples show, and all of it is at the top level
//! of this crate. Everything else is internal, and may change in any release.

#![deny(missing_docs)]

// The hidden modules serve Quorate's own crates. A mark here covers the whole module. Elsewhere, only
// exported macros and the internal members of re-exported types need one.
#[doc(hidden)]
pub mod apply;
#[doc(hidden)]
pub mod boot;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod core;
#[doc(hidden)]
mod effects;
#[doc(hidden)]
pub mod extension;
mod identity;
#[doc(hidden)]
pub mod io;
mod machine;
#[doc(hidden)]
pub mod managed;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod multiraft;
mod node;
#[doc(hidden)]
pub mod repair;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod types;
#[doc(hidden)]
pub mod witness;
#[doc(hidden)]
pub mod workers;

#[doc(hidden)]
pub use machine::{backing, context, outbox};

pub use bytes::Bytes;
#[doc(inline)]
pub use io::File as StoreFile;
#[doc(inline)]
pub use machine::context::{Context, OpenContext, StoreDir};
pub use machine::memory::{InMemory, LoadError, MemoryMachine, MemoryView, decode, encode};
pub use machine::outbox::Outbox;
pub use machine::routing::{Query, Routing};
pub use machine::sessions::{SessionId, Sessions};
pub use machine::store::{InStore, Records, Restorer, StoreError, StoreMachine};
pub use machine::{ApplyContext, StateMachine};
#[doc(inline)]
pub use managed::{
    GroupStatus, Indexed, PeerProgress, RequestError, VersionError, Versions, backup::BackupError,
};
pub use node::{
    Commands, Config, Connections, Damage, ExitError, Group, Node, PeerTls, StartError, Status,
    Watch,
};
#[doc(inline)]
pub use quorate_raft::probes::probe;
pub use quorate_storage::btree::{Cursor, Item, Tree, TreeKind, View};
#[doc(inline)]
pub use quorate_storage::types::Expected;
#[doc(inline)]
pub use types::version::ClusterVersion;
#[doc(inline)]
pub use types::{
    ClusterId, Error, GroupId, LogIndex, Member, NodeId, ReplicaFailure, StorageError, Term,
};
