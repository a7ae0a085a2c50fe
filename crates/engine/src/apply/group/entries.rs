//! Applies one log entry: a state machine's commands, a cluster command or a configuration change.

use super::commands::{self, EntryCommands};
use super::steps::{Progress, Steps};
use super::{GroupState, Membership};
use crate::apply::{AppliedEntry, BatchBuilder, Outcome};
use crate::cluster::change::{RootChange, decode_context};
use crate::codec::command_batch;
use crate::codec::raft::decode_conf_change;
use crate::extension::ApplyHooks;
use crate::types::{
    ConfChange, ConfState, Entry, EntryKind, Error, GroupId, Payload, Proposal, RequestId,
    StorageError,
};
use crate::{ApplyContext, StateMachine};
use bytes::Bytes;
use quorate_raft::conf_change;
use std::ops::Range;
use std::sync::Arc;

impl<M: StateMachine> GroupState<M> {
    fn unknown_entry(&self, entry: &Entry, cause: impl ToString) -> StorageError {
        let group = self.group;
        let index = entry.index;
        StorageError::UnknownEntry { group, index, cause: cause.to_string() }
    }

    /// Applies `entry`, which must directly follow the group's applied index. If `steps` is given,
    /// a command that changes many records is split into steps, one per call. If `steps` is `None`,
    /// every command is applied completely in one call.
    pub fn apply_entry(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut BatchBuilder<M>,
        steps: Option<Steps>,
    ) -> Result<Progress, StorageError> {
        let group = self.group;
        assert_eq!(entry.index, self.meta.applied.next(), "group {group}: a gap in the log");
        assert!(entry.term >= self.meta.term, "group {group}: the term falls in the log");

        let mut progress = Progress::Applied;
        match entry.kind {
            EntryKind::Empty => {}
            EntryKind::Command if is_applied_in_one_call::<M>(entry) => {
                progress = self.run_command_batch(entry, origin, batch, steps)?
            }
            EntryKind::Command => progress = self.command(entry, origin, root, batch, steps)?,
            EntryKind::ConfChange if group == GroupId::ROOT && root.is_none() => {
                progress = Progress::NeedsMembership
            }
            EntryKind::ConfChange => self.conf_change(entry, origin, root, batch)?,
        }

        if progress.is_applied() {
            self.meta.applied = entry.index;
            self.meta.term = entry.term;
        }
        Ok(progress)
    }

    /// Starts reading the pages that `proposals` will need.
    pub fn prefetch(&self, proposals: impl Iterator<Item = Bytes>) {
        commands::prefetch(&self.machine, proposals);
    }

    /// Applies the commands at the positions `part` of a command batch.
    pub(super) fn apply_commands(
        &mut self,
        entry: &Entry,
        part: Range<usize>,
        origin: u64,
        batch: &mut BatchBuilder<M>,
    ) -> Result<(), StorageError> {
        let GroupState { group, machine, deferred, .. } = self;
        let commands = EntryCommands { group: *group, entry, part, origin, batch, deferred };
        M::Extension::apply_commands(machine, commands)
    }

    fn command(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut BatchBuilder<M>,
        steps: Option<Steps>,
    ) -> Result<Progress, StorageError> {
        let Proposal { id, payload } =
            M::Extension::decode(&entry.data).map_err(|error| self.unknown_entry(entry, error))?;
        let index = entry.index;
        let term = entry.term;

        let mut progress = Progress::Applied;
        let result = match payload {
            // The groups that this batch removes wait for it, so leave the command to the next.
            Payload::Machine(_) if steps.is_some() && batch.root_changed => {
                return Ok(Progress::NotYet);
            }
            Payload::Machine(command) => {
                let reply;
                (progress, reply) =
                    self.run_command(command, ApplyContext { index, term }, steps)?;
                let Some(reply) = reply else { return Ok(progress) };
                M::Extension::collect(reply, batch)
            }
            Payload::Cluster(command) => {
                let name = command.name();
                let result = match root {
                    Some(membership) => {
                        Arc::make_mut(membership.root).run(membership.tree, index, command)?
                    }
                    None if self.group == GroupId::ROOT => return Ok(Progress::NeedsMembership),
                    None => Err(Error::MemberNotFound),
                };
                batch.count(name, result.is_ok());
                batch.root_changed |= result.is_ok();
                result.map(Outcome::Root).map_err(Into::into)
            }
        };

        if id.origin == origin {
            batch.add_result(AppliedEntry { id, index, term, result }, &mut self.deferred);
        }
        Ok(progress)
    }

