//! Finds the keyspace, the member and the handler for each request.

pub mod dispatch;
pub mod forwarding;
pub mod http_endpoints;
pub mod keyspace_selection;
pub mod rpc_table;
