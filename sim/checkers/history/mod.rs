//! Checks the history of client calls for linearizability while the run records it. No search is
//! needed, because the committed Raft log gives the order of the writes.
//!
//! Every committed command is applied to the reference model in log order. A write's reply must
//! equal the model's reply at the command's log index. That index must also respect real time: it
//! must follow everything that was acknowledged before the call began.
//!
//! A linearizable read's revision must be no older than anything acknowledged before the call, and
//! its content must match the model at that revision.
//!
//! An unanswered call may or may not have taken effect, and the log shows which. A call that was
//! definitely rejected must not be in the log.

mod leases;
mod permissions;
mod responses;
mod self_test;

pub use permissions::RequiredPermission;

use super::call::{Answer, Call, CallId};
use super::linearizability::{Record, Verdict};
use super::model::{Model, Outcome, Users};
use bytes::Bytes;
use quorate::kv::codec::command::decode_proposal;
use quorate::kv::types::auth::Caller;
use quorate::kv::types::command::{AlarmKind, Proposal};
use quorate::kv::types::reply::Reply;
use quorate::kv::types::{
    AnyCommand, Command, Entry, EntryKind, GroupId, LeaseId, LogIndex, RequestId,
};
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::codec::command_batch;
use quorate_engine::multiraft::output::BOOT_INDEX;
use responses::same_command;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

/// The highest log index, revision and compact revision acknowledged so far. These are lower bounds
/// for any call that begins later.
#[derive(Clone, Copy, Debug, Default)]
struct Floor {
    index: LogIndex,
    revision: i64,
    compacted: i64,
}

#[derive(Clone, Debug)]
struct Open {
    group: GroupId,
    call: Call,
    started_us: u64,
    floor: Floor,
    /// The user that the call was authenticated as, by the member that received it.
    caller: Option<Caller>,
}

/// A committed command with its caller and its outcome in the model.
#[derive(Clone, Debug)]
struct Applied {
    caller: Option<Caller>,
    command: Command,
    outcome: Outcome,
}

/// Timing tolerances for leases: the maximum clock drift, and the extra time that a new leader may
/// add to a lease.
#[derive(Clone, Copy, Debug, Default)]
struct LeaseRules {
    pub drift_ppm: u64,
    pub grace_us: u64,
}

/// A command's log index, and its position in that entry.
type Position = (LogIndex, usize);

#[derive(Default)]
struct Keyspace {
    model: Model,
    next: LogIndex,
    positions: BTreeMap<Position, Applied>,
    /// The auth state after each successful auth command, by log index.
    users: BTreeMap<LogIndex, Arc<Users>>,
    requests: BTreeMap<RequestId, LogIndex>,
    /// Commands that have already been matched to a response.
    claimed: BTreeSet<Position>,
    /// Values of puts that were definitely rejected. Each value identifies one put.
    refused: BTreeSet<Bytes>,
    /// Values of puts that were sent again because an attempt was reported as not executed.
    repeated: BTreeSet<Bytes>,
    /// Values of committed puts.
    done: BTreeSet<Bytes>,
    floor: Floor,
    leases: leases::Leases,
    /// Alarm kinds that have ever been raised.
    alarmed: BTreeSet<AlarmKind>,
}

#[derive(Default)]
pub struct History {
    groups: BTreeMap<GroupId, Keyspace>,
    open: BTreeMap<CallId, Open>,
    next_call: CallId,
    pub acked_writes: u64,
    pub acked_reads: u64,
    pub failed: u64,
    /// Whether this run has a storage quota. Members may then reject writes with NOSPACE before any
    /// alarm is committed.
    pub quota: bool,
    /// Until when a member has lacked disk space, if one has. A call that began earlier may be refused.
    pub full_disk_until_us: Option<u64>,
    /// All calls and responses, recorded only in runs that use the black-box linearizability
    /// checker.
    record: Option<Record>,
    grace_us: u64,
}

