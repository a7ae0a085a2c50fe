//! Tests a member's peer port against unknown peers, impostors, and members whose data directory
//! has changed. The test speaks the peer protocol itself, on loopback and for a bounded time.

use crate::client::Client;
use crate::harness::{Cluster, Member, TempDir, free_port, runtime};
use bytes::{Bytes, BytesMut};
use quorate::kv::types::{
    ClusterId, GroupId, Incarnation, LogIndex, Message, MessageBody, NodeId, Term,
};
use quorate_engine::boot::whose;
use quorate_engine::codec::frame::{put_frame, split_frame};
use quorate_engine::io::{Disk, OsDisk};
use quorate_engine::transport::frame::{
    Greeting, decode_greeting, encode_greeting, encode_peer_frame,
};
use quorate_engine::transport::handshake::{HelloReply, PROTOCOL_VERSION, Side};
use quorate_engine::transport::roster::Roster;
use quorate_engine::transport::{
    DirectoryMark, Hello, LocalIdentity, PeerBook, PeerFrame, Refusal, StreamKind, Verdict,
};
use quorate_test_support::wait::{self, Wait};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the impostors keep running.
const IMPOSTOR_DURATION: Duration = Duration::from_secs(3);

/// One connection to or from a member.
struct PeerConnection {
    socket: TcpStream,
    buf: BytesMut,
}

