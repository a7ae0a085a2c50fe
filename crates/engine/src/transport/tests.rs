//! Tests with two members and misbehaving peers, over real loopback sockets.

use super::frame::{decode_greeting, decode_peer_frame, encode_peer_frame, message_cost};
use super::outbox::{Item, Outbox, encode_items};
use super::*;
use crate::codec::arbitrary;
use crate::codec::frame::{Framing, put_frame, split_frame};
use crate::io::{Connection, Io, tokio_backend, until};
use crate::transport::Timeouts;
use crate::types::{
    ClusterId, Entry, EntryKind, GroupId, Incarnation, LogIndex, Message, MessageBody, NodeId,
    Term, limits,
};
use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

const CLUSTER: ClusterId = ClusterId(0xabc);
const A: NodeId = NodeId(0xa);
const B: NodeId = NodeId(0xb);
/// Timeout that makes a hanging test fail. It is far longer than any expected wait.
const TIMEOUT: Duration = Duration::from_secs(20);

struct Member {
    io: Io,
    peers: Peers,
    book: Arc<Mutex<PeerBook>>,
    events: mpsc::UnboundedReceiver<PeerEvent>,
}

fn incarnation(of: NodeId) -> Incarnation {
    Incarnation(of.0 * 100)
}

fn identity(cluster: ClusterId, node: NodeId) -> LocalIdentity {
    LocalIdentity {
        cluster,
        node,
        incarnation: incarnation(node),
        server_version: "3.6.0".into(),
        peer_urls: vec![format!("http://{node}:2380")],
    }
}

impl Member {
    async fn start(local: LocalIdentity, addr: &str) -> Member {
        let mut book = PeerBook::new();
        for other in [A, B].into_iter().filter(|id| *id != local.node) {
            book.add(other, Some(incarnation(other)));
        }
        let book = Arc::new(Mutex::new(book));
        let io = tokio_backend::io(Handle::current());
        let deadline = io.clock.now() + TIMEOUT;
        loop {
            let (send, events) = mpsc::unbounded_channel();
            let sink = Arc::new(move |event| drop(send.send(event)));
            let addrs = vec![addr.to_owned()];
            match Peers::start(
                io.clone(),
                local.clone(),
                book.clone(),
                addrs,
                sink,
                Timeouts::default(),
            )
            .await
            {
                Ok(peers) => return Member { io, peers, book, events },
                // An earlier listener of this test may still hold the port.
                Err(error) => assert!(io.clock.now() < deadline, "{error}"),
            }
            tokio::task::yield_now().await;
        }
    }

    async fn of(cluster: ClusterId, node: NodeId) -> Member {
        Member::start(identity(cluster, node), "127.0.0.1:0").await
    }

    fn addr(&self) -> String {
        self.peers.local_addrs()[0].clone()
    }

    /// Waits for the first event for which `fits` returns `Some`, and skips the others.
    async fn expect<T>(&mut self, mut fits: impl FnMut(PeerEvent) -> Option<T>) -> T {
        let deadline = self.io.clock.now() + TIMEOUT;
        let events = &mut self.events;
        let wanted = async {
            loop {
                if let Some(value) = fits(events.recv().await.expect("the transport runs")) {
                    return value;
                }
            }
        };
        until(&*self.io.clock, deadline, wanted).await.expect("the event comes in time")
    }

    async fn up(&mut self) {
        self.expect(|event| matches!(event, PeerEvent::Up { .. }).then_some(())).await;
    }

    async fn frame(&mut self) -> (NodeId, PeerFrame) {
        self.expect(|event| match event {
            PeerEvent::Frame { from, frame } => Some((from, frame)),
            _ => None,
        })
        .await
    }

    async fn refusal(&mut self) -> (NodeId, ClusterId, RefusedBy, Refusal) {
        self.expect(|event| match event {
            PeerEvent::Refused { peer, remote_cluster, by, refusal } => {
                Some((peer, remote_cluster, by, refusal))
            }
            _ => None,
        })
        .await
    }
}

async fn pair() -> (Member, Member) {
    let (mut a, mut b) = (Member::of(CLUSTER, A).await, Member::of(CLUSTER, B).await);
    a.peers.set_peer(B, vec![b.addr()]);
    b.peers.set_peer(A, vec![a.addr()]);
    a.up().await;
    b.up().await;
    (a, b)
}

fn message(from: NodeId, to: NodeId, body: MessageBody) -> Message {
    Message { group: GroupId(1), from, to, term: Term(3), body }
}

