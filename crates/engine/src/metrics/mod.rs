//! Histograms and the Prometheus text format, for `Node::metrics` and for servers with their own
//! frontend.

mod histogram;
mod page;

pub use histogram::Histogram;
pub use page::{Page, Type};
