//! Finds the keyspace, the member and the handler for each request.

pub mod dispatch;
pub mod forwarding;
pub mod http_endpoints;
mod http_options;
pub mod keyspace_selection;
mod refusal;
pub(crate) mod relay;
pub mod rpc_table;
