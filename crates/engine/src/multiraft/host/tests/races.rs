//! Messages and completions that arrive late or twice. Each test detects one mutant of
//! `sim/mutants/races.txt`.

use super::*;
use quorate_raft::{Note, Role};

const THIRD: NodeId = NodeId(3);
/// The term in which this member campaigns.
const TERM: Term = Term(BOOT_TERM.0 + 1);

fn hear(host: &mut Host, from: NodeId, body: MessageBody) {
    host.receive(Message { group: GROUP, from, to: ME, term: TERM, body });
}

/// Takes the host's output, and returns the highest index that it acknowledges.
fn acknowledged(host: &mut Host) -> Option<LogIndex> {
    let index = |message: Message| match message.body {
        MessageBody::AppendReply { index, reject: None } => Some(index),
        _ => None,
    };
    host.drain()?.messages.into_iter().filter_map(index).max()
}

/// Returns a member that has won the pre-vote, and has no other member's vote yet.
fn candidate() -> Host {
    let mut host = follower();
    host.step(GROUP, Input::Campaign);
    hear(&mut host, LEADER, MessageBody::PreVoteReply { granted: true });
    persist(&mut host);
    host
}

/// Returns a leader that has applied its first entry, which `THIRD` lacks.
fn leader() -> Host {
    let mut host = candidate();
    hear(&mut host, LEADER, MessageBody::VoteReply { granted: true });
    persist(&mut host);

    hear(&mut host, LEADER, MessageBody::AppendReply { index: FIRST, reject: None });
    assert_eq!(handed_out(&mut host), [FIRST]);
    host.applied(GROUP, FIRST, Vec::new());
    host
}

#[test]
fn a_repeated_append_is_acknowledged_only_after_the_sync() {
    let mut host = follower();

    append(&mut host, BOOT_INDEX);
    append(&mut host, BOOT_INDEX);
    assert_eq!(acknowledged(&mut host), None);

    persist(&mut host);
    assert_eq!(acknowledged(&mut host), Some(FIRST));
}

#[test]
fn a_late_pre_vote_elects_nobody() {
    let mut host = candidate();

    hear(&mut host, THIRD, MessageBody::PreVoteReply { granted: true });
    assert_eq!(host.replica(GROUP).unwrap().role(), Role::Candidate);

    // A pre-vote binds nobody, so the two others may elect one of themselves in the same term.
    hear(&mut host, LEADER, MessageBody::Heartbeat { commit: BOOT_INDEX, context: 0 });
    assert_eq!(host.replica(GROUP).unwrap().role(), Role::Follower);
}

#[test]
fn a_follower_is_served_after_a_trim_has_overtaken_its_log_read() {
    let mut host = leader();

    // Resting empties the cache of entries, so the follower's entry must be read from the log.
    host.step(GROUP, Input::Rest);
    hear(&mut host, THIRD, MessageBody::HeartbeatReply { context: 0 });
    let read = host.drain().unwrap().log_reads.remove(0);

    // The read finds nothing, because the trim comes first.
    host.trim(GROUP, FIRST, true);
    let entries = Vec::new();
    host.step(GROUP, Input::EntriesRead { purpose: read.purpose, from: read.from, entries });

    for _ in 0..100 {
        host.tick_group(GROUP);
        hear(&mut host, THIRD, MessageBody::HeartbeatReply { context: 0 });
    }
    assert_eq!(host.drain().unwrap().snapshots_wanted, [(GROUP, THIRD)]);
}

#[test]
fn a_snapshot_that_fails_after_a_repeated_offer_does_not_stop_the_follower() {
    let mut host = follower();
    let meta = SnapshotMeta { index: LogIndex(50), term: BOOT_TERM, conf: conf() };

    receive(&mut host, MessageBody::Snapshot { meta: meta.clone() });
    receive(&mut host, MessageBody::Snapshot { meta: meta.clone() });
    let commit = acknowledged(&mut host).unwrap_or(BOOT_INDEX);

    // The leader relies on what was acknowledged. A follower that lacks it would stop as outdated.
    host.step(GROUP, Input::SnapshotRefused { index: meta.index });
    receive(&mut host, MessageBody::Heartbeat { commit, context: 0 });

    let notes = host.drain().unwrap().notes;
    assert!(!notes.iter().any(|(_, note)| matches!(note, Note::OlderCopy { .. })), "{notes:?}");
}

#[test]
fn a_heartbeat_reply_from_before_a_read_does_not_confirm_it() {
    let mut host = leader();
    host.step(GROUP, Input::ReadIndex { context: 70 });

    // The reply to the first round is delayed, and another leader may commit writes meanwhile.
    host.step(GROUP, Input::ReadIndex { context: 71 });
    host.tick_group(GROUP);
    hear(&mut host, LEADER, MessageBody::HeartbeatReply { context: 1 });

    assert_eq!(host.drain().unwrap().reads_ready, [(GROUP, 70, FIRST)]);
}
