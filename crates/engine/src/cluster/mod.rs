//! The cluster's own replicated state, which the root group holds: the membership, the catalogue of
//! groups, and the placement of their replicas.

pub mod catalogue;
pub mod change;
pub mod domains;
mod group_commands;
pub mod membership;
pub mod placement;
pub mod state;

/// Returns the key of a record in the root group's cluster tree: a tag and a big-endian ID.
fn row(tag: u8, id: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}