    /// Applies a configuration change: decides whether Raft should adopt it, and in the root group
    /// also updates the membership.
    fn conf_change(
        &mut self,
        entry: &Entry,
        origin: u64,
        root: Option<&mut Membership>,
        batch: &mut BatchBuilder<M>,
    ) -> Result<(), StorageError> {
        let change =
            decode_conf_change(&entry.data).map_err(|error| self.unknown_entry(entry, error))?;
        let next = conf_change::changed(&self.meta.conf, &change).ok();
        let leaves_joint = change.changes.is_empty();

        let is_adopted = match (root, decode_context(&change.context)) {
            (Some(_), None) if !change.context.is_empty() => {
                return Err(self.unknown_entry(
                    entry,
                    "the entry contains a kind of membership change that this release does not \
                     know",
                ));
            }
            (Some(membership), None) if leaves_joint => {
                if let Some(conf) = &next {
                    Arc::make_mut(membership.root).on_left_joint(membership.tree, conf)?;
                    batch.root_changed = true;
                }
                next.is_some()
            }
            (Some(_), None) => false,
            (Some(membership), Some((id, member_change))) => {
                let before = membership.root.clone();
                let result = root_change(membership, &change, (id, member_change), next.as_ref())?;
                batch.root_changed |= !Arc::ptr_eq(&before, membership.root);
                let reconfigures = matches!(result, Ok((true, _)));
                if id.origin == origin {
                    let result = result.map(|(_, outcome)| outcome).map_err(Into::into);
                    batch.results.push(AppliedEntry {
                        id,
                        index: entry.index,
                        term: entry.term,
                        result,
                    });
                }
                reconfigures
            }
            (None, _) => next.is_some(),
        };

        if is_adopted && let Some(next) = next {
            self.meta.conf = next;
            batch.confs.push((entry.index, Some(change)));
        } else {
            batch.confs.push((entry.index, None));
        }
        Ok(())
    }
}

/// Returns whether the entry's commands go to `ApplyHooks::apply_commands`. Any other must be decoded
/// first, because it may be a cluster command or need several steps.
fn is_applied_in_one_call<M: StateMachine>(entry: &Entry) -> bool {
    command_batch::count(&entry.data) > 1 || M::Extension::is_small_command(&entry.data)
}

/// Checks and applies a membership change. Returns whether Raft's configuration changes, and the
/// outcome for the client. `next` is Raft's configuration after the change, or `None` if that
/// configuration would be invalid.
#[allow(clippy::type_complexity)]
fn root_change<R>(
    membership: &mut Membership,
    change: &ConfChange,
    (request, member_change): (RequestId, RootChange),
    next: Option<&ConfState>,
) -> Result<Result<(bool, Outcome<R>), Error>, StorageError> {
    let verdict = match (membership.root.verdict(change, &member_change), next) {
        (Ok(true), None) => Err(Error::NotEnoughStarted),
        // `next` can be `None` here only if `reconfigures` is false. Such a change does not use the
        // Raft configuration, so an empty one will do.
        (Ok(reconfigures), next) => Ok((reconfigures, next.cloned().unwrap_or_default())),
        (Err(error), _) => Err(error),
    };

    let (reconfigures, conf) = match verdict {
        Ok(verdict) => verdict,
        Err(error) => {
            if membership
                .root
                .departing
                .as_ref()
                .is_some_and(|(_, departing)| *departing == member_change)
            {
                // Removing members takes two entries: the first marks them as departing, and the
                // second removes them. The second was just refused, so they stay in the cluster.
                // Clear the mark.
                Arc::make_mut(membership.root).set_departing(membership.tree, None)?;
            }
            return Ok(Err(error));
        }
    };

    let id = member_change.id();
    let departs = matches!(member_change, RootChange::Depart(_));
    let root = Arc::make_mut(membership.root);
    root.apply(membership.tree, request, member_change, &conf)?;
    if departs {
        // Removing members takes two entries, and this first one only marks them as departing. The
        // second has the same request ID, and the client is answered when it is applied.
        return Ok(Ok((false, Outcome::Departing)));
    }

    let member = root.members.get(&id).cloned();
    let members = root.members.values().cloned().collect();
    Ok(Ok((reconfigures, Outcome::Members { member, members })))
}
