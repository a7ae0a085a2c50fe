//! Puts a *foreign member*, which belongs to another cluster, at the address of one of this
//! cluster's members. The swap happens either while the real member is down, or while it has open
//! streams. The foreign member is fully running: it has its own core, WAL and store, and leads its cluster. This module also tests a known peer that presents another
//! cluster's ID.
//!
//! Both sides must refuse the connection and report both cluster IDs, before Raft sees any message.
//! No term, vote, log, membership or data may change on either side. The final checks verify that
//! the real member is accepted when it returns.

use crate::checkers::invariants::is_corrupted;
use crate::faults::Fault;
use crate::kit::raft::{Checked, Violation};
use crate::world::checks::handshake::{
    check_clusters_refuse_each_other, check_impostors, check_wrong_cluster_id,
};
use crate::world::cluster::Cluster;
use crate::world::live_member::{FOREIGN_CLUSTER, Live, MemberSetup, Origin};
use crate::world::{Application, World};
use crate::{broken, ensure};
use bytes::BytesMut;
use quorate_engine::core::action::Action;
use quorate_engine::io::MemDisk;
use quorate_engine::multiraft::NodeMessage;
use quorate_engine::transport::PeerFrame;
use quorate_engine::transport::frame::{decode_greeting, encode_peer_frame};
use quorate_engine::types::{GroupId, Incarnation, LogIndex, Message, MessageBody, Term};
use quorate_raft::types::prng::Prng;

/// A running member of another cluster.
pub struct Foreign<A: Application> {
    pub live: Live<A::Machine>,
    pub disk: MemDisk,
    pub setup: MemberSetup,
    pub incarnation: Incarnation,
    /// The fault that started this member of another cluster.
    pub by: Fault,
}

impl<A: Application> World<A> {
    /// Starts a separate one-member cluster, whose member has the same address and member ID as
    /// member `m` of this cluster.
    pub(super) fn start_foreign(
        &mut self,
        m: usize,
        by: Fault,
    ) -> Result<Option<Foreign<A>>, Violation> {
        let mut draws = Prng::stream(self.processes, "foreign");
        let own = &self.slots[m].setup;
        let setup = MemberSetup {
            binary: Default::default(),
            cluster: match is_corrupted("foreign-heard") || is_corrupted("other-cluster-dir") {
                true => own.cluster,
                false => FOREIGN_CLUSTER,
            },
            node: own.node,
            peer_urls: own.peer_urls.clone(),
            origin: Origin::New { members: vec![(own.node, own.peer_urls.clone())] },
        };
        let disk = MemDisk::new(draws.next_u64());
        let incarnation = Incarnation(draws.next_u64() | 1);

        if is_corrupted("foreign-start") {
            disk.set_crash_after(1);
        }
        let started = Cluster::beside(
            &self.plan,
            self.app.extension(),
            [(setup.clone(), incarnation, disk.clone())],
            |_| {},
        );
        let live = match started
            .and_then(|mut it| it.elect_leaders().map(|()| it.world.slots[0].live.take()))
        {
            Ok(Some(live)) => live,
            failed => {
                return broken!(
                    "foreign-start",
                    format!("a foreign cluster did not start: {:?}", failed.err())
                );
            }
        };
        Ok(Some(Foreign { live, disk, setup, incarnation, by }))
    }

    /// Crashes a member, and lets a member of another cluster answer and dial from its address.
    pub(super) fn foreign_peer(&mut self, m: usize, for_us: u64) -> Checked {
        if self.slots[m].live.is_none() || self.slots[m].wiped {
            return Ok(());
        }
        self.crash(m, for_us, Fault::ForeignPeer);
        self.install_foreign(m, Fault::ForeignPeer)
    }

    /// Replaces a member's process with a foreign one while its streams are open and messages are
    /// in flight. The right member returns after `for_us`.
    pub(super) fn switch_in_mid_stream(&mut self, m: usize, for_us: u64) -> Checked {
        let slot = &mut self.slots[m];
        if slot.live.is_none() || slot.wiped || slot.armed_disk_fault.is_some() {
            return Ok(());
        }
        self.report.faults.fired(Fault::MidStream);
        slot.disk.kill_process();
        self.stop_process(m);
        self.schedule_restart(m, self.now_us + for_us);
        self.note(|| format!("{m} is replaced by a member of another cluster"));
        self.install_foreign(m, Fault::MidStream)
    }

    fn install_foreign(&mut self, m: usize, by: Fault) -> Checked {
        let Some(foreign) = self.start_foreign(m, by)? else { return Ok(()) };
        self.chaos.foreign.insert(m, foreign);
        for other in self.up() {
            self.check_foreign_handshake(other, m)?;
        }
        Ok(())
    }

