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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::decision::Decision;
    use crate::core::testing::{GROUP, MEMBERS, add_follower, assert_decided, damage, facts};
    use crate::effects::jobs::WalJob;
    use crate::multiraft::output::{BOOT_INDEX, BOOT_TERM};
    use crate::types::Term;

    const PEER: NodeId = MEMBERS[1];

    fn request(index: u64) -> EntryRequest {
        let index = LogIndex(index);
        EntryRequest { group: GROUP, round: 1, from: index, to: index, term: BOOT_TERM }
    }

    fn follower() -> Facts {
        let mut facts = facts();
        add_follower(&mut facts, GROUP, 10);
        facts
    }

    /// Returns the holding and the committed entry that the reply reports, if there is a reply.
    fn answer(
        facts: &Facts,
        request: EntryRequest,
        unstarted_last: Option<u64>,
    ) -> Option<(Holding, (LogIndex, Term))> {
        let mut out = Decisions::default();
        answer_entry_request(facts, PEER, request, unstarted_last.map(LogIndex), &mut out);
        match out.take().pop()? {
            Decision::SendRepair(PEER, RepairMessage::EntryReply { holding, committed, .. }) => {
                Some((holding, committed))
            }
            other => panic!("decided {other:?}"),
        }
    }

    fn holding(facts: &Facts, request: EntryRequest) -> Holding {
        answer(facts, request, None).expect("a reply").0
    }

    #[test]
    fn an_entry_is_absent_only_if_the_log_ends_before_it_or_has_another_term_there() {
        let facts = follower();
        assert_eq!(holding(&facts, request(11)), Holding::Absent);
        assert_eq!(holding(&facts, EntryRequest { term: Term(2), ..request(5) }), Holding::Absent);
        assert_eq!(holding(&facts, request(BOOT_INDEX.0)), Holding::Trimmed);
    }

    #[test]
    fn a_log_whose_replica_has_not_started_is_not_reported_as_absent() {
        let facts = facts();
        let holding = |last| answer(&facts, request(5), last).map(|(holding, _)| holding);
        assert_eq!(holding(Some(5)), None);
        assert_eq!(holding(Some(4)), Some(Holding::Absent));
        assert_eq!(holding(None), Some(Holding::Absent));
    }

    #[test]
    fn a_damaged_entry_is_unconfirmed_only_if_it_may_be_a_torn_write() {
        let mut facts = follower();
        damage(&mut facts, GROUP, 5, true);
        damage(&mut facts, GROUP, 10, false);
        assert_eq!(holding(&facts, request(5)), Holding::Damaged);
        assert_eq!(holding(&facts, request(10)), Holding::Unconfirmed);
    }

    #[test]
    fn a_reply_names_the_last_committed_entry_up_to_the_requested_one() {
        let mut facts = follower();
        damage(&mut facts, GROUP, 5, true);
        let committed = |index| answer(&facts, request(index), None).unwrap().1;
        assert_eq!(committed(5), (LogIndex(5), BOOT_TERM));
        assert_eq!(committed(12), (LogIndex(10), BOOT_TERM));
    }

    #[test]
    fn an_entry_that_the_wal_cannot_read_gets_no_reply() {
        let facts = follower();
        let mut out = Decisions::default();
        answer_entry_request(&facts, PEER, request(5), None, &mut out);
        assert_decided!(out, [Decision::Wal(WalJob::Repair(WalRepairJob::ReadForPeer(PEER, _)))]);

        send_entries(&facts, PEER, request(5), Vec::new(), &mut out);
        assert_decided!(out, []);
    }
}
