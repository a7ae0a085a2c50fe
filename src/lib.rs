//! Quorate: an etcd-v3-compatible, replicated, strongly consistent key-value store.
//!
//! The order of the `mod` lines is the layer order and the reading order. A layer names only
//! layers above it in this list; `wal`, `btree` and `raft` are strangers to each other. A test
//! (`tests/it/layers.rs`) holds this. ARCHITECTURE.md is the map.
//!
//! Flags, tools and the program itself are in the package `cli/`. What only tests, benches and the simulator need comes
//! with the feature `inside`.

// L0: plain values every other layer speaks in.
pub mod types;
// L1: bytes <-> values, and the edge to the operating system.
pub mod codec;
pub mod io;
// L2: strangers to each other: the log on disk, the tree on disk, consensus for one group, who is
// let in at a port, and the format that backups travel in.
pub mod bbolt;
pub mod btree;
pub mod raft;
pub mod tls;
pub mod wal;
// L3: who may do what.
pub mod auth;
// L4: what one keyspace means.
pub mod mvcc;
// L5: many groups on one node, still synchronous.
pub mod multiraft;
// L6: peers.
pub mod transport;
// L7: one member.
pub mod node;
// L8: its state as a file.
pub mod backup;
// L9: what clients see; how a member is started on what its directories hold.
pub mod api;
pub mod startup;
// L10: a client that backs a cluster up continuously.
pub mod continuous;