impl History {
    /// Creates the history for groups `1..=groups`. `drift_ppm` bounds how much faster than true
    /// time a member's clock runs.
    pub fn new(groups: u64, drift_ppm: u64) -> History {
        let mut history = History::default();
        for g in 1..=groups {
            history.add_group(GroupId(g), drift_ppm);
        }
        history
    }

    /// Starts tracking a newly created group.
    pub fn add_group(&mut self, group: GroupId, drift_ppm: u64) {
        let floor = Floor { revision: 1, compacted: -1, ..Floor::default() };
        let mut keyspace = Keyspace { next: BOOT_INDEX, floor, ..Keyspace::default() };
        keyspace.leases.rules = LeaseRules { drift_ppm, grace_us: self.grace_us };
        self.groups.insert(group, keyspace);
    }

    /// Makes the group start from `model`, a state that predates its Raft log.
    pub fn inherit(&mut self, group: GroupId, model: Model) {
        let keyspace = self.groups.get_mut(&group).expect("the group is known");
        keyspace.leases.changed(None, LogIndex::ZERO, &[], &model);
        keyspace.users.insert(LogIndex::ZERO, Arc::new(model.users().clone()));
        keyspace.floor =
            Floor { revision: model.revision(), compacted: model.compacted(), ..keyspace.floor };
        if let Some(record) = self.record.as_mut().filter(|_| model.revision() > 1) {
            record.inherit(group);
        }
        keyspace.model = model;
    }

    /// Sets the grace period for leases: the time that a newly elected leader may add to a lease's
    /// TTL.
    pub fn lease_grace(&mut self, grace_us: u64) {
        self.grace_us = grace_us;
        self.groups.values_mut().for_each(|keyspace| keyspace.leases.rules.grace_us = grace_us);
    }
    /// Starts recording all calls and responses, as input for the black-box linearizability
    /// checker.
    pub fn keep_record(&mut self) {
        self.record = Some(Record::default());
    }
    /// Runs the black-box linearizability checker, which does not use the Raft log. Returns an
    /// empty result if nothing was recorded.
    pub fn black_box(&self) -> Result<Verdict, Violation> {
        self.record.as_ref().map_or(Ok(Verdict::default()), Record::check_linearizable)
    }
    /// Adds the calls that prove a violation of linearizability to its report, if the black-box
    /// checker finds any.
    pub fn add_counterexample(&self, violation: &mut Violation) {
        const RULES: [&str; 4] =
            ["linearizable-read", "wrong-read", "wrong-reply", "real-time-order"];
        if RULES.contains(&violation.rule)
            && let Err(found) = self.black_box()
        {
            violation.detail += "\n  The clients' history alone shows a violation: ";
            violation.detail += &found.detail;
        }
    }

    pub fn model(&self, group: GroupId) -> &Model {
        &self.groups[&group].model
    }

    /// Returns the command that has created `revision`.
    pub fn command_of(&self, group: GroupId, revision: i64) -> Option<&Command> {
        let mut applied = self.groups[&group].positions.values();
        applied.find(|it| it.outcome.revision == revision).map(|it| &it.command)
    }

    /// Returns the time until which a client may rely on the lease, if any was promised.
    pub fn lease_promised_until(&self, group: GroupId, id: LeaseId) -> Option<u64> {
        self.groups.get(&group)?.leases.trusted_until(id)
    }
    pub fn acked(&self) -> u64 {
        self.acked_writes + self.acked_reads
    }

    pub fn begin(&mut self, now_us: u64, group: GroupId, call: Call) -> CallId {
        self.next_call += 1;
        let floor = self.groups[&group].floor;
        if let Some(record) = &mut self.record {
            record.begin(self.next_call, group, &call);
        }
        let open = Open { group, call, started_us: now_us, floor, caller: None };
        self.open.insert(self.next_call, open);
        self.next_call
    }

