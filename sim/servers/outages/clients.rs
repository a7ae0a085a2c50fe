//! The client libraries, behind one interface.

use super::Scenario;
use crate::servers::retry::Client;
use crate::servers::rpc::Channel;
use crate::servers::spreading::{Policy, SpreadingClient};
use quorate::kv::types::auth::ROOT;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, OnceLock};
use tonic::Status;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Library {
    GoWithAllEndpoints,
    GoWithOneEndpoint,
    /// Stays with one endpoint, repeats no call, reopens no stream and sends no `client-api-version`. That
    /// is all that a server can expect of gRPC's C core, grpc-java and etcd's grpc-proxy.
    Pinned,
}

pub enum Connection {
    Go(SpreadingClient),
    Pinned(Channel),
}

/// What one stream has delivered.
pub struct Sighting {
    pub key: &'static str,
    pub opened_us: u64,
    /// The version of the last event, or of the key when the stream was opened.
    pub version: i64,
    /// The revision of each event, and when it arrived.
    pub arrivals: Vec<(i64, u64)>,
}

/// A program that uses one of the libraries.
pub struct User {
    pub library: Library,
    pub connection: Connection,
    /// What each of its streams has delivered, by the stream's name. A stream that has ended has no entry.
    pub sightings: Mutex<BTreeMap<&'static str, Sighting>>,
    /// The member ID in the header of its last event.
    pub serving_member: AtomicU64,
    /// When the lock for which it waits was released.
    pub released_us: OnceLock<u64>,
    /// When and how its call for that lock has ended.
    pub locked: OnceLock<(u64, Result<(), Status>)>,
}

impl User {
    /// Creates a user, and logs it in if the keyspace has auth.
    pub async fn new(scenario: &Scenario, library: Library) -> User {
        let (world, home) = (&scenario.world, scenario.outage.home);
        let purpose = format!("outage-{library:?}");
        let go = || {
            SpreadingClient::new(world.clone(), &purpose)
                .within(&scenario.keyspace, scenario.has_auth)
        };

        let connection = match library {
            Library::GoWithAllEndpoints => Connection::Go(go()),
            Library::GoWithOneEndpoint => Connection::Go(go().with_only(home)),
            Library::Pinned => {
                let mut token = None;
                if scenario.has_auth {
                    let log_in = |channel: Channel| async move { channel.authenticate(ROOT).await };
                    token = Some(scenario.operate_at(("log in", &[home]), log_in).await);
                }

                let channel = Client::new(world.clone(), &purpose).channel(home);
                Connection::Pinned(
                    channel.in_keyspace(&scenario.keyspace).without_login().with_token(token),
                )
            }
        };

        User {
            library,
            connection,
            sightings: Mutex::default(),
            serving_member: AtomicU64::new(0),
            released_us: OnceLock::new(),
            locked: OnceLock::new(),
        }
    }

    /// Makes a unary call, which a Go client repeats according to `policy`.
    pub async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        policy: Policy,
        attempt: impl Fn(Channel) -> F,
    ) -> Result<T, Status> {
        match &self.connection {
            Connection::Go(client) => client.call(policy, attempt).await,
            Connection::Pinned(channel) => attempt(channel.clone()).await,
        }
    }

    /// Returns a channel for a stream that no library repeats.
    pub async fn stream_channel(&self) -> Result<Channel, Status> {
        match &self.connection {
            Connection::Go(client) => client.stream_channel(false).await,
            Connection::Pinned(channel) => Ok(channel.clone()),
        }
    }
}
