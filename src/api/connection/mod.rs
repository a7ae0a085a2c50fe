//! Client listeners and connections, and the threads that serve them.

pub(crate) mod authority_rewriter;
mod counted_stream;
mod half_close;
mod lingering;
pub(crate) mod port_kinds;
mod read_throttle;
mod scheduler;
pub mod server;
mod shedding;
mod unread_bodies;
mod whole_lines;

#[cfg(feature = "inside")]
pub use authority_rewriter::{AuthorityRewriter, OriginalAuthorities};
