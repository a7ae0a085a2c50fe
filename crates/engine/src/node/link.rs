//! The calls of this member to one other, which share a tunnel, its writes and one timer.

pub(super) mod wire;

use crate::io::{Mono, TaskKind, biased_select, until};
use crate::managed::RequestError;
use crate::node::frontend::NodeFrontend;
use crate::runtime::shared::{Shared, lock};
use crate::transport::Tunnel;
use crate::types::limits::{PEER_WRITE_BYTES, PENDING_PROPOSALS_MAX, request_timeout_ms};
use crate::types::{Error, GroupId, NodeId};
use bytes::BytesMut;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use wire::{Call, Refusal, Response};

/// A backup's call may wait for a checkpoint or a slow store, so it gets this many request timeouts.
const BACKUP_TIMEOUTS: u32 = 40;

/// The links that the clients' requests share.
#[derive(Default)]
pub(super) struct Links(Mutex<BTreeMap<NodeId, Link>>);

impl Links {
    pub fn to(&self, shared: &Arc<Shared<NodeFrontend>>, peer: NodeId) -> Link {
        let mut links = lock(&self.0);
        links.retain(|_, link| !link.calls.is_closed());
        links.entry(peer).or_insert_with(|| Link::open(shared, peer)).clone()
    }
}

/// The tunnel closes once every clone has been dropped. It is not opened again.
#[derive(Clone)]
pub(super) struct Link {
    calls: mpsc::Sender<Queued>,
    /// Limits the calls that wait for their responses.
    in_flight: Arc<Semaphore>,
}

struct Queued {
    group: GroupId,
    call: Call,
    caller: oneshot::Sender<Response>,
}

struct Sent {
    group: GroupId,
    is_repeatable: bool,
    until: Mono,
    caller: oneshot::Sender<Response>,
}

fn unsent() -> Refusal {
    Refusal { error: Error::NoLeader.into(), is_for_another_member: true }
}

fn unanswered(cause: Error, is_repeatable: bool) -> Refusal {
    let error = if is_repeatable { RequestError::Unanswered(cause) } else { cause.into() };
    Refusal { error, is_for_another_member: is_repeatable }
}

impl Link {
    pub fn open(shared: &Arc<Shared<NodeFrontend>>, peer: NodeId) -> Link {
        let (calls, queue) = mpsc::channel(PENDING_PROPOSALS_MAX);
        let carrier = Carrier { shared: shared.clone(), peer, sent: Mutex::default() };
        shared.io.tasks.spawn("link", TaskKind::Shared, Box::pin(carrier.run(queue)));
        Link { calls, in_flight: Arc::new(Semaphore::new(PENDING_PROPOSALS_MAX)) }
    }

    pub async fn call(&self, group: GroupId, call: Call) -> Response {
        let busy = Refusal { error: Error::TooManyRequests.into(), is_for_another_member: false };
        let Ok(_permit) = self.in_flight.try_acquire() else { return Err(busy) };

        let is_repeatable = call.is_repeatable();
        let (caller, response) = oneshot::channel();
        match self.calls.try_send(Queued { group, call, caller }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Err(busy),
            Err(TrySendError::Closed(_)) => return Err(unsent()),
        }
        response
            .await
            .unwrap_or_else(|_| Err(unanswered(Error::TimeoutConnectionLost, is_repeatable)))
    }
}

struct Carrier {
    shared: Arc<Shared<NodeFrontend>>,
    peer: NodeId,
    /// By call number. Dropping one tells its caller that the connection is lost.
    sent: Mutex<BTreeMap<u64, Sent>>,
}

impl Carrier {
    async fn run(self, mut queue: mpsc::Receiver<Queued>) {
        biased_select! {
            () = self.shared.stopping() => {},
            () = self.watch() => {},
            _ = self.carry(&mut queue) => {},
        }

        queue.close();
        while let Ok(Queued { caller, .. }) = queue.try_recv() {
            _ = caller.send(Err(unsent()));
        }
    }

    fn election_ms(&self) -> u64 {
        self.shared.election_ms.load(Ordering::Relaxed)
    }

    fn request_timeout(&self) -> Duration {
        Duration::from_millis(request_timeout_ms(self.election_ms()))
    }

    async fn carry(&self, queue: &mut mpsc::Receiver<Queued>) -> Option<()> {
        let clock = &*self.shared.io.clock;
        let connect = self.shared.transport()?.connect_tunnel(self.peer);
        let tunnel = until(clock, clock.now() + self.request_timeout() / 2, connect).await??;

        let (reader, writer) = tokio::io::split(tunnel);
        biased_select! {
            end = self.read(reader) => end,
            end = self.write(writer, queue) => end,
        }
    }

    async fn write(
        &self,
        mut tunnel: WriteHalf<Tunnel>,
        queue: &mut mpsc::Receiver<Queued>,
    ) -> Option<()> {
        let clock = &*self.shared.io.clock;
        let mut number = 0;
        loop {
            let mut next = Some(queue.recv().await?);
            let (now, timeout) = (clock.now(), self.request_timeout());

            let mut frames = BytesMut::new();
            while let Some(Queued { group, call, caller }) = next {
                // The other member's own timeout comes first, because its error knows the cause.
                let until = match call {
                    Call::Pin(_) | Call::NextFrame => now + timeout * BACKUP_TIMEOUTS,
                    _ => now + timeout + Duration::from_millis(self.election_ms()),
                };

                if !caller.is_closed() {
                    number += 1;
                    let is_repeatable = call.is_repeatable();
                    lock(&self.sent).insert(number, Sent { group, is_repeatable, until, caller });
                    wire::put_request(&mut frames, number, group, call);
                }
                next = (frames.len() < PEER_WRITE_BYTES).then(|| queue.try_recv().ok()).flatten();
            }

            until(clock, now + timeout, tunnel.write_all(&frames)).await?.ok()?;
        }
    }

    async fn read(&self, mut tunnel: ReadHalf<Tunnel>) -> Option<()> {
        let mut buffer = BytesMut::new();
        loop {
            let body = wire::read_frame(&mut tunnel, &mut buffer).await?;
            let (number, response) = wire::decode_response(&body, self.peer).ok()?;
            if let Some(sent) = lock(&self.sent).remove(&number) {
                _ = sent.caller.send(response);
            }
        }
    }

    /// Ends the calls that are late, or that another member would serve sooner. Returns once the tunnel
    /// is of no more use, which it would take several election timeouts to notice itself.
    async fn watch(&self) {
        let (shared, clock) = (&self.shared, &self.shared.io.clock);
        loop {
            clock.sleep_until(clock.now() + Duration::from_millis(self.election_ms()) / 2).await;
            if !shared.is_heard(self.peer) {
                return;
            }

            let now = clock.now();
            let is_stranded = |sent: &Sent| {
                sent.is_repeatable
                    && !shared.is_served_by(sent.group, self.peer)
                    && shared.substitute(sent.group, NodeId::NONE, &[]).is_some()
            };

            let mut sent = lock(&self.sent);
            let is_late = sent.values().any(|sent| sent.until <= now);
            for (_, ended) in sent.extract_if(.., |_, sent| sent.until <= now || is_stranded(sent))
            {
                _ = ended.caller.send(Err(unanswered(Error::Timeout, ended.is_repeatable)));
            }

            // A tunnel can die silently while the other connections to its member work.
            if is_late {
                return;
            }
        }
    }
}
