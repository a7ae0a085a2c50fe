//! A client for administrative requests, which sends each to one member after another until one
//! answers.

use super::rpc::{Channel, is};
use super::select::{First, race};
use super::world::World;
use crate::isolation::lock;
use crate::plan::SECOND;
use quorate::kv::types::ApiError;
use quorate_raft::types::prng::Prng;
use std::sync::{Arc, Mutex};
use tonic::Status;

/// Default timeout for one attempt at a request. It exceeds the member's own timeout for a keyspace that it
/// cannot reach, so the member's error arrives first.
const ATTEMPT_US: u64 = 20 * SECOND;

#[derive(Clone)]
pub struct Client {
    pub world: Arc<World>,
    rng: Arc<Mutex<Prng>>,
    /// Timeout for one attempt at a request.
    attempt_us: u64,
}

impl Client {
    pub fn new(world: Arc<World>, purpose: &str) -> Client {
        let rng = Arc::new(Mutex::new(world.plan.stream(purpose)));
        Client { world, rng, attempt_us: ATTEMPT_US }
    }

    /// Creates a client that gives up on an attempt soon, for use while faults are injected.
    pub fn impatient(world: Arc<World>, purpose: &str) -> Client {
        let attempt_us = SECOND + world.plan.election_us();
        Client::with_timeout(world, purpose, attempt_us)
    }

    pub fn with_timeout(world: Arc<World>, purpose: &str, attempt_us: u64) -> Client {
        Client { attempt_us, ..Client::new(world, purpose) }
    }

    pub fn draw(&self, below: u64) -> u64 {
        lock(&self.rng).below(below)
    }

    pub fn any_host(&self) -> usize {
        self.draw(self.world.plan.members as u64) as usize
    }

    pub fn channel(&self, host: usize) -> Channel {
        Channel::new(self.world.clone(), host, self.rng.clone())
    }

    pub async fn attempt<T>(
        &self,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        match race(request, self.world.sleep_us(self.attempt_us)).await {
            First::A(answer) => answer,
            First::B(()) => Err(Status::deadline_exceeded("no answer")),
        }
    }

    /// Retries a request at random `hosts` until it succeeds, and returns the response and the
    /// machine that gave it. The caller must enforce a timeout.
    pub async fn retry<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        hosts: &[usize],
        request: impl Fn(Channel) -> F,
    ) -> (T, usize) {
        loop {
            let host = hosts[self.draw(hosts.len() as u64) as usize];
            let answer = self.attempt(request(self.channel(host))).await;
            self.world.recorder.event(0xe0, u64::from(answer.is_ok()), what.as_bytes());
            match answer {
                Ok(answer) => {
                    self.world.liveness.step_done();
                    return (answer, host);
                }
                Err(status) => {
                    self.world.recorder.note(|| format!("{what} at {host}: {}", status.message()));
                    self.world.sleep_us(self.world.plan.tick_us).await;
                }
            }
        }
    }

    pub async fn retry_anywhere<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        request: impl Fn(Channel) -> F,
    ) -> (T, usize) {
        self.retry(what, &self.world.hosts().collect::<Vec<_>>(), request).await
    }
}

/// Treats `error` as success. Use it for an error that means an earlier attempt already succeeded.
pub fn done_or<T>(answer: Result<T, Status>, error: &ApiError) -> Result<(), Status> {
    answer.map(drop).or_else(|status| if is(&status, error) { Ok(()) } else { Err(status) })
}
