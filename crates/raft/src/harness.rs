//! The harness of the fuzz target `raft_replica`. It feeds arbitrary messages to one replica in
//! every role. The replica must never panic, its term must never decrease, committed entries must
//! stay, and it must vote at most once per term.

use crate::types::message::{RejectHint, SnapshotMeta};
use crate::types::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, GroupId, LogIndex, Message,
    MessageBody, NodeId, Term,
};
use crate::{Boot, Bounds, Config, Effect, Effects, Input, ReadFor, Replica, Role};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

const GROUP: GroupId = GroupId(1);

/// Runs the replica with the inputs that `data` chooses. Returns whether it was ever the leader.
pub fn fuzz_replica(data: &[u8]) -> bool {
    let mut fuzz = Fuzz::new(Draws::new(data));
    while !fuzz.draws.is_empty() {
        let input = if fuzz.draws.chance(1, 2) { Some(fuzz.message()) } else { fuzz.host() };
        if let Some(input) = input {
            fuzz.step(input);
            // Random leaders soon contradict each other, and the rest of the input would be ignored.
            fuzz.replica.forget_contradiction();
        }
    }
    fuzz.led
}

/// Reads a fuzzer's bytes as a sequence of choices. Once they are used up, every number is 0.
#[derive(Debug)]
pub struct Draws<'a>(&'a [u8]);

