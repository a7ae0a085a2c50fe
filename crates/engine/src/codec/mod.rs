//! The binary encoding for disk and peer traffic. It is not derived from the declarations of the
//! types, so that a format changes only on purpose. Messages and log commands state theirs in a
//! `wire_table!` (`table`). Stored records, and the few messages whose bytes are not a tag and a list
//! of fields, have encoders and decoders that are written by hand.
//!
//! Decoders accept any input: they return a value, or a `DecodeError` that says what was expected
//! and where. They never panic, and allocate only after checking that the input is long enough.
//! Each value has exactly one encoding (varints are minimal, booleans are 0 or 1, and lists of node
//! IDs are sorted), so a decoded value encodes to the same bytes again. Byte strings are slices of
//! the input buffer, so decoding copies no payload.
//!
//! Unsigned numbers are LEB128 varints (`varint`), signed numbers are zigzag varints, and random
//! 64-bit IDs are 8 bytes, little-endian. Byte strings and lists are preceded by their length.
//! `frame` adds a length and a checksum to a payload. The tags of enum variants are never reused.
//!
//! This module does no I/O.

#[cfg(test)]
pub(crate) mod arbitrary;
pub mod checksum;
mod cluster_command;
pub mod command_batch;
pub(crate) mod digest;
pub mod encoding;
pub mod frame;
pub mod group;
pub mod member;
pub mod placement;
pub mod proposal;
pub mod raft;
pub mod reader;
pub mod table;
#[cfg(test)]
mod tests;
pub mod varint;

pub use reader::{DecodeError, Reader};