    /// Checks that `member` and a member of another cluster refuse each other's handshake, in both
    /// directions. The foreign member is the one that has taken the address of member `at`.
    pub(super) fn check_foreign_handshake(&mut self, member: usize, at: usize) -> Checked {
        self.report.trace.word(1 + at as u64);
        // Read the member's own clock instead of the simulator's true time, because this time is
        // passed to its core. The two can differ a lot: after a pause of minutes, a slow clock is
        // seconds behind.
        let now_ms = self.slots[member].now_ms(self.now_us);
        let Some(foreign) = self.chaos.foreign.get(&at) else { return Ok(()) };
        let Some(live) = self.slots[member].live.as_mut() else { return Ok(()) };
        if let Err(why) = check_clusters_refuse_each_other(live, &foreign.live) {
            return broken!(
                "foreign-heard",
                format!("member {member} and the foreign member at address {at}: {why}")
            );
        }
        // Even if the handshake were bypassed, the core must refuse a frame with the wrong
        // incarnation (data directory ID).
        let (node, here) = (foreign.setup.node, live.identity().node);
        if live.recorded_incarnation(node).is_some() {
            let message = Message {
                group: GroupId::ROOT,
                from: node,
                to: here,
                term: Term(1 << 40),
                body: MessageBody::Heartbeat { commit: LogIndex(1), context: 0 },
            };
            let (before, refused) = (live.fingerprint(), live.frames_refused());
            let (from, incarnation) = (node, foreign.incarnation);
            let message = NodeMessage::Raft(vec![message]);
            live.handle(now_ms, Action::Frame { from, incarnation, message });
            ensure!(
                live.frames_refused() == refused + 1 && live.fingerprint() == before,
                "foreign-heard",
                "the core of member {member} accepted a frame from the foreign member at address \
                 {at}"
            );
        }
        let by = foreign.by;
        self.report.faults.mattered(by);
        Ok(())
    }

    /// Handles a frame that was sent to member `to`, but reaches the member of another cluster that
    /// has taken `to`'s address. Checks that the frame cannot be decoded as a handshake message, so
    /// that this foreign member would reject it.
    pub fn deliver_to_foreign(&mut self, to: usize, what: &NodeMessage) -> Checked {
        let Some(foreign) = self.chaos.foreign.get(&to) else { return Ok(()) };
        let frame = match what {
            NodeMessage::Raft(messages) => PeerFrame::Raft(messages.clone()),
            other => {
                let mut bytes = BytesMut::new();
                other.encode(&mut bytes);
                PeerFrame::Node(bytes.freeze())
            }
        };
        let mut payload = BytesMut::new();
        encode_peer_frame(&frame, &mut payload);
        let by = foreign.by;
        ensure!(
            decode_greeting(&payload.freeze()).is_err(),
            "foreign-heard",
            "member {to} accepted a stream that began without a handshake: {what:?}"
        );
        self.report.faults.mattered(by);
        Ok(())
    }

    /// Checks that member `m` rejects a peer with another cluster's ID, a caller that impersonates
    /// a peer, and messages with absurdly high terms.
    ///
    /// The wrong cluster ID is tested on message streams and bulk streams. Client requests need no
    /// such test because, as in etcd, they carry no cluster ID.
    pub(super) fn check_wrong_identities(&mut self, m: usize) -> Checked {
        let Some(live) = self.slots[m].live.as_ref() else { return Ok(()) };
        if self.slots[m].wiped {
            return Ok(());
        }
        self.report.faults.fired(Fault::OldId);
        if let Err(why) = check_wrong_cluster_id(live, FOREIGN_CLUSTER) {
            return broken!(
                "foreign-heard",
                format!("member {m}, contacted with another cluster's ID: {why}")
            );
        }
        if let Err(why) = check_impostors(live) {
            return broken!("liar-heard", format!("member {m}: {why}"));
        }
        self.check_impossible_terms(m)?;
        self.report.faults.mattered(Fault::OldId);
        Ok(())
    }

    /// Checks that the member ignores a peer's message whose term is absurdly high, far beyond what
    /// elections could have reached.
    fn check_impossible_terms(&mut self, m: usize) -> Checked {
        let now_ms = self.slots[m].now_ms(self.now_us);
        let live = self.live(m);
        let here = live.identity().node;
        let peers: Vec<_> = live.peers().collect();
        for from in peers {
            let Some(incarnation) = live.recorded_incarnation(from) else { continue };
            let own =
                live.raft_state(GroupId::ROOT).map_or(Term::ZERO, |raft_state| raft_state.term);
            if own == Term::ZERO {
                continue;
            }
            let before = live.fingerprint();
            for term in [own.0 + (1 << 40), 1 << 62, 1 << 63] {
                let vote =
                    MessageBody::Vote { last_index: LogIndex(1), last_term: own, forced: true };
                let heartbeat = MessageBody::Heartbeat { commit: LogIndex(1), context: 0 };
                let say =
                    |body| Message { group: GroupId::ROOT, from, to: here, term: Term(term), body };
                let message = NodeMessage::Raft(vec![say(vote), say(heartbeat)]);
                live.handle(now_ms, Action::Frame { from, incarnation, message });
            }
            ensure!(
                live.fingerprint() == before,
                "liar-heard",
                "member {m} followed {from} into a term that no member has reached"
            );
        }
        Ok(())
    }
}
