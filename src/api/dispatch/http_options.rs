//! The options for requests that are not gRPC, and the checks of their origin and host name.

use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, header};

/// Options for requests that are not gRPC.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Whether the JSON gateway is enabled (etcd's `--enable-grpc-gateway`).
    pub gateway: bool,
    /// Whether the web console is enabled. It needs the gateway.
    pub console: bool,
    /// Origins allowed by CORS. `*` or an empty list allows all.
    pub origins: Vec<String>,
    /// Host names that requests without TLS may use (`--host-whitelist`). `*` or an empty list
    /// allows all.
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

fn is_any(list: &[String]) -> bool {
    list.is_empty() || list.iter().any(|one| one == "*")
}

impl HttpOptions {
    /// Returns the `Access-Control-Allow-Origin` value for a request, or `None` if its origin is
    /// not allowed.
    pub(crate) fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if is_any(&self.origins) {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = headers.get(header::ORIGIN)?;
        self.origins.iter().any(|one| origin == one.as_str()).then(|| origin.clone())
    }

    /// Returns the request's host name if it is not in the whitelist. This prevents DNS rebinding
    /// (CVE-2018-5702), in which a web page points its own host name at this machine to pass as
    /// same-origin.
    pub(crate) fn disallowed_host<B>(&self, request: &Request<B>) -> Option<String> {
        if is_any(&self.hosts) {
            return None;
        }
        let by_header = || request.headers().get(header::HOST)?.to_str().ok()?.parse().ok();
        let authority = request.uri().authority().cloned().or_else(by_header);
        let authority: Option<Authority> = authority;
        let host = authority.map_or(String::new(), |authority| authority.host().to_string());
        (!self.hosts.contains(&host)).then_some(host)
    }
}
