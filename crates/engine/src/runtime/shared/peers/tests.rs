//! Tests of a member's peer connections, on an in-memory network and without a core.

use super::*;
use crate::InMemory;
use crate::apply::Pressure;
use crate::io::{BoxFuture, BoxFutureRef, Connection, Listener, Net, tokio_backend, until};
use crate::machine::memory::tests::Blob;
use crate::runtime::ViewOf;
use crate::runtime::slots::GroupSlot;
use crate::transport::DirectoryMark;
use crate::transport::Timeouts;
use crate::types::GroupId;
use std::future::ready;
use std::io;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

const CLUSTER: ClusterId = ClusterId(0xabc);
const ME: NodeId = NodeId(1);
/// Timeout that makes a hanging test fail. It is far longer than any expected wait.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A network that holds the queue of new connections for each address with a listener.
#[derive(Default)]
struct MemNet(Mutex<BTreeMap<String, mpsc::UnboundedSender<Connection>>>);

impl Net for MemNet {
    fn listen(&self, addr: String) -> BoxFuture<io::Result<Box<dyn Listener>>> {
        let (sender, connections) = mpsc::unbounded_channel();
        lock(&self.0).insert(addr.clone(), sender);
        Box::pin(ready(Ok(Box::new(MemListener { addr, connections }) as Box<dyn Listener>)))
    }

    fn dial(&self, addr: String) -> BoxFuture<io::Result<Connection>> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let far = tokio_backend::connection(far, "dialer:1".to_string());
        let sent = lock(&self.0).get(&addr).and_then(|listener| listener.send(far).ok());
        let near = sent.map(|()| tokio_backend::connection(near, addr));
        Box::pin(ready(near.ok_or(io::ErrorKind::ConnectionRefused.into())))
    }
}

struct MemListener {
    addr: String,
    connections: mpsc::UnboundedReceiver<Connection>,
}

impl Listener for MemListener {
    fn local_addr(&self) -> String {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFutureRef<'_, io::Result<Connection>> {
        Box::pin(async { Ok(self.connections.recv().await.expect("the network exists")) })
    }
}

/// A frontend that records the peers that are reported as removed.
#[derive(Default)]
struct Removals(Mutex<Vec<NodeId>>);

impl Frontend for Removals {
    type Machine = InMemory<Blob>;
    type Slot = ();
    type Summary = ();

    fn open_slot(_: &Shared<Self>, _: GroupId, _: &ViewOf<Self>, _: Option<&()>) {}

    fn summarize(_: &GroupSlot<Self>) {}

    fn observe(shared: &Shared<Self>, observation: Observation<'_, Self::Machine>) {
        if let Observation::PeerRemoved(id) = observation {
            lock(&shared.frontend.0).push(id);
        }
    }
}

fn address(id: NodeId) -> String {
    format!("member-{id}:2380")
}

fn identity(node: NodeId) -> LocalIdentity {
    LocalIdentity {
        cluster: CLUSTER,
        node,
        incarnation: Incarnation(node.0 * 100),
        server_version: "3.6.0".into(),
        peer_urls: vec![format!("http://{}", address(node))],
    }
}

/// Returns a membership in which no member has registered its data directory.
fn members(ids: &[u64]) -> ClusterState {
    let member = |id| Member { id, peer_urls: identity(id).peer_urls, ..Member::default() };
    ClusterState::founded(ids.iter().copied().map(NodeId).map(member))
}

/// The member `ME`.
struct Local {
    shared: Arc<Shared<Removals>>,
    streams: Arc<Streams<Removals>>,
}

impl Local {
    async fn start(root: ClusterState, ask: Vec<String>) -> Local {
        let io = Io { net: Arc::new(MemNet::default()), ..tokio_backend::io(Handle::current()) };
        let (root, frontend) = (Arc::new(root), Removals::default());
        let shared = Shared::new(io.clone(), CLUSTER, ME, root, Pressure::default(), frontend);
        let (shared, streams) = (Arc::new(shared), Streams::new(ME));
        streams.start(io, identity(ME), vec![address(ME)], ask, &shared).await.expect("listening");
        Local { shared, streams }
    }

    fn dialed(&self) -> Vec<u64> {
        self.streams.now().keys().map(|id| id.0).collect()
    }

