//! Uses every public Rust item of every release. Nothing here runs: rust-api.sh supplies the code
//! and type-checks it. If a line does not compile, restore the item that it uses.
#![allow(warnings, let_underscore_lock, clippy::all, reason = "generated, and only compiled")]

include!(env!("QUORATE_RUST_API", "run tests/compat/rust-api.sh"));
