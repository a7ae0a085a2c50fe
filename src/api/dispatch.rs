//! The entry point for every client request. A [`Front`] holds the services of one keyspace.
//!
//! `entry` screens the request and selects its keyspace, `routes` finds where that is served, `rpc`
//! admits the request, `services` calls its service, and `response` follows the response to its end. `outages`
//! takes over while this member cannot serve. Requests that are not gRPC go to `http_endpoints`, and those on a peer port to `peer_port`.
//!
//! Requests are dispatched with a `match` instead of a router. There are only a few services and
//! the path identifies the service, so a put pays for nothing else.

mod clearance;
mod deadline;
mod entry;
pub mod http_endpoints;
mod http_options;
mod outages;
mod peeked;
mod peer_port;
mod provisional;
mod read_rounds;
mod remote;
mod response;
mod routes;
mod rpc;
mod services;
mod setup;
mod stream_end;
mod web_pages;

pub use response::{CountedBody, ResponseFuture};
pub use setup::Setup;

use crate::api::connection::server::{OpenPort, Server, ServerOptions};
use crate::api::dispatch::http_options::HttpOptions;
use crate::api::health_checks::Checks;
use crate::api::routing::detour::Destination;
use crate::api::rpc_table::Counters;
use crate::api::services::watch::WatchService;
use crate::member::NodeHandle;
use quorate_engine::tls::AcceptedConnection;
use quorate_kv::types::limits::GRPC_OVERHEAD_BYTES;
use routes::RouteCache;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

/// The services of one keyspace on one client thread. Cloning only increments a reference count.
#[derive(Clone)]
pub struct Front(Arc<Services>);

struct Services {
    node: NodeHandle,
    setup: Setup,
    message_bytes_max: usize,
    /// The keyspace's name, or `None` for the default keyspace.
    keyspace: Option<String>,
    destination: Arc<Destination>,
    routes: Mutex<RouteCache>,
    read_rounds: read_rounds::ReadRounds,
    watch: WatchService,
}

impl Front {
    /// Creates the services of the default keyspace. Call it once per client thread.
    pub fn new(node: &NodeHandle, setup: Setup) -> Front {
        Front::of(node.with_wake_queue(), None, setup)
    }

    /// Starts the client server, with `Front` as its request handler.
    ///
    /// `Server::start` is generic, so its code is compiled in the crate that calls it. This wrapper
    /// keeps that code in this library, which is optimised in every build profile.
    pub fn serve(
        ports: Vec<OpenPort>,
        peer_port_http: mpsc::Receiver<AcceptedConnection>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: &dyn Fn(Arc<Counters>) -> Front,
    ) -> std::io::Result<Server> {
        Server::start(ports, Some(peer_port_http), options, shards, make)
    }

    /// Like `serve`, but without sockets or threads. The connections arrive from `port`, and `make` also
    /// gets the spawner of its client thread.
    #[cfg(feature = "inside")]
    pub fn serve_on(
        io: &quorate_engine::io::Io,
        port: mpsc::Receiver<AcceptedConnection>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: &dyn Fn(Arc<Counters>, crate::api::Spawner) -> Front,
    ) -> Server {
        Server::start_on(io, port, options, shards, make)
    }

    fn of(node: NodeHandle, keyspace: Option<String>, setup: Setup) -> Front {
        // This limit applies to received messages. Responses have no size limit.
        let bytes = node.limits().request_bytes_max + GRPC_OVERHEAD_BYTES;
        let Setup { options, counters, relay, .. } = setup.clone();
        let watch = WatchService::new(node.clone(), options, bytes, counters);
        let destination = Arc::new(Destination {
            node: node.clone(),
            group: node.group(),
            keyspace: keyspace.clone(),
            relay,
        });

        Front(Arc::new(Services {
            watch,
            message_bytes_max: bytes,
            read_rounds: Default::default(),
            keyspace,
            destination,
            routes: Mutex::default(),
            node,
            setup,
        }))
    }

    pub fn node(&self) -> &NodeHandle {
        &self.0.node
    }
    pub fn http(&self) -> &Arc<HttpOptions> {
        &self.0.setup.http
    }
    /// Returns the counters of all client threads.
    pub fn shards(&self) -> &[Arc<Counters>] {
        &self.0.setup.shards
    }
    /// Returns the health check counters, which all client threads share.
    pub fn checks(&self) -> &Checks {
        &self.0.setup.counters.checks
    }
    /// Returns the maximum size of a received message, in bytes.
    pub fn message_bytes_max(&self) -> usize {
        self.0.message_bytes_max
    }
}
