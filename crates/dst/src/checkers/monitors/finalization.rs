//! Checks that a member begins to finalize an upgrade, or takes part in that, only under the
//! conditions in docs/operate/upgrade.md.

use crate::checkers::invariants::control::control;
use crate::ensure;
use crate::kit::raft::Checked;
use quorate_engine::core::action::Token;
use quorate_engine::core::upgrade::UpgradeConfig;
use quorate_engine::types::NodeId;
use quorate_engine::types::version::ClusterVersion;
use std::collections::BTreeMap;

/// A peer counts as running for this many election timeouts after its last report.
const RUNNING_ELECTIONS: u64 = 2;

/// What a member has heard from one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peer {
    pub supported: Option<ClusterVersion>,
    pub holds: bool,
    pub reported_ms: Option<u64>,
}

/// A member's settings and view of the cluster after an action.
pub struct Situation {
    pub config: UpgradeConfig,
    pub now_ms: u64,
    pub election_ms: u64,
    pub others: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub struct Finalization {
    pub peers: BTreeMap<NodeId, Peer>,
    /// The newest version for which this process may prepare its data directory.
    pub permitted: ClusterVersion,
    /// The newest version that the member has reported, and that its disk was seen to require.
    pub verified: ClusterVersion,
    /// The operator's unanswered requests, and since when there have been any.
    requests: Vec<Token>,
    asked_ms: u64,
    /// Whether all members have responded since then. One that is added afterwards need not.
    all_responded: bool,
    /// Since when all members have run the new release without holding the version.
    ready_ms: Option<u64>,
    /// Whether the member may coordinate a finalization in this iteration, on request or by itself.
    may_on_request: bool,
    may_by_itself: bool,
}

impl Finalization {
    pub fn on_request(&mut self, now_ms: u64, token: Token) {
        if self.requests.is_empty() {
            (self.asked_ms, self.all_responded) = (now_ms, false);
        }
        self.requests.push(token);
    }

    /// Ends the request with this token, and returns whether it was one to finalize.
    pub fn on_answer(&mut self, token: Token) -> bool {
        self.requests
            .iter()
            .position(|it| *it == token)
            .map(|at| self.requests.remove(at))
            .is_some()
    }

    /// Works out what the member may do after an action.
    pub fn review(&mut self, situation: &Situation, is_tick: bool) {
        let &Situation { config, now_ms, election_ms, ref others } = situation;
        let peers = || others.iter().map(|id| self.peers.get(id).copied().unwrap_or_default());
        let all_upgraded = peers().all(|it| it.supported >= Some(config.supported));
        let is_rolled_back = peers().any(|it| it.supported.is_some_and(|it| it < config.supported));
        let all_reported = |since_ms| peers().all(|it| it.reported_ms >= Some(since_ms));
        // A member reads its clock for the delay only at a tick.
        if is_tick || is_rolled_back {
            let is_ready = all_upgraded && !config.hold && !peers().any(|it| it.holds);
            self.ready_ms = is_ready.then_some(self.ready_ms.unwrap_or(now_ms));
        }
        self.all_responded |= all_reported(self.asked_ms);
        self.may_on_request |= !self.requests.is_empty() && all_upgraded && self.all_responded;
        self.may_by_itself |=
            self.ready_ms.is_some_and(|ms| now_ms - ms >= config.finalize_after_ms)
                && all_reported(now_ms.saturating_sub(RUNNING_ELECTIONS * election_ms));
    }

    /// Checks the member's request that others prepare. `has_led` says whether it was the root
    /// group's leader in this iteration.
    pub fn check_coordinates(&self, m: usize, is_automatic: bool, has_led: bool) -> Checked {
        ensure!(
            if is_automatic { self.may_by_itself && has_led } else { self.may_on_request },
            "finalized-early",
            "member {m} begins to finalize (automatically: {is_automatic}, as the leader: {has_led}), but it knows only {self:?}"
        );
        Ok(())
    }

    /// Checks the member's decision to prepare its own data directory.
    pub fn check_prepares(&mut self, m: usize, version: ClusterVersion, has_led: bool) -> Checked {
        if version > self.permitted {
            self.check_coordinates(m, !self.may_on_request, has_led)?;
            self.permitted = version;
        }
        Ok(())
    }

    pub fn end_iteration(&mut self) {
        (self.may_on_request, self.may_by_itself) = (false, false);
    }
}

pub(super) fn self_check() {
    let (id, supported) = (NodeId(2), Some(ClusterVersion::LATEST));
    let mut config = UpgradeConfig::default();
    config.finalize_after_ms = 500;
    let check = |holds, reported_ms, is_asked, now_ms| {
        let mut monitor = Finalization::default();
        monitor.peers.insert(id, Peer { supported, holds, reported_ms: Some(reported_ms) });
        if is_asked {
            monitor.on_request(400, Token(1));
        }
        for now_ms in [0, now_ms] {
            monitor.review(&Situation { config, now_ms, election_ms: 100, others: vec![id] }, true);
        }
        monitor.check_prepares(0, ClusterVersion::LATEST, true)
    };
    control("finalized-early", |corrupt| check(corrupt, 450, false, 500));
    control("finalized-early", |corrupt| check(false, 450, false, 500 - u64::from(corrupt)));
    control("finalized-early", |corrupt| check(true, if corrupt { 350 } else { 450 }, true, 500));
}
