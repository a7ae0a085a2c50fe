//! etcd's client API: the protobuf types, their gRPC servers and clients, their conversion to the types
//! of `quorate_kv`, and the client that follows another cluster. It knows no running member.

pub mod convert;
pub mod encoding;
#[doc(hidden)]
pub mod follower;
pub mod grpc;
pub mod proto;

/// The metadata header in which Quorate's tools name the keyspace.
pub const KEYSPACE_HEADER: &str = "quorate-keyspace";

// The tests of `convert` share the generators of commands, which the library omits.
#[cfg(test)]
#[allow(dead_code, reason = "these tests need only some")]
#[path = "../../kv/src/codec/arbitrary.rs"]
mod arbitrary;
#[cfg(test)]
use quorate_kv::types;
