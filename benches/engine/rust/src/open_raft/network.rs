//! Carries the calls of all groups on one connection to each peer, with pipelined appends.

use super::storage::no_snapshots;
use super::{Data, Raft, Types};
use crate::clients::Arguments;
use crate::index_of;
use crate::links::Links;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{EmptyNode, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

/// As many as `Raft::stream_append` takes.
const APPENDS_IN_FLIGHT: usize = 64;
const MESSAGES_PER_FRAME_MAX: usize = 4_096;

type RpcResult<T> = Result<T, RPCError<Types>>;
type Incoming = mpsc::UnboundedReceiver<Vec<Message>>;

#[derive(Serialize, Deserialize)]
pub enum Message {
    Propose(usize, Data),
    Call { from: usize, id: u64, group: usize, request: Request },
    Reply { id: u64, response: Response },
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    Append(StreamAppendResult<Types>),
    Vote(VoteResponse<Types>),
}

pub struct Network {
    pub index: usize,
    outgoing: mpsc::UnboundedSender<(usize, Message)>,
    next_id: AtomicU64,
    calls: Mutex<HashMap<u64, oneshot::Sender<Response>>>,
}

impl Network {
    pub fn open(arguments: &Arguments) -> crate::Result<(Arc<Network>, Incoming)> {
        let (decoded, incoming) = mpsc::unbounded_channel();
        let links = Links::open(arguments, move |frame| _ = decoded.send(decode(&frame)))?;

        let (outgoing, queue) = mpsc::unbounded_channel();
        tokio::spawn(write_frames(links, queue));

        let (index, next_id, calls) = (arguments.index, AtomicU64::new(0), Mutex::default());
        Ok((Arc::new(Network { index, outgoing, next_id, calls }), incoming))
    }

    pub fn send(&self, to: usize, message: Message) {
        let _ = self.outgoing.send((to, message));
    }

    /// Sends the request at once, so that calls leave in their order.
    fn call(&self, to: usize, group: usize, request: Request) -> oneshot::Receiver<Response> {
        let (sender, response) = oneshot::channel();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.calls.lock().unwrap().insert(id, sender);

        self.send(to, Message::Call { from: self.index, id, group, request });
        response
    }

    /// Handles the peers' messages. Each reaches its group when it is first polled, which keeps their order.
    pub async fn serve(self: Arc<Self>, mut incoming: Incoming, groups: Arc<[Raft]>) {
        let mut running = FuturesUnordered::new();
        loop {
            let messages = tokio::select! {
                Some(()) = running.next() => continue,
                Some(messages) = incoming.recv() => messages,
            };

            for message in messages {
                match message {
                    Message::Propose(group, data) => {
                        groups[group].write(data).await.expect("the group runs")
                    }
                    Message::Call { from, id, group, request } => {
                        running.push(self.answer(from, id, &groups[group], request))
                    }
                    Message::Reply { id, response } => {
                        let caller = self.calls.lock().unwrap().remove(&id);
                        let _ = caller.expect("a call has one reply").send(response);
                    }
                }
            }
        }
    }

    async fn answer(&self, to: usize, id: u64, raft: &Raft, request: Request) {
        let response = match request {
            Request::Append(append) => {
                let result = raft.append_entries(append).await.expect("the group runs");
                Response::Append(result.map_err(Into::into))
            }
            Request::Vote(vote) => Response::Vote(raft.vote(vote).await.expect("the group runs")),
        };
        self.send(to, Message::Reply { id, response });
    }
}

async fn write_frames(mut links: Links, mut queue: mpsc::UnboundedReceiver<(usize, Message)>) {
    let mut messages = Vec::new();
    while queue.recv_many(&mut messages, MESSAGES_PER_FRAME_MAX).await > 0 {
        for (to, message) in messages.drain(..) {
            postcard::to_io(&message, links.frame(to)).expect("it encodes");
        }
        links.flush();

        // The other tasks can add to the next frame meanwhile.
        tokio::task::yield_now().await;
    }
}

fn decode(mut frame: &[u8]) -> Vec<Message> {
    let mut messages = Vec::new();
    while !frame.is_empty() {
        let (message, rest) = postcard::take_from_bytes(frame).expect("a peer sends messages");
        messages.push(message);
        frame = rest;
    }
    messages
}

/// One group's way to one member.
#[derive(Clone)]
pub struct Route {
    pub network: Arc<Network>,
    pub group: usize,
    pub to: usize,
}

impl Route {
    fn append(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> impl Future<Output = RpcResult<AppendResult<Types>>> + use<> {
        let response = self.network.call(self.to, self.group, Request::Append(request));
        async move {
            let Ok(Response::Append(result)) = response.await else { unreachable!() };
            Ok(result.map_err(Into::into))
        }
    }
}

impl RaftNetworkFactory<Types> for Route {
    type Network = Route;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Route {
        Route { to: index_of(target), ..self.clone() }
    }
}

impl RaftNetworkV2<Types> for Route {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        self.append(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let results = requests.map(|request| self.append(request)).buffered(APPENDS_IN_FLIGHT);
        Box::pin(std::future::ready(Ok(Box::pin(results) as BoxStream<_>)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        let response = self.network.call(self.to, self.group, Request::Vote(request));
        let Ok(Response::Vote(response)) = response.await else { unreachable!() };
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Err(Unreachable::new(&no_snapshots()).into())
    }
}