impl PeerConnection {
    fn over(socket: TcpStream) -> PeerConnection {
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket takes a timeout");
        PeerConnection { socket, buf: BytesMut::new() }
    }
    fn to(member: &Member) -> PeerConnection {
        PeerConnection::over(
            TcpStream::connect(("127.0.0.1", member.peer_port)).expect("it listens"),
        )
    }
    fn send_greeting(&mut self, greeting: &Greeting) {
        let mut payload = BytesMut::new();
        encode_greeting(greeting, &mut payload);
        self.put(&payload);
    }
    /// Sends one frame. Write errors are ignored, because the member may have closed the
    /// connection.
    fn put(&mut self, payload: &[u8]) {
        let mut frame = BytesMut::new();
        put_frame(&mut frame, payload);
        let _ = self.socket.write_all(&frame);
    }
    /// Receives one frame, or returns `None` once the member has closed the connection.
    fn receive(&mut self) -> Option<Bytes> {
        loop {
            if let Some(payload) = split_frame(&mut self.buf, 1 << 20).expect("a frame") {
                return Some(payload);
            }
            let mut some = [0; 4096];
            match self.socket.read(&mut some) {
                Ok(0) => return None,
                Ok(read) => self.buf.extend_from_slice(&some[..read]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("the member neither answers nor hangs up: {error}"),
            }
        }
    }
    fn greeting(&mut self) -> Option<Greeting> {
        self.receive().map(|payload| decode_greeting(&payload).expect("a greeting"))
    }
    fn raft(&mut self, from: NodeId, to: NodeId, term: u64, body: MessageBody) {
        let message = Message { group: GroupId::ROOT, from, to, term: Term(term), body };
        let mut payload = BytesMut::new();
        encode_peer_frame(&PeerFrame::Raft(vec![message]), &mut payload);
        self.put(&payload);
    }
}

fn roster(member: &Member) -> Option<Roster> {
    let mut connection = PeerConnection::to(member);
    connection.send_greeting(&Greeting::Question { protocol_version: PROTOCOL_VERSION });
    match connection.greeting() {
        Some(Greeting::Roster(roster)) => Some(roster),
        _ => None,
    }
}

fn id_of(roster: &Roster, member: &Member) -> NodeId {
    let is = |row: &&quorate::kv::types::Member| row.peer_urls.contains(&member.peer_url());
    roster.members.iter().find(is).expect("it is in the cluster").id
}

/// Returns an identity that claims to be `node` at `port`, with a made-up incarnation (the random
/// ID of a data directory).
fn impostor(cluster: ClusterId, node: NodeId, port: u16) -> LocalIdentity {
    LocalIdentity {
        cluster,
        node,
        incarnation: Incarnation(0xbad),
        server_version: "0".to_owned(),
        peer_urls: vec![format!("http://127.0.0.1:{port}")],
    }
}

/// Connects to `member` and performs the peer handshake as `dialer`. Returns the connection, and
/// the member's decision to accept or refuse it, if the member sent one.
fn dial(
    member: &Member,
    to: NodeId,
    dialer: &LocalIdentity,
    book: &PeerBook,
) -> (PeerConnection, Option<Verdict>) {
    let mut connection = PeerConnection::to(member);
    let hello = dialer.hello(to, StreamKind::Messages, 1);
    connection.send_greeting(&Greeting::Hello(hello.clone()));
    let mut answer = connection.greeting();
    if let Some(Greeting::Again { nonce }) = answer {
        connection.send_greeting(&Greeting::Hello(dialer.with_proofs(
            book,
            Side::Dialer,
            nonce,
            hello,
        )));
        answer = connection.greeting();
    }
    let verdict = match answer {
        Some(Greeting::Reply(reply)) => Some(reply.verdict),
        _ => None,
    };
    (connection, verdict)
}

fn put(member: &Member, key: &str) {
    let client = member.client();
    let done = runtime().block_on(async { Client::new(&client).put(key, "value").await });
    done.unwrap_or_else(|error| panic!("{}: {error}\n{}", member.name, member.log_text()));
}

fn term(member: &Member) -> u64 {
    let client = member.client();
    let status = runtime().block_on(async { Client::new(&client).status().await });
    status.expect("a status").raft_term
}

/// Sends a vote request, a heartbeat and a vote reply, all with the given term.
fn send_term(connection: &mut PeerConnection, from: NodeId, to: NodeId, term: u64) {
    let (last_index, last_term) = (LogIndex(1 << 40), Term(term - 1));
    connection.raft(from, to, term, MessageBody::Vote { last_index, last_term, forced: true });
    connection.raft(from, to, term, MessageBody::Heartbeat { commit: LogIndex(1), context: 0 });
    connection.raft(from, to, term, MessageBody::VoteReply { granted: false });
}

#[test]
fn no_peer_message_makes_the_term_jump() {
    let mut cluster = Cluster::start("leap", 3, &[]);
    let roster = roster(&cluster.members[0]).expect("the member sends its roster");
    let ids: Vec<NodeId> = cluster.members.iter().map(|m| id_of(&roster, m)).collect();
    cluster.members[2].terminate();
    // Unknown peers are refused, and so are peers that claim a member's ID.
    for (name, refused) in [
        (NodeId(77), Refusal::UnknownMember { id: NodeId(77) }),
        (ids[0], Refusal::OwnId { id: ids[0] }),
    ] {
        let unknown_peer = impostor(roster.cluster, name, 1);
        let (mut connection, verdict) =
            dial(&cluster.members[0], ids[0], &unknown_peer, &PeerBook::new());
        assert_eq!(verdict, Some(Verdict::Refuse(refused)));
        send_term(&mut connection, name, ids[0], (1 << 62) - 1);
        assert_eq!(connection.receive(), None, "the member closes the connection");
    }
    let unknown_peer = impostor(roster.cluster, ids[2], 1);
    let (_, verdict) = dial(&cluster.members[0], ids[0], &unknown_peer, &PeerBook::new());
    assert!(
        matches!(verdict, Some(Verdict::Refuse(Refusal::IncarnationMismatch { .. }))),
        "{verdict:?}"
    );

    // Now act as a malicious peer that has read a real member's data directory. With that member's
    // identity, the handshake succeeds.
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let (own, root) = whose(&disk, &cluster.members[2].data_dir, None)
        .expect("it reads")
        .expect("it is bootstrapped");
    let mut liar = impostor(roster.cluster, own.node, cluster.members[2].peer_port);
    liar.incarnation = own.incarnation;
    let mut book = PeerBook::new();
    root.members.values().for_each(|row| book.add(row.id, row.incarnation));
    for (at, id) in ids[..2].iter().enumerate() {
        let (mut connection, verdict) = dial(&cluster.members[at], *id, &liar, &book);
        assert_eq!(verdict, Some(Verdict::Accept), "{}", cluster.members[at].log_text());
        for term in [(1 << 62) - 1, 1 << 40, u64::MAX] {
            send_term(&mut connection, own.node, *id, term);
        }
        // The pong shows that the member has read all the preceding frames.
        let mut ping = BytesMut::new();
        encode_peer_frame(&PeerFrame::Ping(1), &mut ping);
        connection.put(&ping);
        connection.receive().expect("a pong");
    }
    put(&cluster.members[0], "after");
    cluster.members[2].start();
    cluster.wait_ready();
    for member in &mut cluster.members {
        assert!(term(member) < 1 << 20, "{} is in term {}", member.name, term(member));
        member.kill();
    }
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();
    put(&cluster.members[1], "after a restart");
}

/// Poses as a peer at `port`, and refuses every handshake. If a real peer sent the same refusal,
/// the dialing member would exit. Returns the number of connections received.
fn refuse_all(port: u16, me: LocalIdentity, until: Instant) -> usize {
    let listener = TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    listener.set_nonblocking(true).expect("it can be polled");
    let mut dialed = 0;
    while Instant::now() < until {
        let Ok((socket, _)) = listener.accept() else {
            std::thread::sleep(Duration::from_millis(5));
            continue;
        };
        socket.set_nonblocking(false).expect("it can block");
        dialed += 1;
        let mut connection = PeerConnection::over(socket);
        let Some(Greeting::Hello(Hello { from: id, nonce, .. })) = connection.greeting() else {
            continue;
        };
        let refusal = match dialed % 2 {
            0 => Refusal::RemovedMember { id },
            _ => Refusal::IncarnationMismatch {
                id,
                expected: DirectoryMark(1),
                found: DirectoryMark(2),
            },
        };
        let hello = me.hello(id, StreamKind::Messages, 7);
        let hello = me.with_proofs(&PeerBook::new(), Side::Acceptor, nonce, hello);
        connection.send_greeting(&Greeting::Reply(HelloReply {
            hello,
            verdict: Verdict::Refuse(refusal),
        }));
    }
    dialed
}

#[test]
fn a_refusal_by_an_unknown_peer_does_not_stop_a_member() {
    for members in [2, 3] {
        let mut cluster = Cluster::start("refuse", members, &[]);
        let roster = roster(&cluster.members[0]).expect("the member sends its roster");
        let last = members - 1;
        let dead = id_of(&roster, &cluster.members[last]);
        cluster.members[last].kill();
        let (own_port, dead_port) = (free_port(), cluster.members[last].peer_port);
        let until = Instant::now() + IMPOSTOR_DURATION;
        let unknown_peer = impostor(roster.cluster, NodeId(77), own_port);
        let replacement = impostor(roster.cluster, dead, dead_port);
        let (own_port_dials, dead_port_dials) = std::thread::scope(|scope| {
            let own_port_dials = scope.spawn(|| refuse_all(own_port, unknown_peer.clone(), until));
            let dead_port_dials = scope.spawn(|| refuse_all(dead_port, replacement, until));
            while Instant::now() < until {
                for member in &cluster.members[..last] {
                    let to = id_of(&roster, member);
                    dial(member, to, &unknown_peer, &PeerBook::new());
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            let joined = (own_port_dials.join(), dead_port_dials.join());
            (joined.0.expect("it listened"), joined.1.expect("it listened"))
        });
        assert_eq!(own_port_dials, 0, "an unknown peer is never dialed");
        assert!(dead_port_dials > 0, "a member's address is dialed");
        cluster.members[last].start();
        cluster.wait_ready();
        put(&cluster.members[0], "after");
    }
}

#[test]
fn unknown_peers_are_answered_and_forgotten() {
    const HELLOS: u64 = 4_000;
    let cluster = Cluster::start("strangers", 1, &[]);
    let member = &cluster.members[0];
    let roster = roster(member).expect("the member sends its roster");
    let (me, pid) = (id_of(&roster, member), member.pid());
    let open = || std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
    let (before, own_port) = (open(), free_port());
    let listener = TcpListener::bind(("127.0.0.1", own_port)).expect("the port is free");
    std::thread::scope(|scope| {
        for caller in 0..4 {
            let (cluster_id, roster) = (roster.cluster, &roster);
            scope.spawn(move || {
                for n in 0..HELLOS / 4 {
                    let id = NodeId(1_000_000 * (1 + caller) + n);
                    assert!(roster.members.iter().all(|row| row.id != id));
                    let unknown_peer = impostor(cluster_id, id, own_port);
                    let (_, verdict) = dial(member, me, &unknown_peer, &PeerBook::new());
                    assert_eq!(verdict, Some(Verdict::Refuse(Refusal::UnknownMember { id })));
                }
            });
        }
    });
    put(member, "beside them");
    wait::until("the descriptors are closed", || {
        let open = open();
        wait::require(open <= before + 4, || format!("{open} descriptors, {before} before"))
    });
    listener.set_nonblocking(true).expect("it can be polled");
    let dialed = listener.accept().map(|(_, from)| from);
    assert_eq!(dialed.expect_err("nobody dials").kind(), ErrorKind::WouldBlock);
    let logged = member.log_text().matches("refused a remote peer").count() as u64;
    assert!((1..HELLOS / 4).contains(&logged), "{logged} lines about {HELLOS} unknown peers");

    // Membership queries are rate-limited, and are answered again shortly after a burst.
    let answered = (0..300).filter(|_| self::roster(member).is_some()).count();
    assert!(answered > 0, "some are answered");
    Wait::within(WAIT_TIMEOUT)
        .every_ms(100)
        .until("it answers again", || self::roster(member).is_some());
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("it is there") {
        let entry = entry.expect("an entry");
        let there = to.join(entry.file_name());
        if entry.file_type().expect("it has a type").is_dir() {
            copy_dir(&entry.path(), &there);
        } else {
            std::fs::copy(entry.path(), there).expect("it copies");
        }
    }
}

#[test]
fn a_member_restored_from_an_older_copy_is_told_so() {
    let mut cluster = Cluster::start("older", 3, &[]);
    put(&cluster.members[0], "first");
    cluster.members[2].terminate();
    let backup = TempDir::new("backup");
    copy_dir(&cluster.members[2].data_dir, &backup.path().join("copy"));
    cluster.members[2].start();
    cluster.wait_ready();
    for n in 0..20 {
        put(&cluster.members[2], &format!("later/{n}"));
    }
    cluster.members[2].kill();
    let dir = cluster.members[2].data_dir.clone();
    std::fs::remove_dir_all(&dir).expect("it goes");
    copy_dir(&backup.path().join("copy"), &dir);
    cluster.members[2].start();
    let status = cluster.members[2].wait_for_exit(WAIT_TIMEOUT);
    let log = cluster.members[2].log_text();
    assert!(!status.success() && log.contains("its data directory is an older copy"), "{log}");
    let logs: Vec<String> = cluster.members[..2].iter().map(Member::log_text).collect();
    let logged = logs.iter().filter(|log| log.contains("data directory is an older copy")).count();
    assert!(logged > 0, "a peer reports it too: {logs:?}");
    put(&cluster.members[0], "without it");
}

#[test]
fn a_wiped_member_ends_when_a_peer_knows_its_earlier_directory() {
    let mut cluster = Cluster::start("wiped", 3, &[]);
    let third = format!("\"name\":\"{}\"", cluster.members[2].name);
    cluster.members[..2].iter().for_each(|it| it.wait_for_log(&["member published", &third]));
    // A running peer would make the member refuse to start.
    for member in &mut cluster.members {
        member.terminate();
    }
    std::fs::remove_dir_all(&cluster.members[2].data_dir).expect("it goes");
    std::fs::remove_file(&cluster.members[2].log).expect("it goes");
    cluster.members[2].start();
    cluster.members[2].wait_for_log(&["opened the data directory"]);
    cluster.members[0].start();
    let status = cluster.members[2].wait_for_exit(WAIT_TIMEOUT);
    let log = cluster.members[2].log_text();
    assert!(!status.success() && log.contains("is not the one registered with"), "{log}");

    cluster.members[1].start();
    cluster.wait_ready();
    put(&cluster.members[0], "without it");
}

#[test]
fn a_member_that_is_known_to_be_corrupt_does_not_serve() {
    let mut cluster = Cluster::start("corrupt", 3, &["--experimental-initial-corrupt-check=true"]);
    for member in &cluster.members {
        let log = member.log_text();
        assert!(log.contains("initial corruption checking passed; no corruption"), "{log}");
    }
    put(&cluster.members[0], "before");
    let id = id_of(
        &roster(&cluster.members[0]).expect("the member sends its roster"),
        &cluster.members[2],
    );
    runtime().block_on(async {
        let clients = Client::of(&cluster);
        clients[0].raise_corrupt_alarm(id.0).await.expect("an alarm is raised");
        clients[1].all("before").await.expect("the others are read");
        let refused = clients[2].all("before").await.expect_err("what it holds is wrong");
        assert_eq!(refused.message(), "etcdserver: corrupt cluster");
    });
    cluster.members[2].terminate();
    cluster.members[2].start();
    let status = cluster.members[2].wait_for_exit(WAIT_TIMEOUT);
    let log = cluster.members[2].log_text();
    let expected = format!("{:016x} found data inconsistency with peers", id.0);
    assert!(!status.success() && log.contains(&expected), "{log}");
}
