//! Applies the steps of a migration, and refuses other changes while the keyspace has a source.
//!
//! `replica` has the steps that store the source's data.

use super::error::ReadError;
use super::key::META_MIGRATION;
use super::load::ALL_LOADED;
use super::write::Write;
use super::{ApplyContext, Keyspace};
use crate::codec::migration::{decode_state, encode_state};
use crate::types::auth::AuthCommand;
use crate::types::load::NUMBER_MAX;
use crate::types::migration::{
    Access, Copying, Ending, Guard, LogPosition, Migration, MigrationCommand, Stage, Step,
};
use crate::types::reply::LeaseChange;
use crate::types::{ApiError, Command, Revision, StorageError};
use quorate_raft::probes::probe;
use std::sync::Arc;

/// Refuses a step whose precondition does not hold.
pub(super) fn require(holds: bool) -> Result<(), ApiError> {
    if !holds {
        probe("migration/step-superseded");
    }
    holds.then_some(()).ok_or(ApiError::Superseded)
}

impl Keyspace {
    pub(super) fn load_migration(&mut self) -> Result<(), StorageError> {
        let stored = self.meta.get(META_MIGRATION)?.map(|item| decode_state(&item.value));
        let invalid = |_| StorageError::corrupt("keyspace", 0, "a migration", "invalid data");
        self.migration = stored.transpose().map_err(invalid)?.map(Arc::new);
        Ok(())
    }

    /// Returns whether another cluster decides, or last decided, this keyspace's contents.
    pub fn has_source(&self) -> bool {
        self.migration.as_ref().is_some_and(|migration| !migration.stage.has_taken_over())
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.migration.as_ref().is_some_and(|migration| !migration.is_over())
    }

    /// Refuses a command that would make the keyspace differ from its source.
    pub(super) fn check_writable(&self, command: &Command) -> Result<(), ApiError> {
        let is_local = matches!(
            command,
            Command::Migration(_)
                | Command::Alarm(_)
                | Command::Audit(_)
                | Command::Auth(AuthCommand::Authenticate { .. })
        );
        if is_local || !self.has_source() { Ok(()) } else { Err(ApiError::Following) }
    }
}

fn apply_after_takeover(state: &mut Migration, step: &Step) -> Result<(), ApiError> {
    match (step, &mut state.stage) {
        (Step::Guard(guard), _) => state.guard = state.guard.max(*guard),
        (Step::Compared { is_equal }, _) => _ = state.was_equal.get_or_insert(*is_equal),
        (Step::Replaced { reason }, Stage::Primary { ending, .. }) => {
            ending.reason = reason.clone()
        }
        (Step::Written { revision }, _) => {
            state.written_revision = state.written_revision.max(*revision)
        }
        (Step::Start { source, source_id, .. }, _) if *source_id == state.source_id => {
            state.source = source.clone()
        }
        _ => require(false)?,
    }
    Ok(())
}

