//! The checks that a client's command passes before it is proposed.

use super::Core;
use super::codec::command::origin_bytes;
use super::mvcc::quota_cost;
use super::request::Unproposed;
use super::types::audit::AuditCommand;
use super::types::auth::AuthCommand;
use super::types::command::{AlarmRequest, RequestOp};
use super::types::{ApiError, Command, GroupId, LeaseId, Phase};
use crate::types::limits;
use quorate_engine::core::Admission;
use quorate_engine::core::action::Token;
use quorate_engine::core::config::CoreConfig;
use quorate_engine::types::AlarmKind;

/// Proposes a client's command. If the command deletes keys, the caller must have checked that the
/// disk has space for the tombstones.
pub(super) fn propose(core: &mut Core, unproposed: Unproposed) {
    let Unproposed { group, token, request, encoded } = unproposed;
    let command = &request.command;
    let bytes_max = core.config().request_bytes_max + origin_bytes(request.origin.as_ref());
    let fits_without_origin = |data: &bytes::Bytes| data.len() <= bytes_max;

    let admission = Admission {
        growth: quota_cost(command),
        refusal: refused_by_state(core, group, command),
        adds_metadata: adds_users_or_roles(command),
        // A backup chunk may exceed the request size limit, because it can hold the largest
        // possible put plus some overhead. gRPC has already limited the chunk's size. The same
        // holds for a source's revisions, which the server's `migration` divides, and for a revert.
        may_be_oversized: is_administrative(command)
            || command.is_revert()
            || encoded.as_ref().is_some_and(fits_without_origin),
        // The core normally test-decodes a command before proposing it, because the decoder
        // enforces limits. No such limit applies to a put, so a put skips the test.
        is_decodable: matches!(command, Command::Put(_)),
    };
    match encoded {
        Some(data) => core.propose_encoded(group, token, &request, data, admission),
        None => core.propose(group, token, &request, admission),
    }
}

/// Proposes a standby's fence. A suspended keyspace needs one too, because it may be resumed.
pub(super) fn fence(core: &mut Core, group: GroupId, token: Token, alarm: AlarmRequest) {
    let is_suspended =
        core.root().catalogue.phase(group) == Phase::Suspended && core.group(group).is_some();
    match core.check_open(if is_suspended { GroupId::ROOT } else { group }) {
        Ok(()) => propose(
            core,
            Unproposed { group, token, request: Command::Alarm(alarm).into(), encoded: None },
        ),
        Err(error) => core.respond(token, Err(error.into())),
    }
}

/// Returns etcd's minimum lease TTL: one and a half election timeouts, rounded up to seconds.
pub fn ttl_seconds_min(config: &CoreConfig) -> i64 {
    i64::try_from((config.election_ms() * 3).div_ceil(2000)).unwrap_or(i64::MAX)
}

/// Runs the cheap checks that precede encoding. For a lease grant, also assigns an ID and
/// enforces the minimum TTL.
pub(super) fn prepare_proposal(
    core: &mut Core,
    group: GroupId,
    command: &mut Command,
) -> Result<(), ApiError> {
    // Such a command comes from a client of the default keyspace, so only that need be open.
    let uses_default_keyspace = is_administrative(command) && core.group(group).is_some();
    core.check_open(if uses_default_keyspace { GroupId::ROOT } else { group })?;

    if let Command::LeaseGrant { id, ttl_seconds } = command {
        *ttl_seconds = (*ttl_seconds).max(ttl_seconds_min(core.config()));
        while id.is_none() {
            *id = LeaseId((core.extension.lease_ids.next_u64() >> 1) as i64);
        }
    }

    Ok(core.check_space(group, quota_cost(command))?)
}

/// Returns the error that etcd would give when applying `command`, if any. A raised alarm takes
/// precedence over an invalid argument. If the request is also too large, the core reports that
/// instead, as etcd does.
fn refused_by_state(core: &Core, group: GroupId, command: &Command) -> Option<ApiError> {
    if core.has_alarm(group, AlarmKind::Corrupt) && changes_data(command) {
        return Some(ApiError::Corrupt);
    }
    if core.has_alarm(group, AlarmKind::NoSpace)
        && quota_cost(command) > 0
        && !command.is_deletion_of_source()
    {
        return Some(ApiError::NoSpace);
    }
    match command {
        Command::LeaseGrant { ttl_seconds, .. } if *ttl_seconds > limits::LEASE_TTL_SECONDS_MAX => {
            Some(ApiError::LeaseTtlTooLarge)
        }
        _ => None,
    }
}

/// Returns whether the command belongs to a restore or a migration, which clients of the default
/// keyspace begin.
fn is_administrative(command: &Command) -> bool {
    match command {
        Command::Audit(command) => matches!(**command, AuditCommand::LoadRows(_)),
        _ => matches!(
            command,
            Command::Load(_) | Command::Migration(_) | Command::SkipRevisions { .. }
        ),
    }
}

fn adds_users_or_roles(command: &Command) -> bool {
    matches!(
        command,
        Command::Auth(
            AuthCommand::UserAdd { .. }
                | AuthCommand::UserGrantRole { .. }
                | AuthCommand::RoleAdd { .. }
                | AuthCommand::RoleGrantPermission { .. }
        )
    )
}

/// Returns whether a CORRUPT alarm blocks the command. That is every command that changes keys or
/// leases, except for lease checkpoints.
pub fn changes_data(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Compact(_)
        | Command::Load(_)
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. } => true,
        Command::Txn(txn) => has_write(&txn.success) || has_write(&txn.failure),
        Command::Migration(command) => command.step.changes_data(),
        Command::Compressed(write) => changes_data(write),
        Command::SkipRevisions { .. } | Command::Audit(_) => false,
        Command::LeaseCheckpoint { .. } | Command::Alarm(_) | Command::Auth(_) => false,
    }
}

fn has_write(ops: &[RequestOp]) -> bool {
    ops.iter().any(|op| match op {
        RequestOp::Put(_) | RequestOp::DeleteRange(_) => true,
        RequestOp::Range(_) => false,
        RequestOp::Txn(txn) => has_write(&txn.success) || has_write(&txn.failure),
    })
}
