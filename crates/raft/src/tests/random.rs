//! Random histories with lost, duplicated and reordered messages, crashes that lose unsynced
//! writes, snapshots, trims and membership changes. `safety` checks every step. At the end the
//! faults stop, and the cluster must converge.

use super::cluster::{Cluster, Disk, GROUP, decode_change, encode_change};
use crate::types::prng::Prng;
use crate::types::{ConfState, NodeId, Term};
use crate::{Bounds, Config, Input, Role};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Number of nodes in a history, including those that are not members.
const NODES: u64 = 5;

struct Run {
    cluster: Cluster,
    rng: Prng,
    proposals: u64,
    contexts: u64,
    /// Nodes that are partitioned from all others.
    cut: Vec<NodeId>,
    /// Whether nodes campaign often, which produces many short leaderships.
    campaigns_often: bool,
    /// Nodes that are stopped permanently.
    gone: Vec<NodeId>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = Prng::new(seed);
        let voters = rng.between(1, NODES);
        let conf = ConfState::of_voters((1..=voters).map(NodeId).collect());
        let pre_vote = rng.chance(3, 4);
        let check_quorum = rng.chance(3, 4);
        let small = rng.chance(1, 2);
        let campaigns_often = rng.chance(1, 3);
        let mut cluster = Cluster::default();
        for id in 1..=NODES {
            let mut config = Config::new(NodeId(id), GROUP, rng.next_u64(), encode_change);
            config.election_ticks = 5;
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;
            if small {
                config.bounds = Bounds {
                    append_entries_max: 2,
                    inflight_appends_max: 3,
                    inflight_bytes_max: 200,
                    log_cache_bytes_max: 100,
                    uncommitted_bytes_max: 400,
                    apply_bytes_max: 80,
                    reads_pending_max: 5,
                    ..Bounds::default()
                };
            }
            let initial_member = || Disk::initial_member(conf.clone());
            cluster.add(config, if id <= voters { initial_member() } else { Disk::default() });
            if rng.chance(1, 2) {
                cluster.node_mut(NodeId(id)).tail_max = 2;
            }
        }
        Run {
            cluster,
            rng,
            proposals: 0,
            contexts: 0,
            cut: Vec::new(),
            campaigns_often,
            gone: Vec::new(),
        }
    }

    fn random_node(&mut self) -> NodeId {
        NodeId(self.rng.between(1, NODES))
    }

    /// Picks a random node, usually a leader, as the target of a request.
    fn likely_leader(&mut self) -> NodeId {
        let leads = |id: &NodeId| {
            let node = self.cluster.node(*id);
            node.is_up() && node.replica().role() == Role::Leader
        };
        let leaders: Vec<NodeId> = (1..=NODES).map(NodeId).filter(leads).collect();
        if leaders.is_empty() || self.rng.chance(1, 5) {
            return self.random_node();
        }
        leaders[self.rng.below(leaders.len() as u64) as usize]
    }

    fn deliver_some(&mut self) {
        if self.cluster.net.is_empty() {
            return;
        }
        // Deliver mostly in order, and sometimes a random message.
        let at = match self.rng.chance(1, 4) {
            true => self.rng.below(self.cluster.net.len() as u64) as usize,
            false => 0,
        };
        let message = self.cluster.net.remove(at).expect("in range");
        if self.cut.contains(&message.from) || self.cut.contains(&message.to) {
            return;
        }
        if self.rng.chance(1, 30) {
            return;
        }
        if self.rng.chance(1, 30) {
            self.cluster.net.push_back(message.clone());
        }
        self.cluster.deliver(message);
    }

    fn fault_or_request(&mut self) {
        let id = self.random_node();
        if !self.cluster.node(id).is_up() {
            if self.rng.chance(1, 3) {
                self.cluster.restart(id);
            }
            return;
        }
        match self.rng.below(100) {
            0..=2 => {
                let kept = self.rng.below(4) as usize;
                self.cluster.crash(id, kept);
            }
            3..=5 => self.cut = vec![id],
            6..=10 => self.cut.clear(),
            11..=20 => {
                if self.cluster.checkpoint(id) && self.rng.chance(2, 3) {
                    let index = self.cluster.node(id).disk.store.index;
                    self.cluster.step(id, Input::Trim { index });
                }
            }
            21..=24 => {
                let to = self.random_node();
                let from = self.likely_leader();
                if self.cluster.node(from).is_up() {
                    self.cluster.step(from, Input::Transfer(to));
                }
            }
            25..=27 => {
                let peer = self.random_node();
                self.cluster.step(id, Input::Unreachable(peer));
            }
            28 => {
                let ticks = self.rng.below(6) as u32;
                let hurry = match ticks.checked_sub(3) {
                    Some(ticks) => Input::LeaderLost { ticks },
                    None => Input::Hurry { ticks },
                };
                let input = if self.rng.chance(1, 2) { Input::Campaign } else { hurry };
                self.cluster.step(id, input);
            }
            29..=40 => {
                // Half of the time, prefer a node that believes it is the leader. That also sends
                // reads to deposed leaders.
                let id = if self.rng.chance(1, 2) { self.likely_leader() } else { id };
                if self.cluster.node(id).is_up() {
                    self.contexts += 1;
                    self.cluster.step(id, Input::ReadIndex { context: self.contexts });
                }
            }
            41..=50 => self.change_membership(),
            _ => self.propose(),
        }
    }

    fn propose(&mut self) {
        let to = self.likely_leader();
        if self.cluster.node(to).is_up() {
            let count = self.rng.between(1, 3);
            let data = (0..count)
                .map(|_| {
                    self.proposals += 1;
                    Bytes::from(format!("p{}", self.proposals))
                })
                .collect();
            self.cluster.step(to, Input::Propose { term: Term::ZERO, data });
        }
    }

    fn change_membership(&mut self) {
        let to = self.likely_leader();
        if !self.cluster.node(to).is_up() {
            return;
        }
        let mut words = Vec::new();
        for _ in 0..self.rng.between(0, 3) {
            let sign = ["+", "+", "~", "-"][self.rng.below(4) as usize];
            words.push(format!("{sign}{}", self.random_node()));
        }
        if self.rng.chance(1, 2) {
            words.push("auto".to_string());
        }
        let change = decode_change(&words.join(" "));
        self.cluster.step(to, Input::ProposeConfChange(change));
    }

    fn chaos(&mut self) {
        let id = self.random_node();
        let choice = self.rng.below(100);
        if choice < 40 {
            return self.deliver_some();
        }
        if choice >= 92 {
            return self.fault_or_request();
        }
        if !self.cluster.node(id).is_up() {
            return;
        }
        if self.campaigns_often && self.rng.chance(1, 60) {
            self.cluster.step(id, Input::Campaign);
        }
        match choice {
            40..=64 => {
                let count = self.rng.between(1, 3) as usize;
                let each = self.rng.chance(1, 2);
                self.cluster.persist(id, count, each);
            }
            65..=76 => self.cluster.step(id, Input::Tick),
            77..=83 => {
                let count = self.rng.between(1, 4) as usize;
                self.cluster.apply(id, count);
            }
            84..=87 => {
                let count = self.rng.between(1, 3) as usize;
                self.cluster.read_log(id, count);
            }
            88..=89 => {
                let works = self.rng.chance(4, 5);
                self.cluster.pin(id, works);
            }
            _ => {
                let works = self.rng.chance(3, 4);
                self.cluster.install(id, works);
            }
        }
    }

    /// Runs one fault-free round: every node ticks, all messages arrive and all writes complete.
    fn fault_free_round(&mut self) {
        let alive = |id: &NodeId| !self.gone.contains(id);
        let alive: Vec<NodeId> = (1..=NODES).map(NodeId).filter(alive).collect();
        for &id in &alive {
            if !self.cluster.node(id).is_up() {
                self.cluster.restart(id);
            }
            self.cluster.step(id, Input::Tick);
        }
        for _ in 0..30 {
            while let Some(message) = self.cluster.net.pop_front() {
                self.cluster.deliver(message);
            }
            for &id in &alive {
                self.cluster.persist(id, usize::MAX, true);
                self.cluster.read_log(id, usize::MAX);
                self.cluster.apply(id, usize::MAX);
                self.cluster.pin(id, true);
                self.cluster.install(id, true);
            }
        }
    }

    /// Returns true if every member of the leader's configuration has applied all entries.
    fn agrees(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let leader = self.cluster.node(leader).replica();
        let status = leader.status();
        let state = &self.cluster.node(leader.id()).state;
        status.commit == status.last
            && status.commit == status.persisted
            && !status.conf.is_joint() | !status.conf.auto_leave
            && status.conf.members().iter().all(|id| {
                self.cluster.node(*id).state == *state
                    && self.cluster.node(*id).replica().leader() == leader.id()
            })
    }
}

