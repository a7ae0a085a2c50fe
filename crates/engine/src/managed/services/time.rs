//! Reads the other members' clocks, reports those that are far off, and resets the time.

use super::message::PeerMessage;
use super::release_waiting;
use crate::core::{Admission, Core};
use crate::effects::action::Token;
use crate::managed::clock::Reading;
use crate::managed::{Command, Managed, Operation, RequestError, Stamp};
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, NodeId};
use quorate_raft::Replica;
use std::collections::BTreeMap;

/// A wall clock is logged if it differs from the replicated time by this much more than a reading can be late.
const FAR_OFF_MS: u64 = 2_000;
const WARNING_INTERVAL_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    started_ms: Option<u64>,
    ask_at_ms: u64,
    /// When to log the clocks that are far off, while there are any.
    warn_at_ms: Option<u64>,
}

pub(super) fn tick(core: &mut Core<Managed>) {
    if !core.extension.machine_type.may_stamp() {
        return;
    }

    let now_ms = core.now_ms();
    let election_ms = core.config().election_ms();
    let root = core.root().clone();
    let schedule = &mut core.extension.schedule;
    schedule.started_ms.get_or_insert(now_ms);
    let is_due = now_ms >= schedule.ask_at_ms;
    if is_due {
        schedule.ask_at_ms = now_ms + election_ms;
    }

    for &id in root.members.keys() {
        if id != core.config().node && (is_due || !core.extension.clock.peers.contains_key(&id)) {
            core.send_extension(id, PeerMessage::AskClock(core.request_id(now_ms)).encode());
        }
    }

    if is_due {
        core.extension.clock.peers.retain(|id, _| root.members.contains_key(id));
        review(core);
        warn(core);
    }
}

/// Returns this member's clocks as times.
pub(super) fn read(core: &mut Core<Managed>) -> Reading {
    let now_ms = core.now_ms();
    core.extension.clock.own(now_ms).shifted(now_ms as i64)
}

/// Records the answer to the request that was sent at `asked_ms`. A late one is only better than none.
pub(super) fn answered(core: &mut Core<Managed>, from: NodeId, asked_ms: u64, reading: Reading) {
    let now_ms = core.now_ms();
    let round_trip_ms = now_ms.saturating_sub(asked_ms);
    let is_late = round_trip_ms > core.config().election_ms();
    let clock = &mut core.extension.clock;
    if is_late && clock.peers.contains_key(&from) {
        return;
    }

    let was_unknown = clock.agreed_offset_ms.is_none();
    clock.record(from, reading.shifted(-(now_ms as i64)), round_trip_ms);
    review(core);
    if was_unknown {
        release_waiting(core);
    }
}

fn agree(core: &mut Core<Managed>) -> Option<i64> {
    let now_ms = core.now_ms();
    let own = core.extension.clock.own(now_ms);
    let agreed = core.extension.clock.agree(core.root(), (core.config().node, own));
    // Release 0.3.0 does not answer.
    agreed.or((core.root().version == ClusterVersion::V3).then_some(own.vote_ms))
}

pub(super) fn review(core: &mut Core<Managed>) {
    core.extension.clock.agreed_offset_ms = agree(core);
}

/// Returns whether a command for `group` can get a time. A group with a quorum of its own must keep
/// working without the other members. Its time then runs on from the last one that was applied.
pub(super) fn is_known(core: &Core<Managed>, group: GroupId) -> bool {
    let has_waited = |started_ms| core.now_ms() >= started_ms + core.config().election_ms();
    let is_placed = core.root().catalogue.placement(group).is_some();
    let has_own_quorum = |it: &Replica| it.leads_alone() || is_placed && !it.leader().is_none();

    core.extension.clock.agreed_offset_ms.is_some()
        || core.root().version < ClusterVersion::V3
        || core.replica(group).is_some_and(has_own_quorum)
            && core.extension.schedule.started_ms.is_some_and(has_waited)
}

/// Returns the stamp for a command that is proposed now.
pub(super) fn stamp(core: &mut Core<Managed>, has_time: bool) -> Stamp {
    let stamp = Stamp { version: core.extension.active, ..Stamp::NONE };
    if !has_time {
        return stamp;
    }
    if core.extension.clock.agreed_offset_ms.is_none() {
        review(core);
    }
    let clock = &core.extension.clock;
    Stamp { epoch: clock.epoch, time_ms: clock.now_ms(core.now_ms()), ..stamp }
}

/// Returns how far each member's wall clock is ahead of the replicated time.
pub(super) fn offsets_ms(core: &Core<Managed>) -> BTreeMap<NodeId, i64> {
    let clock = &core.extension.clock;
    let peers = clock.peers.iter().map(|(id, reading)| (*id, reading.wall_ms));
    let all = peers.chain([(core.config().node, clock.wall_offset_ms)]);
    all.filter_map(|(id, wall_ms)| Some((id, wall_ms.saturating_sub(clock.agreed_offset_ms?))))
        .collect()
}

fn warn(core: &mut Core<Managed>) {
    let now_ms = core.now_ms();
    let mut offsets = offsets_ms(core);
    offsets.retain(|_, offset_ms| {
        offset_ms.unsigned_abs() >= FAR_OFF_MS + core.config().election_ms()
    });

    let warn_at_ms = &mut core.extension.schedule.warn_at_ms;
    warn_at_ms.take_if(|_| offsets.is_empty());
    // Wait for the next readings, because the first may have been late.
    if !offsets.is_empty() && now_ms >= *warn_at_ms.get_or_insert(now_ms + 1) {
        *warn_at_ms = Some(now_ms + WARNING_INTERVAL_MS);
        for (member, offset_ms) in offsets {
            tracing::warn!(
                %member,
                offset_ms,
                "a member's clock is far from the replicated time. Set that clock, or call \
                 `Node::reset_time` if most clocks are behind although they are right"
            );
        }
    }
}

/// Proposes the first entry of a new epoch, with the time of the wall clocks.
pub(super) fn reset(core: &mut Core<Managed>, token: Token) {
    let epoch = core.extension.clock.epoch.saturating_add(1);
    let now_ms = core.now_ms();
    let tolerance_ms = FAR_OFF_MS + core.config().election_ms();
    let own = (core.config().node, core.extension.clock.own(now_ms));
    let agreed = core.extension.clock.agree_on_wall(core.root(), own, tolerance_ms);

    let checked =
        core.check_open(GroupId::ROOT).and_then(|()| core.check_version(ClusterVersion::V4));
    match checked.map_err(Into::into).and(agreed.ok_or(RequestError::ClocksDisagree)) {
        Ok(offset_ms) => {
            let time_ms = now_ms.saturating_add_signed(offset_ms).max(1);
            let stamp = Stamp { epoch, time_ms, ..stamp(core, false) };
            let command = Command { stamp, operation: Operation::Advance };
            core.propose(GroupId::ROOT, token, &command, Admission::default());
        }
        Err(error) => core.respond(token, Err(error)),
    }
}