fn heartbeat(context: u64) -> Message {
    message(A, B, MessageBody::Heartbeat { commit: LogIndex(1), context })
}

fn append(index: u64, bytes: usize) -> Message {
    let data = Bytes::from(vec![7; bytes]);
    let entry = Entry { term: Term(3), index: LogIndex(index), kind: EntryKind::Command, data };
    let body = MessageBody::Append {
        prev_index: LogIndex(index - 1),
        prev_term: Term(3),
        commit: LogIndex(0),
        entries: vec![entry],
    };
    message(A, B, body)
}

/// Receives frames until they have delivered `count` Raft messages.
async fn messages(member: &mut Member, count: usize) -> Vec<Message> {
    let mut all = Vec::new();
    while all.len() < count {
        match member.frame().await {
            (from, PeerFrame::Raft(messages)) => {
                assert_eq!(from, A);
                all.extend(messages);
            }
            other => panic!("{other:?}"),
        }
    }
    all
}

#[tokio::test]
async fn frames_pass_in_both_directions_and_in_order() {
    let (mut a, mut b) = pair().await;
    assert!(b.peers.send_all(A, [PeerFrame::Node(Bytes::from_static(b"from b"))]));
    assert_eq!(a.frame().await, (B, PeerFrame::Node(Bytes::from_static(b"from b"))));

    let sent: Vec<Message> = (1..=200).map(|i| append(i, 100)).collect();
    for message in &sent {
        assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![message.clone()])]));
    }
    assert_eq!(messages(&mut b, 200).await, sent);

    let large = vec![append(201, 5 << 20), append(202, 1 << 20)];
    assert!(a.peers.send_all(B, [PeerFrame::Raft(large.clone())]));
    assert_eq!(messages(&mut b, 2).await, large);

    assert!(a.peers.send_bulk(B, PeerFrame::Node(Bytes::from(vec![1; 1 << 20]))));
    assert!(matches!(b.frame().await, (A, PeerFrame::Node(bytes)) if bytes.len() == 1 << 20));

    a.expect(|event| matches!(event, PeerEvent::RoundTrip { peer: B, .. }).then_some(())).await;
    let counters = a.peers.counters()[&B];
    assert!(counters.sent_bytes > 6 << 20 && counters.send_failures == 0, "{counters:?}");
    assert!(b.peers.counters()[&A].received_bytes > 7 << 20);
    assert!(a.peers.is_up(B) && !a.peers.is_up(NodeId(5)));
    assert!(!a.peers.send_all(NodeId(5), [PeerFrame::Node(Bytes::new())]), "nobody");
    a.peers.stop();
    b.peers.stop();
}

#[tokio::test]
async fn a_peer_that_cannot_be_dialed_opens_the_streams_of_both_directions() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (mut a, mut b) = (Member::of(CLUSTER, A).await, Member::of(CLUSTER, B).await);
    a.peers.set_peer(B, vec!["an address without a port".into()]);
    b.peers.set_peer(A, vec![a.addr()]);
    a.up().await;
    assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(1)])]));
    assert_eq!(messages(&mut b, 1).await, [heartbeat(1)]);
    let chunk = PeerFrame::Node(Bytes::from_static(b"chunk"));
    assert!(a.peers.send_bulk(B, chunk.clone()));
    assert_eq!(b.frame().await, (A, chunk));
    let mut near = a.peers.connect_tunnel(B).await.unwrap();
    near.write_u8(7).await.unwrap();
    let mut far = b.peers.tunnels().unwrap().recv().await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn a_new_member_that_cannot_be_dialed_is_accepted_only_by_an_open_member() {
    let (mut a, mut b) = (Member::of(CLUSTER, A).await, Member::of(CLUSTER, B).await);
    a.book.lock().unwrap().add(B, None);
    a.peers.set_peer(B, vec!["an address without a port".into()]);
    b.peers.set_peer(A, vec![a.addr()]);
    for _ in 0..3 {
        assert_eq!(b.expect(Some).await, PeerEvent::Unreachable { peer: A });
    }
    a.peers.set_is_open(|| true);
    a.up().await;
}

