//! The binary encoding of a keyspace's commands in the Raft log.
//!
//! It uses the building blocks of `quorate_engine::codec`, and follows the same rules: decoders never
//! panic, each value has exactly one encoding, and tags are never reused.

#[cfg(test)]
pub mod arbitrary;
pub mod audit;
mod auth;
pub mod command;
mod key_range;
pub mod key_value;
mod lease_id;
pub mod load;
pub mod migration;
#[cfg(test)]
mod tests;
