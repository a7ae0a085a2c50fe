//! The `--discovery-*` flags. `server::discovery` performs the discovery that they describe.

use super::flag_reader::FlagReader;
use crate::client::connection::{Connection, Secret};
use std::time::Duration;

/// Where a member without data finds the initial members of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// SRV records of `_etcd-server[-ssl][-SERVICE]._tcp.DOMAIN`.
    Dns { domain: String, service: String },
    /// A running etcd cluster, in which the members register under the key prefix
    /// `/_etcd/registry/TOKEN`.
    Registry { connection: Box<Connection>, token: String },
}

impl Discovery {
    pub(crate) fn read(flags: &mut FlagReader<'_>) -> Option<Discovery> {
        let domain = flags.text("discovery-srv");
        let service = flags.text("discovery-srv-name");
        let endpoints = flags.list("discovery-endpoints");
        let token = flags.text("discovery-token");

        let is_listed = !flags.text("initial-cluster").is_empty();
        let ways = [is_listed, !domain.is_empty(), !endpoints.is_empty()];
        if ways.iter().filter(|way| **way).count() > 1 {
            flags.add_error(
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                 \"discovery-endpoints\" or \"discovery-srv\"",
            );
        }
        if token.is_empty() != endpoints.is_empty() {
            flags.add_error("both --discovery-token and --discovery-endpoints must be set");
        }

        let cert_file = flags.path("discovery-cert");
        let key_file = flags.path("discovery-key");
        if cert_file.is_some() != key_file.is_some() {
            flags.add_error("--discovery-cert and --discovery-key must both be given");
        }

        let mut user = flags.text("discovery-user");
        let password = flags.text("discovery-password");
        if !password.is_empty() {
            user = format!("{user}:{password}");
        }

        // In etcd, a request waits for its connection, so the longer timeout limits connecting.
        let command_timeout = Duration::from_millis(flags.duration_ms("discovery-request-timeout"));
        let dial_timeout = Duration::from_millis(flags.duration_ms("discovery-dial-timeout"));
        let dial_timeout = dial_timeout.max(command_timeout);

        if !domain.is_empty() {
            return Some(Discovery::Dns { domain, service });
        }
        if endpoints.is_empty() {
            return None;
        }

        let connection = Connection {
            endpoints,
            command_timeout,
            dial_timeout,
            // Each request has a timeout, which an unanswered ping would cut short.
            keepalive_time: Duration::ZERO,
            cacert: flags.path("discovery-cacert"),
            cert_file,
            key_file,
            user: if user.is_empty() { None } else { Some(Secret(user)) },
            ..Connection::default()
        };
        Some(Discovery::Registry { connection: Box::new(connection), token })
    }
}