#[tokio::test]
async fn another_cluster_is_refused_on_both_sides_until_the_right_one_returns() {
    let other = ClusterId(0xdef);
    let (mut a, mut b) = (Member::of(CLUSTER, A).await, Member::of(other, B).await);
    a.peers.set_peer(B, vec![b.addr()]);
    let mismatch = |local, remote| Refusal::ClusterIdMismatch { local, remote };
    assert_eq!(a.refusal().await, (B, other, RefusedBy::Us, mismatch(CLUSTER, other)));
    assert_eq!(b.refusal().await, (A, CLUSTER, RefusedBy::Us, mismatch(other, CLUSTER)));
    a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(1)])]);
    a.refusal().await;
    assert!(!a.peers.is_up(B));

    let addr = b.addr();
    b.peers.stop();
    drop(b.peers);
    // Every task holds the event sender, so the channel closes only once all tasks have ended.
    let all = async {
        while let Some(event) = b.events.recv().await {
            assert!(!matches!(event, PeerEvent::Frame { .. }), "{event:?} from another cluster");
        }
    };
    until(&*b.io.clock, b.io.clock.now() + TIMEOUT, all).await.expect("all tasks end");
    let mut b = Member::start(identity(CLUSTER, B), &addr).await;
    a.up().await;
    assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(2)])]));
    assert_eq!(messages(&mut b, 1).await, [heartbeat(2)]);
}

#[tokio::test]
async fn a_peer_that_restarts_is_reached_again() {
    let (mut a, b) = pair().await;
    let addr = b.addr();
    b.peers.stop();
    a.expect(|event| (event == PeerEvent::Down { peer: B }).then_some(())).await;
    a.expect(|event| (event == PeerEvent::Unreachable { peer: B }).then_some(())).await;
    let mut again = Member::start(identity(CLUSTER, B), &addr).await;
    a.up().await;
    assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(9)])]));
    assert_eq!(messages(&mut again, 1).await, [heartbeat(9)]);

    // The peer is also reached after it moves to another address.
    let mut moved = Member::of(CLUSTER, B).await;
    a.peers.set_peer(B, vec![moved.addr()]);
    a.up().await;
    assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(10)])]));
    assert_eq!(messages(&mut moved, 1).await, [heartbeat(10)]);

    a.peers.remove_peer(B);
    assert!(!a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(11)])]));
}

#[tokio::test]
async fn stopping_a_connected_member_ends_all_of_its_tasks() {
    let (mut a, b) = pair().await;
    a.peers.stop();
    b.peers.stop();
    drop(a.peers);
    // Every task holds the event sender, so the channel closes only once all tasks have ended.
    let all = async { while a.events.recv().await.is_some() {} };
    until(&*a.io.clock, a.io.clock.now() + TIMEOUT, all).await.expect("all tasks end");
}

#[tokio::test]
async fn a_wiped_disk_is_told_so() {
    let (mut a, b) = pair().await;
    let addr = b.addr();
    b.peers.stop();
    a.expect(|event| (event == PeerEvent::Down { peer: B }).then_some(())).await;
    let wiped = LocalIdentity { incarnation: Incarnation(1), ..identity(CLUSTER, B) };
    let mut b = Member::start(wiped, &addr).await;
    b.peers.set_peer(A, vec![a.addr()]);
    let expected = Refusal::IncarnationMismatch {
        id: B,
        expected: DirectoryMark::of(incarnation(B)),
        found: DirectoryMark::of(Incarnation(1)),
    };
    assert_eq!(b.refusal().await, (A, CLUSTER, RefusedBy::Peer, expected.clone()));
    assert_eq!(a.refusal().await, (B, CLUSTER, RefusedBy::Us, expected));

    a.book.lock().unwrap().remove(B);
    let (_, _, by, refusal) = b
        .expect(|event| match event {
            PeerEvent::Refused {
                peer,
                remote_cluster,
                by,
                refusal: refusal @ Refusal::RemovedMember { .. },
            } => Some((peer, remote_cluster, by, refusal)),
            _ => None,
        })
        .await;
    assert_eq!((by, refusal), (RefusedBy::Peer, Refusal::RemovedMember { id: B }));
}

#[tokio::test]
async fn an_unknown_member_that_proves_our_incarnation_is_reported() {
    let (mut a, b) = (Member::of(CLUSTER, A).await, Member::of(CLUSTER, NodeId(7)).await);
    b.book.lock().unwrap().add(A, None);
    b.peers.set_peer(A, vec![a.addr()]);
    let (.., by, refusal) = a.refusal().await;
    assert_eq!((by, refusal), (RefusedBy::Us, Refusal::UnknownMember { id: NodeId(7) }));
    b.book.lock().unwrap().add(A, Some(incarnation(A)));
    let urls = a
        .expect(|event| match event {
            PeerEvent::Met { peer: NodeId(7), peer_urls } => Some(peer_urls),
            _ => None,
        })
        .await;
    assert_eq!(urls, ["http://7:2380"]);
}