impl Write<'_> {
    /// Applies a step. Returns `None` if the budget has run out.
    pub(super) fn migrate(
        &mut self,
        MigrationCommand { id, step }: &MigrationCommand,
        at: &ApplyContext,
    ) -> Result<Option<()>, ReadError> {
        let current = self.keyspace.migration.clone().filter(|migration| !migration.is_over());
        let mut next = match (&current, step) {
            (Some(current), _) => Migration::clone(current),
            (None, Step::Start { source, .. }) => self.begin(*id, source)?,
            (None, _) => return Err(ApiError::Superseded.into()),
        };
        require(next.id == *id)?;

        let had_source = self.keyspace.has_source();
        if next.stage.has_taken_over() {
            apply_after_takeover(&mut next, step)?;
        } else if !self.change_stage(&mut next, step)? {
            require(next.is_active())?;
            if self.replicate(&mut next, step, at)?.is_none() {
                return Ok(None);
            }
        }
        if let Step::TakeOver { remaining, .. } = step {
            self.lease_checkpoint(remaining, None, at)?;
        }

        next.erase_credentials();
        let has_source = !next.stage.has_taken_over();
        if has_source != had_source {
            self.lease_change(LeaseChange::HasSource(has_source));
        }

        if current.as_deref() != Some(&next) {
            let row = encode_state(&next);
            self.state.digest.row(META_MIGRATION, Some(&row));
            self.keyspace.meta.put(META_MIGRATION, row, true)?;
            self.keyspace.migration = Some(Arc::new(next));
        }
        self.state.main = self.keyspace.state.revision + 1;
        Ok(Some(()))
    }

    fn begin(&mut self, id: u64, source: &Arc<Access>) -> Result<Migration, ReadError> {
        // A keyspace that has taken over never follows again, so a late `Start` cannot demote it.
        let keyspace = &mut *self.keyspace;
        let is_empty = keyspace.state.revision == 1 && keyspace.leases.is_empty();
        require(!keyspace.awaits_skip)?;
        require(is_empty && keyspace.state.compact_revision < 0 && keyspace.migration.is_none())?;
        keyspace.set_next_chunk(ALL_LOADED)?;

        Ok(Migration {
            id,
            source: source.clone(),
            source_id: 0,
            has_all_keyspaces: false,
            stage: Stage::Following {
                is_fenced: false,
                copy: Some(Copying { id: 0, position: Revision::new(1, i64::MAX), revision: 0 }),
            },
            switches: 0,
            lease_steps: 0,
            user_steps: 0,
            users_version: None,
            guard: Guard::Absent,
            source_log: LogPosition::default(),
            was_equal: None,
            written_revision: 0,
        })
    }

    /// Applies `step` if it is one that changes the stage, and returns whether it is.
    fn change_stage(&mut self, state: &mut Migration, step: &Step) -> Result<bool, ReadError> {
        let is_steady = state.is_active() && !state.stage.is_switching();
        let is_next = |switch: u64| is_steady && state.switches.checked_add(1) == Some(switch);
        let is_running = |switch: u64| state.stage.is_switching() && state.switches == switch;

        // What the next stage may inherit.
        let is_fenced = state.stage.is_fenced();
        let copy = state.stage.copy();
        let was_forwarding = state.stage.forwards();
        let ending = Ending { was_forwarding, reason: state.stage.reason().to_string() };
        let is_at = |revision: i64| copy.is_none() && self.keyspace.revision() == revision;

        match *step {
            Step::Start { ref source, source_id, has_all_keyspaces } => {
                require([0, source_id].contains(&state.source_id))?;
                state.source = source.clone();
                state.source_id = source_id;
                state.has_all_keyspaces = has_all_keyspaces;
                if !state.is_active() {
                    state.stage = Stage::Following { is_fenced, copy };
                }
            }
            Step::Forward => {
                require(is_steady)?;
                state.stage = Stage::Forwarding { is_fenced, copy };
            }
            Step::Hold { switch } => {
                probe("migration/switch-requested");
                require(is_next(switch))?;
                state.switches = switch;
                state.stage = Stage::Holding { was_forwarding, copy };
            }
            // This refuses the `Hold` of a switch that is still making its checks.
            Step::Abort { switch } if is_next(switch) => state.switches = switch,
            Step::Abort { switch } => {
                require(is_running(switch))?;
                probe("migration/switch-aborted");
                state.stage = if was_forwarding {
                    Stage::Forwarding { is_fenced, copy }
                } else {
                    Stage::Following { is_fenced, copy }
                };
            }
            Step::Unfenced { switch } => {
                require(state.switches == switch)?;
                match &mut state.stage {
                    Stage::Following { is_fenced, .. }
                    | Stage::Forwarding { is_fenced, .. }
                    | Stage::Diverged { is_fenced, .. } => *is_fenced = false,
                    Stage::Stopped { .. } => {}
                    Stage::Holding { .. } | Stage::Primary { .. } => require(false)?,
                }
            }
            Step::Finish { switch, revision, lease_steps, user_steps }
            | Step::TakeOver { switch, revision, lease_steps, user_steps, .. } => {
                require(is_running(switch) && is_at(revision) && state.users_version.is_some())?;
                require((state.lease_steps, state.user_steps) == (lease_steps, user_steps))?;
                probe("migration/switch-finished");
                state.stage = Stage::Primary { is_fenced, last_revision: revision, ending };
            }
            Step::Promote { revision, skip_revisions } => {
                require(is_at(revision) && (1..NUMBER_MAX).contains(&skip_revisions))?;
                probe("migration/promoted-without-source");
                self.end_leases_without_keys()?;
                self.keyspace.skip_revisions(skip_revisions)?;
                state.stage = Stage::Primary { is_fenced: false, last_revision: revision, ending };
            }
            Step::PromoteTo { revision, target } => {
                require(is_at(revision) && self.keyspace.can_skip_to(target))?;
                self.end_leases_without_keys()?;
                self.keyspace.skip_to(target)?;
                state.stage = Stage::Primary { is_fenced: false, last_revision: revision, ending };
            }
            Step::Stop => {
                require(!is_fenced)?;
                state.stage = Stage::Stopped { copy, ending };
            }
            Step::Diverge { ref reason } => {
                require(state.is_active())?;
                let ending = Ending { was_forwarding, reason: reason.clone() };
                state.stage = Stage::Diverged { is_fenced, copy, ending };
            }
            Step::Guard(Guard::Finished)
            | Step::Compared { .. }
            | Step::Written { .. }
            | Step::Replaced { .. } => require(false)?,
            Step::Guard(guard) => state.guard = state.guard.max(guard),
            Step::Observed(position) => state.source_log = position,
            Step::Revisions { .. }
            | Step::Token { .. }
            | Step::BeginCopy { .. }
            | Step::Forget { .. }
            | Step::Versions { .. }
            | Step::EndCopy { .. }
            | Step::Leases { .. }
            | Step::Users { .. }
            | Step::UsersChanged
            | Step::Compact { .. } => return Ok(false),
        }
        Ok(true)
    }
}
