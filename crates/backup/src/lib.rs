//! This crate is internal to Quorate, and any release may change its interface.
//!
//! It has the snapshots in etcd's format, the restores, and the continuous backup. They work on files,
//! on views of keyspaces and through the client API, and know no running member.

pub mod bbolt;
pub mod continuous;
pub mod restore;
pub mod snapshot;