#[tokio::test]
async fn new_members_find_each_other_at_their_addresses() {
    let (mut a, mut b) = (Member::of(CLUSTER, A).await, Member::of(CLUSTER, B).await);
    a.book.lock().unwrap().add(B, None);
    b.book.lock().unwrap().add(A, None);
    a.peers.set_peer(B, vec![b.addr()]);
    // A new member is accepted only after it has been dialed, so B refuses A until B dials A. A
    // reports that as an unreachable peer, not as a refusal.
    a.expect(|event| (event == PeerEvent::Unreachable { peer: B }).then_some(())).await;
    assert!(!a.peers.is_up(B));
    b.peers.set_peer(A, vec![a.addr()]);
    a.up().await;
    b.up().await;
}

#[tokio::test]
async fn nobody_there_is_unreachable() {
    let mut a = Member::of(CLUSTER, A).await;
    let free = Member::of(CLUSTER, B).await;
    let addr = free.addr();
    free.peers.stop();
    a.peers.set_peer(B, vec![addr]);
    a.expect(|event| (event == PeerEvent::Unreachable { peer: B }).then_some(())).await;
    let deadline = a.io.clock.now() + TIMEOUT;
    while a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(1)])]) {
        assert!(a.io.clock.now() < deadline, "in back-off a send is refused");
        tokio::task::yield_now().await;
    }
    a.expect(|event| (event == PeerEvent::Unreachable { peer: B }).then_some(())).await;
    assert!(a.peers.counters()[&B].send_failures > 0);
}

#[tokio::test]
async fn a_port_in_use_is_a_typed_error() {
    let a = Member::of(CLUSTER, A).await;
    let book = Arc::new(Mutex::new(PeerBook::new()));
    let local = identity(CLUSTER, B);
    let addrs = vec![a.addr()];
    let started =
        Peers::start(a.io.clone(), local, book, addrs, Arc::new(|_| {}), Timeouts::default()).await;
    let StartError::Bind { addr, source } = started.expect_err("the port is taken");
    assert_eq!((addr, source.kind()), (a.addr(), io::ErrorKind::AddrInUse));
}

/// Reads until the other end closes the connection, and returns the bytes.
async fn drain(io: &Io, mut connection: Connection) -> BytesMut {
    let mut buf = BytesMut::new();
    let all = async { while !matches!(connection.reader.read(&mut buf).await, Ok(0) | Err(_)) {} };
    until(&*io.clock, io.clock.now() + TIMEOUT, all).await.expect("the stream is closed");
    buf
}

#[tokio::test]
async fn garbage_closes_the_connection_and_nothing_else() {
    let (mut a, mut b) = pair().await;
    let mut oversized = BytesMut::from(&u32::MAX.to_le_bytes()[..]);
    oversized.extend_from_slice(&[0; 4]);
    let mut strange = BytesMut::new();
    put_frame(&mut strange, b"\x51 and then no hello");
    let requests: [&[u8]; 4] =
        [b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n", &[0; 64], &oversized, &strange];
    for bytes in requests {
        let mut connection = a.io.net.dial(b.addr()).await.unwrap();
        connection.writer.write_all(Bytes::copy_from_slice(bytes)).await.unwrap();
        assert!(drain(&a.io, connection).await.is_empty());
    }
    assert!(a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(5)])]));
    assert_eq!(messages(&mut b, 1).await, [heartbeat(5)]);

    // A forged sender ID ends the stream, but the member can reconnect.
    let forged = message(NodeId(0x666), B, MessageBody::VoteReply { granted: true });
    a.peers.send_all(B, [PeerFrame::Raft(vec![forged])]);
    a.expect(|event| (event == PeerEvent::Down { peer: B }).then_some(())).await;
    a.up().await;
    a.peers.send_all(B, [PeerFrame::Raft(vec![heartbeat(6)])]);
    assert_eq!(messages(&mut b, 1).await, [heartbeat(6)]);
}

