//! Serves the calls that other members make through their tunnels. It never forwards one again.

use super::is_for_another_member;
use super::workers::Workers;
use crate::io::{TaskKind, biased_select};
use crate::managed::{Operation, RequestError};
use crate::node::Group;
use crate::node::link::wire::{self, Call, Refusal, Response};
use crate::node::pins::Pins;
use crate::runtime::lock;
use crate::transport::Tunnel;
use crate::types::failure::catch_panic;
use crate::types::limits::{FRAME_BYTES_MAX, PEER_WRITE_BYTES, PENDING_PROPOSALS_MAX};
use crate::{Error, GroupId, StateMachine};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use futures_util::{FutureExt, future};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

/// Number of threads that answer other members' queries.
const QUERY_THREADS: usize = 4;
/// Number of responses that wait for a tunnel before it takes no further calls.
const RESPONSES_QUEUED_MAX: usize = 256;
/// The largest encoded reply or answer.
const ANSWER_BYTES_MAX: usize = FRAME_BYTES_MAX / 4;

/// The state of one tunnel.
struct Server<M: StateMachine> {
    root: Group<M>,
    queries: Arc<Workers>,
    pins: Arc<Pins>,
    backup: Workers,
}

/// Starts taking tunnels. The handle `root` must not keep its member running.
pub(in crate::node) fn start<M: StateMachine>(root: Group<M>) {
    let shared = root.member.shared.clone();
    let Some(mut tunnels) = shared.transport().and_then(|peers| peers.tunnels()) else { return };
    let queries = Arc::new(Workers::new(QUERY_THREADS));

    let tasks = shared.io.tasks.clone();
    let accept = async move {
        loop {
            let tunnel = biased_select! {
                () = shared.stopping() => None,
                tunnel = tunnels.recv() => tunnel,
            };
            let Some(tunnel) = tunnel else { return };

            let (root, queries) = (root.clone(), queries.clone());
            let server = Server { root, queries, pins: Arc::default(), backup: Workers::new(1) };
            shared.io.tasks.spawn("tunnel", TaskKind::Shared, Box::pin(server.run(tunnel)));
        }
    };
    tasks.spawn("tunnels", TaskKind::Shared, Box::pin(accept));
}

pub(super) fn answer<M: StateMachine>(query: &[u8], view: &M::View) -> Result<Bytes, RequestError> {
    let run = || {
        let known = M::ROUTING.query.ok_or("the member's binary has no type of query")?;
        let answer = catch_panic(|| (known.answer)(query, view))??;
        if answer.len() > ANSWER_BYTES_MAX {
            return Err("its answer is larger than 16 MiB".to_string());
        }
        Ok(answer.into())
    };
    run().map_err(RequestError::QueryFailed)
}

impl<M: StateMachine> Group<M> {
    /// Submits an operation to this member's replica, and encodes the reply.
    pub(super) async fn propose_encoded(
        &self,
        operation: Operation,
        version: u32,
    ) -> Result<Bytes, RequestError> {
        let Some(reply) = self.submit_here(operation, version).await? else {
            return Ok(Bytes::new());
        };
        let encoded = M::ROUTING.replies.and_then(|codec| (codec.encode)(&reply));
        let encoded = encoded.filter(|bytes| bytes.len() <= ANSWER_BYTES_MAX);
        encoded.map(Bytes::from).ok_or(RequestError::ReplyLost)
    }
}

impl<M: StateMachine> Server<M> {
    async fn run(self, tunnel: Tunnel) {
        let (mut reader, mut writer) = tokio::io::split(tunnel);
        let (responses, mut queue) = mpsc::channel(RESPONSES_QUEUED_MAX);

        let read = async {
            let mut buffer = BytesMut::new();
            let mut calls = FuturesUnordered::new();
            loop {
                let has_room = calls.len() < PENDING_PROPOSALS_MAX;
                let next_body = async {
                    match has_room {
                        true => wire::read_frame(&mut reader, &mut buffer).await,
                        false => future::pending().await,
                    }
                };
                let next_response = async {
                    match calls.next().await {
                        Some(response) => response,
                        None => future::pending().await,
                    }
                };

                let event = biased_select! {
                    response = next_response => Ok(response),
                    body = next_body => Err(body),
                };
                match event {
                    Ok(response) => responses.send(response).await.ok()?,
                    Err(body) => {
                        let (number, group, call) = wire::decode_request(&body?).ok()?;
                        calls.push(self.respond(group, call).map(move |it| (number, it)));
                    }
                }
            }
        };

        let write = async {
            loop {
                let mut frames = BytesMut::new();
                let mut next = Some(queue.recv().await?);
                while let Some((number, response)) = next {
                    wire::put_response(&mut frames, number, response);
                    next =
                        (frames.len() < PEER_WRITE_BYTES).then(|| queue.try_recv().ok()).flatten();
                }
                writer.write_all(&frames).await.ok()?;
            }
        };

        let _: Option<()> = biased_select! {
            end = read => end,
            end = write => end,
            () = self.root.shared().stopping() => None,
        };
    }

    async fn respond(&self, id: GroupId, call: Call) -> Response {
        let untouched = |error| Refusal { error, is_for_another_member: true };
        let group = self.group(id, &call).await.map_err(untouched)?;

        let is_repeatable = call.is_repeatable();
        self.serve(group, call).await.map_err(|error| Refusal {
            is_for_another_member: is_for_another_member(&error, is_repeatable),
            error,
        })
    }

    /// Returns the group's handle, if this member takes the call.
    async fn group(&self, id: GroupId, call: &Call) -> Result<Group<M>, RequestError> {
        let shared = self.root.shared();
        let name = lock(&shared.root).catalogue.name_of(id);
        let group = self.root.sibling(id, &name);

        // The caller may know of a creation or a move before this member does.
        if group.check_hosted().is_err() && !shared.is_stopping() {
            self.root.barrier().await?;
        }

        let lacks_codec = matches!(call, Call::Propose(..)) && M::ROUTING.replies.is_none();
        if lacks_codec || shared.is_stopping() {
            return Err(RequestError::CatchingUp { group: name, has_leader: true });
        }
        Ok(group)
    }

    async fn serve(&self, group: Group<M>, call: Call) -> Result<Bytes, RequestError> {
        let io = &self.root.shared().io;
        match call {
            Call::Propose(operation, version) => group.propose_encoded(operation, version).await,
            Call::Query(query) => {
                let view = group.read().await?;
                self.queries.run(io, move || answer::<M>(&query, &view)).await?
            }
            Call::Pin(pinned) => {
                let index = self.pins.pin(&group, pinned).await?;
                Ok(index.map(|index| crate::encode(&index.0).into()).unwrap_or_default())
            }
            Call::NextFrame => {
                let (pins, id) = (self.pins.clone(), group.id());
                let frame = self.backup.run(io, move || pins.next_frame(id)).await?;
                frame.map(Option::unwrap_or_default).map_err(|error| {
                    let cause = error.to_string();
                    if error.is_damaged_page() {
                        group.shared().read_failed(error);
                        return Error::Damaged.into();
                    }
                    let member = group.shared().node;
                    RequestError::Forwarded {
                        member,
                        cause,
                        is_outcome_unknown: false,
                        is_transient: false,
                    }
                })
            }
        }
    }
}
