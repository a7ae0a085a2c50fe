//! Snapshots in etcd's format, restores, and the continuous backup. They work on files, on views of
//! keyspaces and through the client API, and know no running member.

pub mod bbolt;
pub mod continuous;
pub mod restore;
pub mod snapshot;
