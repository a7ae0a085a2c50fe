//! A model of etcd's Go client (3.4 to 3.7), with one endpoint or all.
//!
//! Each attempt goes to the next endpoint that accepts connections, whether or not that member can serve.
//!
//! | what | rule | in the client's source |
//! |---|---|---|
//! | a unary call | at most 100 attempts, after the errors that its `Policy` allows | `retry_interceptor.go`, `retry.go` |
//! | any stream | a client with a password logs in first, with the policy of a write | `retry_interceptor.go` |
//! | `RangeStream`, `Observe` | never repeated: open them on a `stream_channel` | `client.go` |
//! | a watch | see `watch` | `watch.go` |
//! | a lease | see `keep_alive` | `lease.go` |
//!
//! Unlike etcd's client, this one reconnects without a backoff.

pub mod keep_alive;
pub mod watch;

use super::connections::Delays;
use super::failure::{is_lost, is_unprocessed};
use super::rpc::{Channel, is};
use super::world::{Keyspace, World};
use crate::isolation::lock;
use crate::plan::{MS, Plan};
use quorate::kv::types::ApiError;
use quorate::kv::types::auth::ROOT;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tonic::{Code, Status};

const ATTEMPTS_MAX: usize = 100;
/// The pause after as many attempts as make a quorum of the endpoints. It varies by a tenth.
const BACKOFF_US: u64 = 25 * MS;

/// Returns whether the workload's clients, watchers and lock users have all endpoints in this run.
pub fn is_used(plan: &Plan) -> bool {
    plan.stream("spreading-clients").chance(1, 2)
}

/// The errors after which a call is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Any UNAVAILABLE error. That is for `Range`, and for all lease calls, although some of them write.
    Repeatable,
    /// Only an error that says that the call was not processed. That is for all other calls to a
    /// keyspace, including logins, transactions that only read, and the Lock and Election services.
    AtMostOnce,
}

pub struct SpreadingClient {
    world: Arc<World>,
    rng: Delays,
    endpoints: Vec<usize>,
    /// The endpoint to try next, modulo their number.
    next: AtomicUsize,
    keyspace: Keyspace,
    /// Whether the client logs in by itself. Otherwise its channels do, with a token that all clients share.
    has_password: bool,
    token: Mutex<Option<String>>,
}

impl SpreadingClient {
    /// Creates a client with the endpoints of all members.
    pub fn new(world: Arc<World>, purpose: &str) -> SpreadingClient {
        let mut rng = world.plan.stream(&format!("spreading-{purpose}"));
        let first = rng.below(world.plan.members as u64) as usize;
        SpreadingClient {
            rng: Arc::new(Mutex::new(rng)),
            endpoints: world.hosts().collect(),
            next: first.into(),
            keyspace: Keyspace::default(),
            has_password: false,
            token: Mutex::default(),
            world,
        }
    }

    /// Makes the next attempt go to `host`, if that accepts connections.
    pub fn starting_at(self, host: usize) -> SpreadingClient {
        SpreadingClient { next: host.into(), ..self }
    }

    pub fn with_only(self, host: usize) -> SpreadingClient {
        SpreadingClient { endpoints: vec![host], ..self }
    }

    /// Selects a keyspace, in which the client is root if it `has_password`.
    pub fn within(self, keyspace: &Keyspace, has_password: bool) -> SpreadingClient {
        SpreadingClient { keyspace: keyspace.clone(), has_password, ..self }
    }

    /// Returns a channel to the next endpoint that accepts connections, and waits if there is none.
    pub async fn next_channel(&self) -> Channel {
        loop {
            for _ in &self.endpoints {
                let turn = self.next.fetch_add(1, Ordering::Relaxed);
                let host = self.endpoints[turn % self.endpoints.len()];
                if self.world.client_port(host).is_some() {
                    return self.channel(host);
                }
            }
            self.world.sleep_us(self.world.plan.tick_us).await;
        }
    }

    fn channel(&self, host: usize) -> Channel {
        let channel = Channel::new(self.world.clone(), host, self.rng.clone());
        let channel = channel.in_keyspace(&self.keyspace).with_go_version().reporting_unprocessed();

        if self.has_password {
            return channel.without_login().with_token(lock(&self.token).clone());
        }
        channel
    }

