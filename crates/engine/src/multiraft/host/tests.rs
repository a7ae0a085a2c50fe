//! A host with one follower, whose leader and WAL the tests stand in for.

mod races;

use super::batch::LAZY_TICKS;
use super::*;
use crate::codec::raft::encode_conf_change;
use crate::multiraft::output::{BOOT_INDEX, BOOT_TERM, hard_state_at};
use crate::types::ConfState;
use crate::types::{Entry, EntryKind, MessageBody, Term};
use quorate_raft::types::message::SnapshotMeta;

const GROUP: GroupId = GroupId(2);
const LEADER: NodeId = NodeId(1);
const ME: NodeId = NodeId(2);
/// The index of the log's first entry.
const FIRST: LogIndex = LogIndex(BOOT_INDEX.0 + 1);

fn config() -> Config {
    Config::new(ME, GROUP, 7, encode_conf_change)
}

fn conf() -> ConfState {
    ConfState::of_voters(vec![LEADER, ME, NodeId(3)])
}

fn follower() -> Host {
    let policy = TrimPolicy {
        keep_entries: 0,
        keep_bytes: 0,
        step_entries: 1,
        budget_bytes: 0,
        catch_up: CatchUp::Never,
    };
    let mut host = Host::new(ME, policy, 10);
    let start = (BOOT_INDEX, BOOT_TERM);
    let boot = quorate_raft::Boot {
        hard: hard_state_at(start),
        conf: conf(),
        applied: BOOT_INDEX,
        start,
        last: BOOT_INDEX,
        ..quorate_raft::Boot::default()
    };
    host.add(config(), boot);
    host
}

fn receive(host: &mut Host, body: MessageBody) {
    host.receive(Message { group: GROUP, from: LEADER, to: ME, term: BOOT_TERM, body });
}

/// Delivers the entry at `FIRST`, together with the leader's commit index.
fn append(host: &mut Host, commit: LogIndex) {
    let entry = Entry { term: BOOT_TERM, index: FIRST, kind: EntryKind::Empty, data: "".into() };
    let (prev_index, prev_term) = (BOOT_INDEX, BOOT_TERM);
    receive(host, MessageBody::Append { prev_index, prev_term, commit, entries: vec![entry] });
}

fn persist(host: &mut Host) {
    let batch = host.seal().expect("an urgent batch");
    host.persisted(batch.id);
}

/// Takes the host's output, and returns the indexes of the entries that it hands out for applying.
fn handed_out(host: &mut Host) -> Vec<LogIndex> {
    let jobs = host.drain().unwrap_or_default().applies;
    jobs.iter().flat_map(|job| &job.entries).map(|entry| entry.index).collect()
}

#[test]
fn a_group_is_quiet_only_once_its_entries_are_durable_and_applied() {
    let mut host = follower();
    assert!(!host.is_quiet(GROUP), "it has no leader");
    append(&mut host, FIRST);
    assert_eq!((handed_out(&mut host), host.is_quiet(GROUP)), (vec![], false));
    persist(&mut host);
    assert_eq!((handed_out(&mut host), host.is_quiet(GROUP)), (vec![FIRST], false));
    host.applied(GROUP, FIRST, Vec::new());
    assert!(host.is_quiet(GROUP));
}

#[test]
fn a_few_large_entries_are_trimmed_to_the_limit_in_bytes() {
    let mut host = follower();
    host.policy =
        TrimPolicy { keep_entries: 5_000, keep_bytes: 1 << 20, step_entries: 1_000, ..host.policy };

    let entry = |index| Entry {
        term: BOOT_TERM,
        index: LogIndex(index),
        kind: EntryKind::Command,
        data: vec![0; 400 << 10].into(),
    };
    let last = LogIndex(FIRST.0 + 9);
    let entries = (FIRST.0..=last.0).map(entry).collect();
    let (prev_index, prev_term) = (BOOT_INDEX, BOOT_TERM);
    receive(&mut host, MessageBody::Append { prev_index, prev_term, commit: last, entries });
    persist(&mut host);
    while let Some(&index) = handed_out(&mut host).last() {
        host.applied(GROUP, index, Vec::new());
    }

    host.trim(GROUP, last, false);
    assert_eq!(host.replica(GROUP).unwrap().log_start().0, LogIndex(last.0 - 2));
}

