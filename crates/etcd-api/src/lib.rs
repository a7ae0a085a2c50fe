//! This crate is internal to Quorate, and any release may change its interface.
//!
//! It has etcd's client API: the protobuf types, their gRPC servers and clients, their conversion to the
//! types of `quorate_kv`, and the client that follows another cluster. It knows no running member.

mod client_load;
pub mod convert;
pub mod encoding;
pub mod follower;
pub mod grpc;
pub mod proto;

/// The metadata header in which Quorate's tools name the keyspace.
pub const KEYSPACE_HEADER: &str = "quorate-keyspace";
/// The request header with which a client accepts a snapshot that lacks keyspaces, if it is `true`.
pub const ALLOW_INCOMPLETE_HEADER: &str = "quorate-allow-incomplete";
/// The response header that marks a snapshot in which no quorum has confirmed some keyspace.
pub const UNCONFIRMED_HEADER: &str = "quorate-unconfirmed";
/// The response header with the number of keyspaces that a snapshot lacks; absent if it lacks none.
pub const LEFT_OUT_HEADER: &str = "quorate-keyspaces-left-out";
/// The response header with a comma-separated list of the keyspaces that are missing from a
/// snapshot. A long list is truncated.
pub const MISSING_HEADER: &str = "quorate-keyspaces-missing";

// The tests of `convert` share the generators of commands, which the library omits.
#[cfg(test)]
#[allow(dead_code, reason = "these tests need only some")]
#[path = "../../kv/src/codec/arbitrary.rs"]
mod arbitrary;
#[cfg(test)]
use quorate_kv::types;
