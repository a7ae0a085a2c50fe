//! What every simulated client has, whatever it asks for.

use crate::kit::seed;
use crate::plan::Plan;
use quorate_engine::types::GroupId;
use quorate_raft::types::prng::Prng;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

pub type CallId = u64;

/// An outstanding call.
#[derive(Clone, Debug)]
pub struct Open<C> {
    pub group: GroupId,
    pub member: usize,
    pub began_us: u64,
    pub call: Arc<C>,
}

impl<C> Open<C> {
    /// Like `clone`, for any kind of call.
    pub fn share(&self) -> Open<C> {
        Open { call: self.call.clone(), ..*self }
    }
}

/// Calls made after fault injection has ended are numbered from this offset.
pub const LATE_CALLS: u64 = 1_000_000;

pub struct ClientState<C> {
    pub member: usize,
    key: u64,
    calls: u64,
    late_calls: u64,
    pub rng: Prng,
    /// The sequence number of the current call. Each value that the client writes contains this
    /// number and `values`, a counter that restarts with each call. Values are therefore unique,
    /// and do not depend on earlier calls.
    pub nth: u64,
    pub values: u64,
    /// The outstanding calls, and where each was sent.
    pub open: BTreeMap<CallId, Open<C>>,
    /// The most calls that may be outstanding.
    pub pipeline: usize,
    /// Whether the pipeline is full, so that the next call waits for an outstanding call to end.
    pub waits: bool,
}

impl<C> ClientState<C> {
    pub fn new(plan: &Plan, id: u64) -> Self {
        let purpose = format!("client-{id}");
        let (mut rng, key) = (plan.stream(&purpose), plan.name.key(&purpose));
        let (member, open) = (rng.below(plan.members as u64) as usize, BTreeMap::new());
        Self {
            member,
            key,
            calls: 0,
            late_calls: 0,
            rng,
            nth: 0,
            values: 0,
            open,
            pipeline: plan.pipeline,
            waits: false,
        }
    }

    /// Reseeds the client's random generator for its next call. Returns the call's sequence number
    /// and the new seed, which is derived from that number.
    ///
    /// In the replay of a recorded run, `replayed` supplies both. `acting` is false once fault
    /// injection has ended, and calls made from then on have a separate range of numbers.
    pub fn reseed_for_next(&mut self, replayed: Option<(u64, u64)>, acting: bool) -> (u64, u64) {
        let place = if acting { &mut self.calls } else { &mut self.late_calls };
        *place += 1;
        let place = if acting { *place } else { *place + LATE_CALLS };
        let (nth, word) = replayed.unwrap_or_else(|| (place, seed::at(self.key, place)));
        self.rng = Prng::new(word);
        (self.nth, self.values) = (nth, 0);
        (nth, word)
    }

    /// Returns whether the client is still waiting for the response to `call`.
    pub fn waits_for(&self, call: CallId) -> bool {
        self.open.contains_key(&call)
    }

    /// Returns a random pause between two calls.
    pub fn think_us(&mut self, plan: &Plan) -> u64 {
        // Occasionally pause for a long time, so that the client's next calls use outdated
        // state.
        if self.rng.chance(1, 300) {
            return 3 * crate::plan::SECOND;
        }
        if plan.is_small() {
            return 1 + self.rng.below(3) * plan.think_us;
        }
        1 + self.rng.below(2 * plan.think_us)
    }

    /// Switches to another member, chosen at random from `known`.
    pub fn switch_member(&mut self, known: &[usize]) {
        let others: Vec<usize> = known.iter().copied().filter(|m| *m != self.member).collect();
        if !others.is_empty() {
            self.member = others[self.rng.below(others.len() as u64) as usize];
        }
    }
}
