//! A lease that etcd's Go client keeps alive.
//!
//! The client renews it after a third of its TTL, and repeats the request twice a second until it is
//! answered. Its streams require a leader, and it opens another half a second after any error. It gives
//! the lease up once a TTL has passed without an answer.

use super::SpreadingClient;
use super::watch::next_response;
use crate::plan::{MS, SECOND};
use crate::servers::rpc::Channel;
use crate::servers::select::{First, race};
use crate::servers::world::World;
use quorate::api::proto::etcdserverpb::LeaseKeepAliveRequest;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

/// The interval between requests, and the pause before another stream is opened.
pub const INTERVAL_US: u64 = 500 * MS;
/// The time that the client waits for the first answer.
const FIRST_ANSWER_US: u64 = 5 * SECOND;

pub struct KeptLease<'a> {
    world: &'a World,
    id: i64,
    due_us: AtomicU64,
    deadline_us: AtomicU64,
}

impl<'a> KeptLease<'a> {
    pub fn new(world: &'a World, id: i64) -> KeptLease<'a> {
        let deadline_us = world.recorder.now_us() + FIRST_ANSWER_US;
        KeptLease { world, id, due_us: 0.into(), deadline_us: deadline_us.into() }
    }

    /// Keeps the lease for as long as the client can, and returns how it was lost.
    pub async fn keep(&self, client: &SpreadingClient) -> Status {
        let renew = async {
            loop {
                let stream = async { self.renew_on(client.stream_channel(true).await?).await };
                let Err(status) = stream.await else { return expired() };

                self.world.recorder.note(|| format!("a keep-alive stream ends with {status}"));
                self.world.sleep_us(INTERVAL_US).await;
            }
        };
        self.until_given_up(renew).await
    }

    /// Like `keep`, for a client that opens no second stream.
    pub async fn keep_on(&self, channel: Channel) -> Status {
        let renew = async { self.renew_on(channel).await.err().unwrap_or_else(expired) };
        self.until_given_up(renew).await
    }

    async fn until_given_up(&self, renew: impl Future<Output = Status>) -> Status {
        let give_up = async {
            while self.world.recorder.now_us() <= self.deadline_us.load(Relaxed) {
                self.world.sleep_us(SECOND).await;
            }
            Status::deadline_exceeded("no renewal was answered for a TTL")
        };
        let (First::A(status) | First::B(status)) = race(renew, give_up).await;
        status
    }

    /// Renews the lease on one stream. Returns `Ok` if it has expired.
    async fn renew_on(&self, channel: Channel) -> Result<(), Status> {
        let now_us = || self.world.recorder.now_us();
        let (requests, to_send) = mpsc::unbounded_channel();

        let send = async {
            loop {
                if self.due_us.load(Relaxed) <= now_us() {
                    _ = requests.send(LeaseKeepAliveRequest { id: self.id });
                }
                self.world.sleep_us(INTERVAL_US).await;
            }
        };
        let receive = async {
            let mut leases = LeaseClient::new(channel);
            let opened = leases.lease_keep_alive(UnboundedReceiverStream::new(to_send)).await?;
            let mut responses = opened.into_inner();

            while let ttl @ 1.. = next_response(&mut responses).await?.ttl {
                let ttl_us = ttl as u64 * SECOND;
                self.due_us.store(now_us() + ttl_us / 3, Relaxed);
                self.deadline_us.store(now_us() + ttl_us, Relaxed);
            }
            Ok(())
        };

        let First::<Infallible, _>::B(ended) = race(send, receive).await;
        ended
    }
}

fn expired() -> Status {
    Status::not_found("the lease has expired")
}
