//! Tests the example on the front page of `quorate-dst`, which is not a default member of the
//! workspace.
//!
#![doc = include_str!("../../crates/dst/src/example.md")]