#[tokio::test]
async fn an_unknown_peer_is_refused_and_disconnected() {
    let b = Member::of(CLUSTER, B).await;
    let mut connection = b.io.net.dial(b.addr()).await.unwrap();
    let hello = identity(CLUSTER, NodeId(0x99)).hello(B, StreamKind::Messages, 7);
    let bytes = wire::greeting_bytes(&frame::Greeting::Hello(hello));
    // Send the first and the second hello at once. This dialer sends no proofs of identity, so it
    // need not wait for the acceptor's nonce.
    connection.writer.write_all(bytes.clone()).await.unwrap();
    connection.writer.write_all(bytes).await.unwrap();
    let mut answer = drain(&b.io, connection).await;
    let mut next = || {
        let payload = split_frame(&mut answer, 1 << 16).unwrap().unwrap();
        decode_greeting(&payload).unwrap()
    };
    assert!(matches!(next(), frame::Greeting::Again { .. }));
    let frame::Greeting::Reply(reply) = next() else { panic!() };
    assert_eq!(reply.hello.from, B);
    assert_eq!(reply.verdict, Verdict::Refuse(Refusal::UnknownMember { id: NodeId(0x99) }));
}

#[tokio::test]
async fn a_joining_member_gets_the_member_list() {
    let b = Member::of(CLUSTER, B).await;
    // Member B has not been given a membership yet, so it replies with an empty list.
    let roster = roster::ask(&b.io, &b.addr(), Timeouts::default()).await.unwrap();
    assert_eq!((roster.cluster, roster.members.len()), (CLUSTER, 0));
    let row = |id, incarnation| crate::types::Member {
        id,
        name: format!("{id}"),
        peer_urls: vec![format!("http://{id}:2380")],
        incarnation,
        ..crate::types::Member::default()
    };
    b.book.lock().unwrap().set_roster(&[row(A, Some(Incarnation(5))), row(B, None)]);
    let roster = roster::ask(&b.io, &b.addr(), Timeouts::default()).await.unwrap();
    assert_eq!(roster.protocol_version, handshake::PROTOCOL_VERSION_MIN);
    assert_eq!(roster.server_version, "3.6.0");
    assert_eq!(roster.members, [row(A, None), row(B, None)], "no incarnation is given away");

    // A list that exceeds the size limit is not sent.
    let mut vast = row(A, None);
    vast.peer_urls = vec!["x".repeat(limits::PEER_ROSTER_BYTES_MAX)];
    b.book.lock().unwrap().set_roster(&[vast]);
    assert!(matches!(
        roster::ask(&b.io, &b.addr(), Timeouts::default()).await,
        Err(wire::StreamError::Closed)
    ));
    // The request fails if an HTTP server listens at the address, or if nothing does.
    let mut listener = b.io.net.listen("127.0.0.1:0".to_owned()).await.unwrap();
    let addr = listener.local_addr();
    #[allow(clippy::disallowed_methods, reason = "the other end is no member: it needs no Tasks")]
    let web = tokio::spawn(async move {
        let mut connection = listener.accept().await.unwrap();
        let page = Bytes::from_static(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        connection.writer.write_all(page).await.unwrap();
    });
    let error = roster::ask(&b.io, &addr, Timeouts::default()).await.unwrap_err().to_string();
    assert!(error.contains("etcd and Quorate members cannot be mixed"), "{error}");
    web.await.unwrap();
    assert!(matches!(
        roster::ask(&b.io, &addr, Timeouts::default()).await,
        Err(wire::StreamError::Io(_))
    ));
}

/// Returns the frames that the outbox would write, in order.
fn taken(outbox: &Outbox, bytes_max: usize) -> Vec<PeerFrame> {
    let (mut items, mut out) = (Vec::new(), BytesMut::new());
    outbox.take(bytes_max, &mut items);
    assert_eq!(encode_items(&mut items, Framing::Guarded, &mut out), 0);
    let mut frames = Vec::new();
    while let Some(payload) = split_frame(&mut out, limits::FRAME_BYTES_MAX).unwrap() {
        frames.push(decode_peer_frame(&payload).unwrap());
    }
    assert!(out.is_empty());
    frames
}

#[test]
fn heartbeats_go_ahead_of_entries_and_share_a_frame() {
    let outbox = Outbox::new(1 << 20);
    outbox.open();
    let node = Bytes::from_static(b"node");
    outbox.push(PeerFrame::Raft(vec![append(1, 10), heartbeat(1)]));
    outbox.push(PeerFrame::Node(node.clone()));
    outbox.push(PeerFrame::Raft(vec![append(2, 10), heartbeat(2)]));
    assert_eq!(
        taken(&outbox, 1 << 20),
        [
            PeerFrame::Raft(vec![heartbeat(1), heartbeat(2), append(1, 10)]),
            PeerFrame::Node(node),
            PeerFrame::Raft(vec![append(2, 10)]),
        ]
    );
    assert!(outbox.is_empty());
}

#[test]
fn a_full_queue_drops_entries_but_takes_heartbeats() {
    let outbox = Outbox::new(10_000);
    assert_eq!(outbox.push(PeerFrame::Raft(vec![heartbeat(0)])), 1, "closed");
    assert!(outbox.take_lost());
    outbox.open();
    let cost = message_cost(&append(1, 1000));
    let fit = (10_000 / cost) as u64;
    let all: Vec<Message> = (1..=20).map(|i| append(i, 1000)).collect();
    assert_eq!(outbox.push(PeerFrame::Raft(all)), 20 - fit);
    assert!(outbox.take_lost() && !outbox.take_lost());
    assert_eq!(outbox.push(PeerFrame::Raft(vec![heartbeat(1)])), 0);
    assert_eq!(taken(&outbox, 1).len(), 1, "at least one item");
    assert_eq!(outbox.close(), fit);
    assert!(outbox.is_empty());
    outbox.open();
    assert_eq!(outbox.push(PeerFrame::Raft(vec![append(1, 50_000)])), 0, "alone it may pass");
    assert_eq!(outbox.push(PeerFrame::Raft(vec![append(2, 1)])), 1);
    let many: Vec<Message> =
        (0..limits::PEER_QUEUE_MESSAGES_MAX as u64 + 5).map(heartbeat).collect();
    assert_eq!(outbox.push(PeerFrame::Raft(many)), 5, "urgent ones have a bound too");
}

#[test]
fn closing_a_queue_reports_a_loss_only_if_it_held_messages() {
    let outbox = Outbox::new(1 << 20);
    for queued in [vec![], vec![heartbeat(1)], vec![heartbeat(1), append(1, 1), append(2, 1)]] {
        outbox.open();
        let count = queued.len() as u64;
        assert_eq!(outbox.push(PeerFrame::Raft(queued)), 0);
        assert_eq!((outbox.close(), outbox.take_lost()), (count, count > 0));
    }
    assert_eq!(outbox.push(PeerFrame::Raft(vec![heartbeat(2)])), 1);
    assert_eq!((outbox.close(), outbox.take_lost()), (0, true), "an earlier loss is kept");
}

#[test]
fn a_frame_takes_no_more_messages_once_it_exceeds_the_write_size() {
    let outbox = Outbox::new(usize::MAX);
    outbox.open();
    let sent: Vec<Message> = (1..=3).map(|i| append(i, limits::PEER_WRITE_BYTES / 2)).collect();
    outbox.push(PeerFrame::Raft(sent.clone()));
    let expected = [PeerFrame::Raft(sent[..2].to_vec()), PeerFrame::Raft(sent[2..].to_vec())];
    let frames = taken(&outbox, usize::MAX);
    assert!(frames == expected, "{} frames", frames.len());
}

#[test]
fn an_oversized_message_is_dropped_and_its_neighbours_are_sent() {
    let bytes = limits::FRAME_BYTES_MAX / 2 + 1;
    let mut items = Vec::from([heartbeat(1), append(1, bytes), heartbeat(2)].map(Item::Message));
    items.push(Item::Node(Bytes::from(vec![0; bytes])));
    let mut out = BytesMut::new();
    assert_eq!(encode_items(&mut items, Framing::Guarded, &mut out), 2);
    let payload = split_frame(&mut out, limits::FRAME_BYTES_MAX).unwrap().unwrap();
    assert_eq!(decode_peer_frame(&payload), Ok(PeerFrame::Raft(vec![heartbeat(1), heartbeat(2)])));
    assert!(out.is_empty());
}

proptest! {
    #[test]
    fn frames_round_trip_and_garbage_does_not_panic(
        messages in proptest::collection::vec(arbitrary::message(), 0..5),
        garbage in proptest::collection::vec(any::<u8>(), 0..120),
        at in any::<u64>(),
    ) {
        let node = PeerFrame::Node(Bytes::from(garbage.clone()));
        for frame in [PeerFrame::Raft(messages), node, PeerFrame::Ping(at), PeerFrame::Pong { at, wall_ms: at }] {
            let mut out = BytesMut::new();
            encode_peer_frame(&frame, &mut out);
            prop_assert_eq!(decode_peer_frame(&out.freeze()).unwrap(), frame);
        }
        let garbage = Bytes::from(garbage);
        let _ = decode_peer_frame(&garbage);
        let _ = decode_greeting(&garbage);
    }
}