    /// Records that the client sends the call again. A write is repeated only after an error which says
    /// that it was not executed, so only its last attempt may reach the Raft log.
    pub fn repeat(&mut self, call: CallId) -> Checked {
        let Some(Open { group, call: Call::Write(command), .. }) = self.open.get(&call) else {
            return Ok(());
        };
        let Some(value) = unique_value(command) else { return Ok(()) };
        let keyspace = self.groups.get_mut(group).expect("the group is known");
        ensure!(
            !keyspace.done.contains(value),
            "refused-but-done",
            "group {group}: {command:?} was reported as safe to repeat, but is in the Raft log"
        );
        keyspace.repeated.insert(value.clone());
        Ok(())
    }

    /// Records that the client gave up on the call. A later response is ignored.
    pub fn abandon(&mut self, call: CallId) {
        self.open.remove(&call);
        self.failed += 1;
    }

    /// Checks a newly committed entry and applies it to the model. Entries must arrive in order,
    /// once each.
    pub fn commit(
        &mut self,
        now_us: u64,
        group: GroupId,
        entry: &Entry,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Checked {
        let keyspace = self.groups.entry(group).or_default();
        ensure!(
            entry.index == keyspace.next.next(),
            "commit-gap",
            "group {group}: entry {} was committed directly after entry {}",
            entry.index,
            keyspace.next
        );
        keyspace.next = entry.index;
        let proposals = Vec::from_iter(proposals);
        ensure!(
            entry.kind != EntryKind::Command
                || proposals.len() == command_batch::count(&entry.data),
            "undecodable",
            "group {group} index {}: a committed command cannot be decoded",
            entry.index
        );
        let mut numbered = proposals.into_iter().enumerate();
        numbered.try_for_each(|proposal| self.commit_command(now_us, group, entry, proposal))
    }

    fn commit_command(
        &mut self,
        now_us: u64,
        group: GroupId,
        entry: &Entry,
        (position, Proposal { id, caller, command, .. }): (usize, Proposal),
    ) -> Checked {
        let keyspace = self.groups.entry(group).or_default();
        let old = keyspace.requests.insert(id, entry.index);
        ensure!(
            old.is_none(),
            "applied-twice",
            "group {group}: request {id:?} is in the Raft log twice, at index {} and index {}",
            old.unwrap_or_default(),
            entry.index
        );
        let AnyCommand::Keyspace(command) = command else { return Ok(()) };
        // The result of loading a backup is known in advance, and was passed to `inherit`.
        if matches!(command, Command::Load(_)) {
            return Ok(());
        }
        if let Some(value) = unique_value(&command) {
            ensure!(
                !keyspace.refused.contains(value),
                "refused-but-done",
                "group {group} index {}: {command:?} was definitely rejected, but is in the Raft \
                 log",
                entry.index
            );
            ensure!(
                keyspace.done.insert(value.clone()) || !keyspace.repeated.contains(value),
                "refused-but-done",
                "group {group} index {}: {command:?} was reported as safe to repeat, but is in the \
                 Raft log twice",
                entry.index
            );
        }
        keyspace.leases.check_applied(now_us, entry.index, &command)?;
        keyspace.leases.check_expiry(now_us, group, entry, &command, &keyspace.model)?;
        let leases = matches!(command, Command::LeaseGrant { .. } | Command::LeaseRevoke { .. });
        let before = if leases { keyspace.model.lease_ids() } else { Vec::new() };
        let is_expiry = matches!(command, Command::LeaseRevoke { leader: Some(_), .. });
        let by = caller.as_ref();
        let outcome = keyspace.model.apply_for(by, &command, entry.index, entry.term);
        if leases {
            let expired_us = is_expiry.then_some(now_us);
            keyspace.leases.changed(expired_us, entry.index, &before, &keyspace.model);
        }
        if let (Command::Alarm(_), Ok(Reply::Alarm(_))) = (&command, &outcome.reply) {
            keyspace.alarmed.extend(keyspace.model.alarms().iter().map(|alarm| alarm.1));
        }
        if let (Command::Auth(_), Ok(_)) = (&command, &outcome.reply) {
            keyspace.users.insert(entry.index, Arc::new(keyspace.model.users().clone()));
        }
        keyspace.positions.insert((entry.index, position), Applied { caller, command, outcome });
        Ok(())
    }

    /// Finds the log index of a write whose response does not include one, and records the entry's
    /// caller as the call's.
    ///
    /// Returns the first entry that:
    /// - has the call's command, and `user` as its caller,
    /// - follows everything acknowledged before the call began,
    /// - is not yet matched to another response, and
    /// - has an outcome for which `fits` is true.
    ///
    /// If there is none, the error lists the entries that fail only the last condition.
    pub fn find_index(
        &mut self,
        call: CallId,
        user: Option<&str>,
        fits: impl Fn(&Outcome) -> bool,
    ) -> Result<(LogIndex, Outcome), Vec<(LogIndex, Outcome)>> {
        let Some(open) = self.open.get_mut(&call) else { return Err(Vec::new()) };
        let (Call::Write(sent), Some(keyspace)) = (&open.call, self.groups.get(&open.group)) else {
            return Err(Vec::new());
        };
        let later = keyspace.positions.range((open.floor.index.next(), 0)..);
        let places = later.filter(|(index, logged)| {
            same_command(sent, &logged.command)
                && logged.caller.as_ref().map(|caller| caller.user.as_str()) == user
                && !keyspace.claimed.contains(index)
        });
        let mut near = Vec::new();
        for ((index, _), Applied { caller, outcome, .. }) in places {
            if fits(outcome) {
                open.caller = caller.clone();
                return Ok((*index, outcome.clone()));
            }
            near.push((*index, outcome.clone()));
        }
        Err(near)
    }

    /// Checks the renewal of another lease, which the member has answered together with `call`.
    pub fn renewed_with(
        &mut self,
        now_us: u64,
        call: CallId,
        id: LeaseId,
        ttl_seconds: i64,
    ) -> Checked {
        let Some(open) = self.open.get(&call) else { return Ok(()) };
        let open = Open { call: Call::KeepAlive(id), ..open.clone() };
        let keyspace = self.groups.get_mut(&open.group).expect("the group is known");
        keyspace.answered(now_us, &open, Answer::KeptAlive { ttl_seconds })
    }

    /// Completes a call and checks the response that its client received.
    pub fn end(&mut self, now_us: u64, call: CallId, answer: Answer) -> Checked {
        let Some(open) = self.open.remove(&call) else { return Ok(()) };
        if let Some(record) = &mut self.record {
            record.end(call, &answer);
        }
        if let Answer::Failed { error, never } = &answer {
            self.failed += 1;
            let quota = (self.quota, self.full_disk_until_us >= Some(open.started_us));
            let keyspace = self.groups.get_mut(&open.group).expect("the group is known");
            return keyspace.failed(&open, error, *never, quota);
        }

        match &answer {
            Answer::Wrote { .. } => self.acked_writes += 1,
            _ => self.acked_reads += 1,
        }
        let keyspace = self.groups.get_mut(&open.group).expect("the group is known");
        keyspace.answered(now_us, &open, answer)
    }
}

/// Returns those proposals of a log entry that can be decoded, with their values as the clients sent them.
pub fn proposals_of(entry: &Entry) -> impl Iterator<Item = Proposal> {
    let proposals =
        command_batch::proposals(&entry.data).filter(|_| entry.kind == EntryKind::Command);

    proposals.filter_map(|data| decode_proposal(&data).ok()).map(|proposal| {
        let AnyCommand::Keyspace(command) = proposal.command else { return proposal };
        Proposal { command: command.decompressed().into(), ..proposal }
    })
}

/// Returns the value that identifies a put. Clients never write the same value twice.
fn unique_value(command: &Command) -> Option<&Bytes> {
    match command {
        Command::Put(put) if !put.value.is_empty() => Some(&put.value),
        _ => None,
    }
}

pub fn self_check() {
    self_test::self_check();
    leases::self_check();
    permissions::self_check();
}
