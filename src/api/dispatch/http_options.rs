//! The options for requests that are not gRPC.

use std::sync::Arc;
use tokio::sync::Semaphore;

/// Options for requests that are not gRPC.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Whether the JSON gateway is enabled (etcd's `--enable-grpc-gateway`).
    pub gateway: bool,
    /// Whether the web console is enabled. It needs the gateway.
    pub console: bool,
    /// The origins of the web pages that may use the API, besides the members' own (`--cors`). `*`
    /// allows all.
    pub origins: Vec<String>,
    /// The host names that requests without TLS may use (`--host-whitelist`). `*` allows all. With an
    /// empty list, only browsers are restricted, to the cluster's own names.
    pub hosts: Vec<String>,
    /// Optional limit on concurrent JSON requests; excess requests wait. etcd has a similar limit:
    /// its gateway sends all JSON requests over one gRPC connection, which allows only so many
    /// concurrent streams.
    pub json_streams: Option<Arc<Semaphore>>,
}

impl Default for HttpOptions {
    fn default() -> HttpOptions {
        HttpOptions {
            gateway: true,
            console: true,
            origins: Vec::new(),
            hosts: Vec::new(),
            json_streams: None,
        }
    }
}
