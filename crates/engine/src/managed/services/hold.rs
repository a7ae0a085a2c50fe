//! Keeps every member from proposing commands for a moment, so that a backup finds all groups at rest.
//!
//! A hold only helps the backup to end. The backup checks for itself that no group has changed
//! (`node::backup::cut`), so a member may miss a hold, or end it early.

use super::message::PeerMessage;
use super::{release_waiting, send};
use crate::core::Core;
use crate::managed::Managed;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// When each hold ends, by its ID.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<u64, u64>);

#[inline]
pub(super) fn is_on(core: &Core<Managed>) -> bool {
    !core.extension.holds.0.is_empty()
}

/// Holds all members for `ms`, or ends the hold if that is 0.
pub(super) fn announce(core: &mut Core<Managed>, id: u64, ms: u64) {
    for member in Vec::from_iter(core.root().members.keys().copied()) {
        send(core, member, PeerMessage::Hold { id, ms });
    }
}

pub(super) fn on_message(core: &mut Core<Managed>, id: u64, ms: u64) {
    probe("managed/commands-held");

    // A command must have time left once it may go.
    let until_ms = core.now_ms() + ms.min(core.config().request_ms() / 2);
    core.extension.holds.0.insert(id, until_ms);
    tick(core);
}

pub(super) fn tick(core: &mut Core<Managed>) {
    if !is_on(core) {
        return;
    }

    let now_ms = core.now_ms();
    core.extension.holds.0.retain(|_, until_ms| now_ms < *until_ms);
    if !is_on(core) {
        core.extension.relay.hurry();
        release_waiting(core);
    }
}