fn run(seed: u64, steps: u64, notes: &mut BTreeMap<&'static str, u64>) {
    let mut run = Run::new(seed);
    for _ in 0..steps {
        run.chaos();
    }
    run.cut.clear();
    let mut rounds = 0;
    while rounds == 0 || !run.agrees() {
        run.fault_free_round();
        rounds += 1;
        assert!(rounds < 300, "no agreement after {rounds} fault-free rounds:{}", run.describe());
    }
    // Stop the nodes that are no longer members, as a real host would. A node that never learned of
    // its removal could otherwise campaign forever.
    let members = run.members();
    run.gone = (1..=NODES).map(NodeId).filter(|id| !members.contains(id)).collect();
    for id in run.gone.clone() {
        run.cluster.crash(id, 0);
    }
    // Run enough ticks for any leadership transfer to end and any forwarded read to time out.
    for _ in 0..12 {
        run.fault_free_round();
    }
    assert!(run.is_quiet(), "it takes no proposal to become quiet:{}", run.describe());
    // Without faults, the cluster commits a proposal and then becomes quiet.
    let before = run.cluster.safety.newest_commit();
    run.propose_to_leader();
    for _ in 0..3 {
        run.fault_free_round();
    }
    assert!(run.agrees(), "a fault-free cluster disagrees:{}", run.describe());
    assert!(run.cluster.safety.newest_commit() > before, "a fault-free cluster takes a proposal");
    assert!(run.is_quiet(), "a fault-free cluster is quiet");
    for (name, count) in &run.cluster.notes {
        *notes.entry(name).or_default() += count;
    }
}

