//! Tells a peer what this member holds of an entry that is damaged there. `log` relies on these answers.

use crate::core::decision::Decisions;
use crate::core::facts::Facts;
use crate::repair::{EntryRequest, Holding, RepairMessage, WalRepairJob};
use crate::types::{Entry, LogIndex, NodeId, limits};
use quorate_raft::Damage;
use quorate_raft::probes::probe;

/// `unstarted_last` is the end of the group's log, if the WAL has one for which no replica runs yet.
pub fn answer_entry_request(
    facts: &Facts,
    peer: NodeId,
    request: EntryRequest,
    unstarted_last: Option<LogIndex>,
    out: &mut Decisions,
) {
    let EntryRequest { group, from, to, term, .. } = request;
    if unstarted_last.is_some() {
        probe("repair/entry-requested-of-unstarted-replica");
    }

    let holding = match facts.host.replica(group) {
        // The replica starts only after the root group's log is replayed. Do not answer yet: `Absent`
        // could be false.
        None if unstarted_last.is_some_and(|last| last >= from) => return,
        None => Holding::Absent,
        Some(replica) if from <= replica.log_start().0 => Holding::Trimmed,
        Some(replica) if replica.log_term(from) != Some(term) => Holding::Absent,
        Some(replica) => {
            let cached = replica.cached_entries(from, to, limits::APPEND_BYTES_MAX);
            let damage = replica.damaged_from(from).next().filter(|damage| damage.index == from);
            match damage {
                _ if !cached.is_empty() => Holding::Intact(cached),
                Some(Damage { was_synced: true, .. }) => Holding::Damaged,
                Some(_) => Holding::Unconfirmed,
                None => return out.on_wal_worker(WalRepairJob::ReadForPeer(peer, request)),
            }
        }
    };

    debug_assert!(
        !matches!(holding, Holding::Absent | Holding::Unconfirmed)
            || !may_have_acknowledged(facts, request, unstarted_last),
        "{holding:?} lets a peer discard an entry that this member may have acknowledged"
    );
    reply(facts, peer, request, holding, out);
}

/// Answers with the entries that the WAL worker has read.
pub fn send_entries(
    facts: &Facts,
    peer: NodeId,
    request: EntryRequest,
    entries: Vec<Entry>,
    out: &mut Decisions,
) {
    // The entry is damaged or gone on this member too. The peer will ask again, and the reply to that
    // request says which is the case.
    if entries.is_empty() {
        return probe("repair/requested-entry-unreadable");
    }
    reply(facts, peer, request, Holding::Intact(entries), out);
}

/// Returns whether the requested entry is, or may have been, in this member's log, other than as a torn
/// write.
fn may_have_acknowledged(
    facts: &Facts,
    request: EntryRequest,
    unstarted_last: Option<LogIndex>,
) -> bool {
    let EntryRequest { group, from, term, .. } = request;
    let Some(replica) = facts.host.replica(group) else {
        return unstarted_last >= Some(from);
    };

    let is_torn =
        replica.damaged_from(from).any(|damage| damage.index == from && !damage.was_synced);
    replica.log_start().0 >= from || replica.log_term(from) == Some(term) && !is_torn
}

fn reply(
    facts: &Facts,
    peer: NodeId,
    request: EntryRequest,
    holding: Holding,
    out: &mut Decisions,
) {
    match holding {
        Holding::Intact(_) => probe("repair/answered-intact"),
        Holding::Absent => probe("repair/answered-absent"),
        Holding::Trimmed => probe("repair/answered-trimmed"),
        Holding::Damaged => probe("repair/answered-damaged"),
        Holding::Unconfirmed => probe("repair/answered-unconfirmed"),
    }

    let committed = facts.host.replica(request.group).and_then(|replica| {
        let index = replica.commit().min(request.from);
        Some((index, replica.log_term(index)?))
    });
    let committed = committed.unwrap_or_default();
    out.send_repair(peer, RepairMessage::EntryReply { request, holding, committed });
}
