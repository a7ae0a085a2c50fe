//! What the services of all keyspaces share on one client thread.

use crate::api::admission::tokens::AuthOptions;
use crate::api::dispatch::http_options::HttpOptions;
use crate::api::monitoring::traces::Tracer;
use crate::api::relay_channels::Relay;
use crate::api::routing::naming::Naming;
use crate::api::rpc_table::Counters;
use quorate_engine::tls::{Port, TlsContext};
use std::sync::Arc;

/// The configuration and state that all keyspaces share on one client thread.
#[derive(Clone)]
pub struct Setup {
    pub options: Arc<AuthOptions>,
    pub counters: Arc<Counters>,
    /// The counters of all client threads, for `/metrics`.
    pub shards: Arc<[Arc<Counters>]>,
    pub http: Arc<HttpOptions>,
    pub naming: Arc<Naming>,
    /// Whether the client ports with TLS admit only clients that have a certificate.
    pub clients_need_certificates: bool,
    pub traces: Option<Tracer>,
    /// The member's TLS contexts, for the expiry of their certificates.
    pub tls: Vec<(Port, Arc<TlsContext>)>,
    pub relay: Arc<Relay>,
}

impl Setup {
    /// Creates a setup with the default HTTP options, no keyspace domain and no tracing.
    pub fn new(
        options: Arc<AuthOptions>,
        counters: Arc<Counters>,
        shards: Arc<[Arc<Counters>]>,
    ) -> Setup {
        let (http, naming) = (Arc::default(), Arc::default());
        Setup {
            options,
            counters,
            shards,
            http,
            naming,
            clients_need_certificates: false,
            traces: None,
            tls: Vec::new(),
            relay: Arc::default(),
        }
    }
}
