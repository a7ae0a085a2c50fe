//! The sockets, threads, memory limit and supervisor of a member that runs as a real process.

use super::config::Config;
use super::listeners::ClientPorts;
use super::memory_limit::{self, Memory};
use super::serving::Process;
use super::source_dialer::SourceDialer;
use super::systemd;
use quorate::api::connection::server::Server;
use quorate::api::dispatch::{Front, Setup};
use quorate::api::rpc_table::Counters;
use quorate::member::NodeHandle;
use quorate::migration::Dialer;
use quorate_engine::io::Io;
use std::sync::Arc;

pub(super) struct OsProcess<'a> {
    pub config: &'a Config,
    /// `None` once they are served.
    pub ports: Option<ClientPorts>,
}

impl Process for OsProcess<'_> {
    fn source_dialer(&self) -> Option<Arc<dyn Dialer>> {
        Some(Arc::new(SourceDialer))
    }

    fn serve(
        &mut self,
        node: &NodeHandle,
        shards: &Arc<[Arc<Counters>]>,
        setup: &dyn Fn(Arc<Counters>) -> Setup,
    ) -> std::io::Result<Server> {
        let buffer_bytes = Memory::of_this_process().client_buffer_bytes(shards.len());
        shards.iter().for_each(|shard| shard.limit_buffers(buffer_bytes));

        let ClientPorts { open, options, tls, peer_http } =
            self.ports.take().expect("the ports are served once");
        let make = |counters| Front::new(node, Setup { tls: tls.clone(), ..setup(counters) });
        Front::serve(open, peer_http, &options, shards, &make)
    }

    async fn follow_memory_limit(&self, node: &NodeHandle, shards: &[Arc<Counters>]) {
        let config = self.config;
        memory_limit::follow(node, shards, config.cache_bytes, config.request_bytes_max).await;
    }

    async fn report_ready(&self) {
        systemd::ready().await;
    }

    async fn report_alive(&self, node: &NodeHandle, io: &Io) {
        systemd::run_watchdog(node, io).await;
    }

    fn report_stopping(&self) {
        systemd::stopping();
    }
}