    /// Connects to this member as the peer `id`, and returns the outcome of the handshake.
    async fn handshake_with(&self, id: NodeId) -> Result<(), Refusal> {
        let io = &self.shared.io;
        let mut book = PeerBook::new();
        book.add(ME, None);
        let (sender, mut events) = mpsc::unbounded_channel();
        let sink = Arc::new(move |event| drop(sender.send(event)));
        let book = Arc::new(Mutex::new(book));
        let peers =
            Peers::start(io.clone(), identity(id), book, Vec::new(), sink, Timeouts::default())
                .await
                .unwrap();
        peers.set_peer(ME, vec![address(ME)]);
        let outcome = async {
            loop {
                match events.recv().await.expect("the transport runs") {
                    PeerEvent::Up { .. } => return Ok(()),
                    PeerEvent::Refused { refusal, .. } => return Err(refusal),
                    _ => {}
                }
            }
        };
        let outcome = until(&*io.clock, io.clock.now() + TIMEOUT, outcome).await;
        peers.stop();
        outcome.expect("the handshake ends in time")
    }

    fn refused_by(&self, peer: u64, refusal: Refusal) {
        let (peer, by) = (NodeId(peer), RefusedBy::Peer);
        self.streams.event(PeerEvent::Refused { peer, remote_cluster: CLUSTER, by, refusal });
    }
}

#[tokio::test]
async fn unknown_peers_are_admitted_only_while_there_is_no_way_to_learn_the_members() {
    let unknown = |id| Err(Refusal::UnknownMember { id });
    let (first, second) = (NodeId(7), NodeId(8));
    let joining = Local::start(members(&[]), Vec::new()).await;
    assert_eq!(joining.handshake_with(first).await, Ok(()));
    joining.streams.membership(&members(&[1, 7]));
    assert_eq!(joining.handshake_with(second).await, unknown(second));

    let asking = Local::start(members(&[]), vec![address(NodeId(2))]).await;
    assert_eq!(asking.handshake_with(first).await, unknown(first));
    let initial = Local::start(members(&[1, 2]), Vec::new()).await;
    assert_eq!(initial.handshake_with(first).await, unknown(first));
}

#[tokio::test]
async fn a_peer_missing_from_the_membership_is_kept_until_this_member_is_registered() {
    let local = Local::start(members(&[1, 2, 3, 4]), Vec::new()).await;
    let mut root = members(&[1, 2]);
    root.removed.insert(NodeId(4));
    local.streams.membership(&root);
    assert_eq!(local.dialed(), [2, 3], "member 3 may be newer than this membership");

    root.members.get_mut(&ME).unwrap().incarnation = Some(identity(ME).incarnation);
    local.streams.membership(&root);
    assert_eq!(local.dialed(), [2]);
    assert_eq!(*lock(&local.shared.frontend.0), [NodeId(4), NodeId(3)]);
    let id = NodeId(3);
    assert_eq!(local.handshake_with(id).await, Err(Refusal::UnknownMember { id }));
}

#[tokio::test]
async fn a_member_stops_once_most_peers_refuse_its_data_directory() {
    let local = Local::start(members(&[1, 2, 3]), Vec::new()).await;
    let [expected, found] = [Incarnation(5), Incarnation(6)].map(DirectoryMark::of);
    let mismatch = |id| Refusal::IncarnationMismatch { id, expected, found };
    local.refused_by(2, mismatch(ME));
    local.refused_by(3, mismatch(NodeId(2)));
    assert!(!local.shared.is_stopping(), "only one refusal is about this member");
    local.refused_by(3, mismatch(ME));
    assert!(matches!(local.shared.take_end(), Some(ExitReason::IncarnationRefused)));
}

#[tokio::test]
async fn the_core_is_told_which_peers_report_this_member_as_removed() {
    let local = Local::start(members(&[1, 2, 3]), Vec::new()).await;
    for (peer, id) in [(2, ME), (3, NodeId(2)), (3, ME)] {
        local.refused_by(peer, Refusal::RemovedMember { id });
    }
    let mut actions = Vec::new();
    local.shared.core.take(&mut actions);
    let reports = actions.into_iter().filter_map(|action| match action {
        Action::RemovalReported { by, agreed } => Some((by.0, agreed)),
        _ => None,
    });
    assert_eq!(reports.collect::<Vec<_>>(), [(2, false), (3, true)]);
    assert!(!local.shared.is_stopping(), "the core decides when to stop");
}

#[tokio::test]
async fn a_stopped_member_neither_dials_nor_answers() {
    let local = Local::start(members(&[1, 2]), Vec::new()).await;
    let list =
        roster::ask(&local.shared.io, &address(ME), Timeouts::default()).await.expect("it listens");
    assert_eq!((list.members.len(), local.dialed()), (2, vec![2]));
    local.streams.stop();
    assert!(local.dialed().is_empty());
    assert!(roster::ask(&local.shared.io, &address(ME), Timeouts::default()).await.is_err());
}
