//! A client that has the endpoints of all members, and spreads and repeats its calls as etcd's Go
//! client does.
//!
//! Each attempt goes to the next endpoint that accepts connections, whether or not that member can
//! serve. A read is repeated after any UNAVAILABLE error or lost connection. A write is repeated only if
//! it was not processed.
//!
//! Unlike etcd's client, this one reconnects without a backoff, and does not repeat a write that failed
//! for a missing user or an old auth revision, because that attempt can be in the Raft log.

use super::connections::Delays;
use super::failure::{is_lost, is_unprocessed};
use super::rpc::{Channel, is};
use super::world::World;
use crate::isolation::lock;
use crate::plan::{MS, Plan};
use quorate::kv::types::ApiError;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tonic::{Code, Status};

const ATTEMPTS_MAX: usize = 100;
/// The pause after as many attempts as make a quorum. It varies by a tenth.
const BACKOFF_US: u64 = 25 * MS;

/// Returns whether the workload's clients, watchers and lock users have all endpoints in this run.
pub fn is_used(plan: &Plan) -> bool {
    plan.stream("spreading-clients").chance(1, 2)
}

/// Whether a call may be executed twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
}

pub struct SpreadingClient {
    world: Arc<World>,
    rng: Delays,
    /// The endpoint to try next, modulo their number.
    next: AtomicUsize,
}

impl SpreadingClient {
    pub fn new(world: Arc<World>, purpose: &str) -> SpreadingClient {
        let mut rng = world.plan.stream(&format!("spreading-{purpose}"));
        let first = rng.below(world.plan.members as u64) as usize;
        SpreadingClient { world, rng: Arc::new(Mutex::new(rng)), next: first.into() }
    }

    /// Makes the next attempt go to `host`, if that accepts connections.
    pub fn starting_at(self, host: usize) -> SpreadingClient {
        SpreadingClient { next: host.into(), ..self }
    }

    /// Returns a channel to the next endpoint that accepts connections, and waits if there is none.
    /// Open a stream on it, and take another channel to resume the stream.
    pub async fn next_channel(&self) -> Channel {
        let world = &self.world;
        loop {
            for _ in world.hosts() {
                let host = self.next.fetch_add(1, Ordering::Relaxed) % world.plan.members;
                if world.client_port(host).is_some() {
                    return Channel::new(world.clone(), host, self.rng.clone())
                        .with_go_version()
                        .reporting_unprocessed();
                }
            }
            world.sleep_us(world.plan.tick_us).await;
        }
    }

    /// Makes one call, and returns the outcome of its last attempt. The caller must enforce a deadline.
    pub async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: Kind,
        mut attempt: impl FnMut(Channel) -> F,
    ) -> Result<T, Status> {
        let quorum = self.world.plan.members / 2 + 1;
        for attempts in 1..ATTEMPTS_MAX {
            match attempt(self.next_channel().await).await {
                Err(status) if may_repeat(kind, &status) => {
                    self.world.recorder.note(|| format!("a client repeats a call after {status}"));
                }
                outcome => return outcome,
            }

            if attempts.is_multiple_of(quorum) {
                let pause_us = lock(&self.rng).between(BACKOFF_US * 9 / 10, BACKOFF_US * 11 / 10);
                self.world.sleep_us(pause_us).await;
            }
        }
        attempt(self.next_channel().await).await
    }
}

fn may_repeat(kind: Kind, status: &Status) -> bool {
    // The channel logs in again for the next attempt.
    if is_unprocessed(status) || is(status, &ApiError::InvalidAuthToken) {
        return true;
    }
    kind == Kind::Read && (status.code() == Code::Unavailable || is_lost(status))
}