impl Run {
    fn leader(&self) -> Option<NodeId> {
        let up = self.cluster.nodes.values().filter(|node| node.is_up());
        let leaders = up.map(|node| node.replica()).filter(|r| r.role() == Role::Leader);
        leaders.max_by_key(|replica| replica.term()).map(|replica| replica.id())
    }

    fn is_quiet(&self) -> bool {
        self.members().iter().all(|id| self.cluster.node(*id).replica().is_quiet(|_| true))
    }

    fn describe(&self) -> String {
        let up = self.cluster.nodes.values().filter(|node| node.is_up());
        up.map(|node| format!("\n{:?}", node.replica().status())).collect()
    }

    fn members(&self) -> Vec<NodeId> {
        let leader = self.leader().expect("agreed");
        self.cluster.node(leader).replica().status().conf.members()
    }

    fn propose_to_leader(&mut self) {
        let leader = self.leader().expect("agreed");
        let data = vec![Bytes::from_static(b"at last")];
        self.cluster.step(leader, Input::Propose { term: Term::ZERO, data });
    }
}

/// Runs one seed and prints it on failure. `QUORATE_RAFT_SEED=<seed>` reruns only that seed.
fn run_named(seed: u64, steps: u64, notes: &mut BTreeMap<&'static str, u64>) {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(seed, steps, notes)));
    if let Err(panic) = result {
        eprintln!("failing history: QUORATE_RAFT_SEED={seed}");
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn histories_are_safe_and_end_well() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let mut notes = BTreeMap::new();
    if let Some(seed) = number("QUORATE_RAFT_SEED") {
        return run_named(seed, 3000, &mut notes);
    }
    // Seed 4761 is included because it produces a leader that never gets to send its last commit
    // index to the followers.
    for seed in (0..number("QUORATE_RAFT_RUNS").unwrap_or(600)).chain([4761]) {
        run_named(seed, 3000, &mut notes);
    }
    // Check that the histories covered the events that they are meant to exercise.
    for name in [
        "AppendRefused",
        "AutoLeave",
        "CampaignLost",
        "FastForward",
        "NoCampaign",
        "Probing",
        "Replicating",
        "SnapshotIgnored",
        "SnapshotInstalled",
        "SteppedDown",
        "TransferAborted",
        "TransferStarted",
        "Truncated",
        "Unserved",
        "VoteIgnored",
        "VoteRefused",
    ] {
        assert!(notes.contains_key(name), "no history met {name}: {notes:?}");
    }
    assert!(!notes.contains_key("BadMessage"), "correct peers send no bad messages: {notes:?}");
}
