//! The cluster's own replicated state, which the root group holds: the membership, the catalogue of
//! groups, and the placement of their replicas.

pub mod catalogue;
pub mod change;
pub mod membership;
pub mod placement;
pub mod state;