    /// Returns a channel on which to open one stream, or the error of the login before it.
    pub async fn stream_channel(&self, requires_leader: bool) -> Result<Channel, Status> {
        self.log_in(requires_leader).await?;
        Ok(requiring_leader_if(requires_leader, self.next_channel().await))
    }

    /// Gets a new token, if the client has a password.
    pub async fn log_in(&self, requires_leader: bool) -> Result<(), Status> {
        if !self.has_password {
            return Ok(());
        }

        let attempt = |channel| async move {
            match requiring_leader_if(requires_leader, channel).authenticate(ROOT).await {
                Err(status) if may_repeat(Policy::AtMostOnce, &status) => Continue(status),
                outcome => Break(outcome),
            }
        };
        let token = self.repeat(attempt).await?;
        *lock(&self.token) = Some(token);
        Ok(())
    }

    /// Makes one unary call, and returns the outcome of its last attempt. The caller must enforce a deadline.
    pub async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        policy: Policy,
        mut attempt: impl FnMut(Channel) -> F,
    ) -> Result<T, Status> {
        let judged = |channel| {
            let outcome = attempt(channel);
            async move {
                let status = match outcome.await {
                    Ok(response) => return Break(Ok(response)),
                    Err(status) => status,
                };

                if self.needs_new_token(&status) {
                    return match self.log_in(false).await {
                        Ok(()) => Continue(status),
                        Err(of_login) => Break(Err(of_login)),
                    };
                }
                if may_repeat(policy, &status) { Continue(status) } else { Break(Err(status)) }
            }
        };
        self.repeat(judged).await
    }

    fn needs_new_token(&self, status: &Status) -> bool {
        // After these, the attempt can be in the Raft log. The workload's clients, which share their tokens,
        // must not repeat it then, because the history knows a write by its value.
        let is_outdated =
            is(status, &ApiError::UserEmpty) || is(status, &ApiError::AuthOldRevision);

        is(status, &ApiError::InvalidAuthToken) || is_outdated && self.has_password
    }

    /// Makes attempts until one of them breaks, or none is left.
    async fn repeat<T, F: Future<Output = ControlFlow<Result<T, Status>, Status>>>(
        &self,
        mut attempt: impl FnMut(Channel) -> F,
    ) -> Result<T, Status> {
        let quorum = self.endpoints.len() / 2 + 1;
        let mut attempts: usize = 0;
        loop {
            attempts += 1;
            let status = match attempt(self.next_channel().await).await {
                Break(outcome) => return outcome,
                Continue(status) if attempts == ATTEMPTS_MAX => return Err(status),
                Continue(status) => status,
            };
            self.world.recorder.note(|| format!("a client repeats a call after {status}"));

            if attempts.is_multiple_of(quorum) {
                let pause_us = lock(&self.rng).between(BACKOFF_US * 9 / 10, BACKOFF_US * 11 / 10);
                self.world.sleep_us(pause_us).await;
            }
        }
    }
}

fn requiring_leader_if(requires_leader: bool, channel: Channel) -> Channel {
    if requires_leader { channel.requiring_leader() } else { channel }
}

/// grpc-go reports a lost connection with that code too.
fn is_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable || is_lost(status)
}

fn may_repeat(policy: Policy, status: &Status) -> bool {
    // The client repeats any call that has been cancelled, unless it has done that itself. The same holds
    // for an exceeded deadline, but `deadline-early` rules that out.
    let is_cancelled = status.code() == Code::Cancelled;

    is_cancelled || is_unprocessed(status) || policy == Policy::Repeatable && is_unavailable(status)
}

/// Compares the rules with cases from the client's source.
pub fn self_check() {
    let timeout = Status::from(ApiError::Timeout);
    assert!(may_repeat(Policy::Repeatable, &timeout));
    assert!(!may_repeat(Policy::AtMostOnce, &timeout));
    assert!(!may_repeat(Policy::Repeatable, &ApiError::PermissionDenied.into()));

    let unprocessed = Status::unavailable("there is no address available");
    assert!(may_repeat(Policy::AtMostOnce, &unprocessed));

    watch::self_check();
}