#[test]
fn a_group_is_not_quiet_until_its_new_term_is_durable() {
    let mut host = follower();
    let (term, body) = (Term(2), MessageBody::Heartbeat { commit: BOOT_INDEX, context: 0 });
    host.receive(Message { group: GROUP, from: LEADER, to: ME, term, body });
    assert!(!host.is_quiet(GROUP));
    let batch = host.seal().expect("an urgent batch");
    assert!(!host.is_quiet(GROUP));
    host.persisted(batch.id);
    assert!(host.is_quiet(GROUP));
}

#[test]
fn a_quiesced_replica_is_evicted_once_its_commit_index_is_durable() {
    let mut host = follower();
    append(&mut host, BOOT_INDEX);
    persist(&mut host);
    receive(&mut host, MessageBody::Heartbeat { commit: FIRST, context: 0 });
    assert_eq!(handed_out(&mut host), [FIRST]);
    host.applied(GROUP, FIRST, Vec::new());
    host.quiesce(GROUP);
    host.evict(config());
    assert_eq!(host.slots.loaded().count(), 1);
    (0..LAZY_TICKS).for_each(|_| host.tick());
    persist(&mut host);
    host.evict(config());
    assert_eq!(host.slots.loaded().count(), 0);
    assert_eq!(host.replica(GROUP).map(Replica::commit), Some(FIRST));
}

#[test]
fn a_woken_follower_waits_once_for_a_quiesced_leader_whose_node_is_heard() {
    for (is_node_heard, has_answered) in [(true, false), (false, false), (true, true)] {
        let heartbeat = MessageBody::Heartbeat { commit: BOOT_INDEX, context: 0 };
        let mut host = follower();
        receive(&mut host, heartbeat.clone());
        host.silence.heard(LEADER);
        host.quiesce(GROUP);

        host.wake(GROUP);
        if has_answered {
            receive(&mut host, heartbeat);
        }

        let mut waits = || {
            for _ in 0..4 {
                host.silence.tick();
                host.tick_group(GROUP);
            }
            if is_node_heard {
                host.silence.heard(LEADER);
            }
            host.await_quiesced_leader(GROUP)
        };
        assert_eq!([waits(), waits()], [is_node_heard && !has_answered, false]);
    }
}

#[test]
fn a_stepped_group_is_listed_only_if_it_is_new_or_its_commit_index_has_changed() {
    let listed = |host: &mut Host| host.take_stepped().get(&GROUP).map(|it| it.commit);
    let mut host = follower();
    assert_eq!(listed(&mut host), Some(BOOT_INDEX));

    append(&mut host, BOOT_INDEX);
    persist(&mut host);
    assert_eq!(listed(&mut host), None);

    receive(&mut host, MessageBody::Heartbeat { commit: FIRST, context: 0 });
    assert_eq!(listed(&mut host), Some(FIRST));

    host.lists_every_step = true;
    assert_eq!(handed_out(&mut host), [FIRST]);
    host.applied(GROUP, FIRST, Vec::new());
    assert_eq!(listed(&mut host), Some(FIRST));
}

#[test]
fn a_removed_group_has_no_output() {
    let mut host = follower();
    append(&mut host, FIRST);
    persist(&mut host);
    host.remove(GROUP);
    assert!(host.drain().is_none());
    assert!(!host.slots.contains_key(&GROUP));
}

#[test]
fn an_entry_that_a_snapshot_covers_is_not_applied_after_it() {
    let mut host = follower();
    // The entry is committed, and waits for the WAL while the snapshot is installed.
    append(&mut host, FIRST);
    let meta = SnapshotMeta { index: FIRST, term: BOOT_TERM, conf: conf() };
    assert!(host.with_replica(GROUP, |it, fx| it.restore_from(LEADER, meta.clone(), fx)));
    host.step(GROUP, Input::SnapshotInstalled { meta });
    persist(&mut host);
    assert_eq!(handed_out(&mut host), []);
}

#[test]
fn an_entry_that_replaces_one_being_written_is_applied_only_after_its_own_write() {
    let mut host = follower();
    append(&mut host, BOOT_INDEX);
    let old_batch = host.seal().expect("an urgent batch");
    // A new leader replaces the entry, and has already committed the replacement.
    let term = BOOT_TERM.next();
    let entries = vec![Entry { term, index: FIRST, kind: EntryKind::Empty, data: "".into() }];
    let (prev_index, prev_term) = (BOOT_INDEX, BOOT_TERM);
    let body = MessageBody::Append { prev_index, prev_term, commit: FIRST, entries };
    host.receive(Message { group: GROUP, from: NodeId(3), to: ME, term, body });
    host.persisted(old_batch.id);
    assert_eq!(handed_out(&mut host), []);
    persist(&mut host);
    assert_eq!(handed_out(&mut host), [FIRST]);
}