impl<'a> Draws<'a> {
    /// Creates choices from `data`.
    pub fn new(data: &'a [u8]) -> Draws<'a> {
        Draws(data)
    }

    /// Returns whether all bytes are used up.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a number in `0..bound`, from as few bytes as can express it.
    pub fn below(&mut self, bound: u64) -> u64 {
        let bits = u64::BITS - (bound - 1).leading_zeros();
        let count = bits.div_ceil(8) as usize;
        let (bytes, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)) % bound
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true for `numerator` of `denominator` inputs.
    pub fn chance(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    /// Returns one of `items`.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }
}

struct Fuzz<'a> {
    draws: Draws<'a>,
    replica: Replica,
    disk: BTreeMap<LogIndex, Entry>,
    /// The term and index of each append that the host has yet to report as persisted. The
    /// following fields, `held` to `installing`, hold the other effects that the host has yet to
    /// answer.
    persisting: VecDeque<(Term, LogIndex)>,
    held: VecDeque<Message>,
    applying: VecDeque<Entry>,
    reading: VecDeque<(ReadFor, LogIndex)>,
    wanted: VecDeque<NodeId>,
    installing: Option<SnapshotMeta>,
    /// The replica's vote in each term, to detect a second one.
    votes: BTreeMap<Term, NodeId>,
    /// The term of each entry that was emitted for applying, to detect its loss.
    committed: BTreeMap<LogIndex, Term>,
    led: bool,
}

impl<'a> Fuzz<'a> {
    fn new(mut draws: Draws<'a>) -> Fuzz<'a> {
        let encode_change = |_: &ConfChange| Bytes::from_static(b"change");
        let mut config = Config::new(NodeId(1), GROUP, draws.below(256), encode_change);
        config.election_ticks = 3;
        config.pre_vote = draws.chance(1, 2);
        config.check_quorum = draws.chance(1, 2);

        // The limits are small, so that a short input reaches them.
        config.bounds = Bounds {
            append_entries_max: 3,
            inflight_appends_max: 3,
            log_cache_bytes_max: 100,
            uncommitted_bytes_max: 300,
            apply_bytes_max: 100,
            reads_pending_max: 4,
            ..Bounds::default()
        };

        let voters = draws.between(0, 4);
        let conf = ConfState::of_voters((1..=voters).map(NodeId).collect());
        Fuzz {
            draws,
            replica: Replica::new(config, Boot { conf, ..Boot::default() }),
            disk: BTreeMap::new(),
            persisting: VecDeque::new(),
            held: VecDeque::new(),
            applying: VecDeque::new(),
            reading: VecDeque::new(),
            wanted: VecDeque::new(),
            installing: None,
            votes: BTreeMap::new(),
            committed: BTreeMap::new(),
            led: false,
        }
    }

    /// Returns a number that is usually near `center`, and sometimes an extreme value.
    fn near(&mut self, center: u64) -> u64 {
        match self.draws.below(20) {
            0 => 0,
            1 => u64::MAX - self.draws.below(3),
            2 => (1 << 62) - 1 + self.draws.below(3),
            3 => self.draws.below(u64::MAX),
            4..=11 => center,
            _ => center.saturating_add(self.draws.below(4)).saturating_sub(2),
        }
    }

    /// Returns a term for a random message, usually the replica's own. If it were often newer, the
    /// replica would keep changing terms and never handle messages from an established leader.
    fn term(&mut self) -> Term {
        let own = self.replica.term().0;
        Term(match self.draws.below(30) {
            0 => self.near(own).min(own + 5),
            1 => self.near(own.saturating_sub(1)),
            _ => own,
        })
    }

    fn index(&mut self) -> LogIndex {
        let centers = [self.replica.last().0, self.replica.commit().0, self.replica.applied().0];
        let center = centers[self.draws.below(3) as usize];
        LogIndex(self.near(center))
    }

    /// Returns an index and a term, which usually match if the log has an entry at that index.
    fn place(&mut self) -> (LogIndex, Term) {
        let index = self.index();
        match self.replica.log_term(index) {
            Some(term) if self.draws.chance(4, 5) => (index, term),
            _ => (index, self.term()),
        }
    }

    fn node(&mut self) -> NodeId {
        NodeId(self.draws.below(6))
    }

    /// Returns entries that usually continue a log after `prev`, but may have gaps or any term.
    fn entries(&mut self, prev: LogIndex, prev_term: Term) -> Vec<Entry> {
        let (mut index, mut term) = (prev, prev_term);
        let mut entries = Vec::new();
        for _ in 0..self.draws.below(5) {
            let is_stray = self.draws.chance(1, 20);
            index = LogIndex(if is_stray { self.near(index.0) } else { index.0.wrapping_add(1) });
            if self.draws.chance(1, 4) {
                term = self.term();
            }

            let kind = match self.draws.below(4) {
                0 => EntryKind::Empty,
                1 => EntryKind::ConfChange,
                _ => EntryKind::Command,
            };
            entries.push(Entry { term, index, kind, data: Bytes::from_static(b"data") });
        }
        entries
    }

    fn nodes(&mut self) -> Vec<NodeId> {
        (0..self.draws.below(4)).map(|_| self.node()).collect()
    }

    fn conf(&mut self) -> ConfState {
        let mut conf = ConfState::of_voters(self.nodes());
        if self.draws.chance(1, 4) {
            conf.learners = self.nodes();
            conf.voters_outgoing = self.nodes();
            conf.auto_leave = self.draws.chance(1, 2);
        }
        conf
    }

    fn body(&mut self) -> MessageBody {
        let (index, term) = self.place();
        let flag = self.draws.chance(1, 2);
        let number = self.draws.below(6);

        match self.draws.below(23) {
            0 => MessageBody::PreVote { last_index: index, last_term: term },
            1 => MessageBody::PreVoteReply { granted: flag },
            2 => MessageBody::Vote { last_index: index, last_term: term, forced: flag },
            3 | 4 => MessageBody::VoteReply { granted: flag },
            5..=10 => {
                let entries = self.entries(index, term);
                let commit = self.index();
                MessageBody::Append { prev_index: index, prev_term: term, commit, entries }
            }
            11 | 12 => {
                let hint = RejectHint { index: self.index(), term: self.term() };
                MessageBody::AppendReply { index, reject: flag.then_some(hint) }
            }
            13 => {
                // Rarely allow a commit index past the end of the log. The replica takes it as
                // proof that its disk lost entries, and stops taking part permanently.
                let last = if self.draws.chance(1, 500) { index } else { self.replica.last() };
                MessageBody::Heartbeat { commit: index.min(last), context: number }
            }
            14 => MessageBody::HeartbeatReply { context: number },
            15 => MessageBody::Snapshot { meta: SnapshotMeta { index, term, conf: self.conf() } },
            16 => MessageBody::SnapshotRefused { index },
            17 => MessageBody::TimeoutNow,
            18 => MessageBody::Propose { data: vec![Bytes::from_static(b"p"); number as usize] },
            19 => MessageBody::ReadIndex { context: number },
            20 => MessageBody::ReadIndexReply { context: number, index },
            21 => MessageBody::Forgotten { last: index },
            _ => MessageBody::Committed { index, term },
        }
    }

    fn message(&mut self) -> Input {
        let stray = self.draws.chance(1, 50);
        Input::Message(Message {
            group: if stray { GroupId(7) } else { GROUP },
            from: self.node(),
            to: if stray { self.node() } else { NodeId(1) },
            term: self.term(),
            body: self.body(),
        })
    }

    /// Returns a random input that a correct host could send next.
    fn host(&mut self) -> Option<Input> {
        Some(match self.draws.below(16) {
            0..=2 => Input::Tick,
            3 => Input::Propose { term: Term::ZERO, data: vec![Bytes::from_static(b"own")] },
            4 => {
                let kinds =
                    [ConfChangeKind::AddVoter, ConfChangeKind::AddLearner, ConfChangeKind::Remove];
                let kind = self.draws.pick(&kinds);
                let changes = vec![(kind, self.node())];
                Input::ProposeConfChange(ConfChange { changes, ..ConfChange::default() })
            }
            5 => Input::ReadIndex { context: self.draws.below(u64::MAX) },
            6 => Input::Transfer(self.node()),
            7 => {
                let hurry = Input::Hurry { ticks: self.draws.below(3) as u32 };
                let wake = Input::Wake { silent_ticks: 3, is_proposing: false };
                let inputs = [Input::Campaign, Input::Rest, wake, hurry];
                inputs[self.draws.below(4) as usize].clone()
            }
            8 | 9 => {
                let (term, index) = self.persisting.pop_front()?;
                Input::Persisted { term, index }
            }
            10 | 11 => Input::Message(self.held.pop_front()?),
            12 => {
                let entry = self.applying.pop_front()?;
                let index = entry.index;
                match entry.kind {
                    EntryKind::ConfChange => {
                        let changes = vec![(ConfChangeKind::AddVoter, self.node())];
                        let change = ConfChange { changes, ..ConfChange::default() };
                        let change = self.draws.chance(1, 2).then_some(change);
                        Input::ConfApplied { index, change }
                    }
                    _ => Input::Applied { index },
                }
            }
            13 => {
                let (purpose, from) = self.reading.pop_front()?;
                let entries = self.disk.range(from..).take(2).map(|(_, e)| e.clone()).collect();
                Input::EntriesRead { purpose, from, entries }
            }
            14 => match self.installing.take() {
                Some(meta) if self.draws.chance(1, 2) => {
                    self.applying.clear();
                    Input::SnapshotInstalled { meta }
                }
                Some(meta) => Input::SnapshotRefused { index: meta.index },
                None => Input::Unreachable(self.node()),
            },
            _ => match self.wanted.pop_front() {
                Some(to) if self.draws.chance(1, 2) => {
                    let index = self.replica.applied();
                    let term = self.replica.log_term(index)?;
                    let conf = self.replica.status().conf;
                    Input::SnapshotReady { to, meta: SnapshotMeta { index, term, conf } }
                }
                Some(to) => Input::SnapshotFailed { to },
                None => Input::Trim { index: self.replica.applied() },
            },
        })
    }

    /// Steps the replica, checks its invariants, and queues the effects that the host must answer.
    fn step(&mut self, input: Input) {
        let (term, commit) = (self.replica.term(), self.replica.commit());
        let mut fx = Effects::new();
        self.replica.step(input, &mut fx);

        assert!(self.replica.term() >= term, "the term fell");
        assert!(self.replica.commit() >= commit, "the commit index fell");
        self.led |= self.replica.role() == Role::Leader;

        for effect in fx.drain() {
            match effect {
                Effect::SaveHardState(hard) if !hard.vote.is_none() => {
                    let vote = *self.votes.entry(hard.term).or_insert(hard.vote);
                    assert_eq!(vote, hard.vote, "a second vote");
                }
                Effect::Append(entries) => {
                    let last = entries.last().expect("never empty");
                    self.persisting.push_back((last.term, last.index));
                    self.disk.split_off(&entries[0].index);
                    self.disk.extend(entries.into_iter().map(|entry| (entry.index, entry)));
                }
                Effect::SendOncePersisted(message) if message.to == NodeId(1) => {
                    self.held.push_back(message);
                }
                Effect::Send(message) => assert_ne!(message.to, NodeId(1)),
                Effect::Apply(entries) => {
                    for entry in entries {
                        self.committed.insert(entry.index, entry.term);
                        self.applying.push_back(entry);
                    }
                }
                Effect::ReadEntries { purpose, from, .. } => {
                    self.reading.push_back((purpose, from));
                }
                Effect::MakeSnapshot { to } => self.wanted.push_back(to),
                Effect::InstallSnapshot { meta, .. } => self.installing = Some(meta),
                _ => {}
            }
        }

        for (&index, &term) in self.committed.range(self.replica.log_start().0.next()..) {
            let now = self.replica.log_term(index);
            assert_eq!(now, Some(term), "what was committed at {index} is gone");
        }
    }
}
