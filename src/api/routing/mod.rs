//! Selects a request's keyspace, and forwards the request if another member must serve it.

pub(crate) mod detour;
pub mod forwarding;
pub mod keyspace_selection;
pub mod known_hosts;
pub mod naming;
pub(super) mod refusal;
