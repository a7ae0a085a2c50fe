//! Encoding of a migration's commands and of its state: the fields in declaration order, after a tag
//! for each step.

use super::load::{
    decode_ttls, decode_users, decode_versions, encode_ttls, encode_users, encode_versions,
};
use crate::types::migration::{
    Access, Copying, Ending, Guard, LogPosition, Migration, MigrationCommand, Stage, Step,
};
use crate::types::{LeaseId, Revision};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::varint::{
    put_bool, put_bytes, put_bytes_list, put_strings, put_varint, put_zigzag,
};
use std::sync::Arc;

const START: u8 = 1;
const REVISIONS: u8 = 2;
const BEGIN_COPY: u8 = 3;
const FORGET: u8 = 4;
const VERSIONS: u8 = 5;
const END_COPY: u8 = 6;
const LEASES: u8 = 7;
const USERS: u8 = 8;
const USERS_CHANGED: u8 = 9;
const COMPACT: u8 = 10;
const FORWARD: u8 = 11;
const HOLD: u8 = 12;
const ABORT: u8 = 13;
const UNFENCED: u8 = 14;
const FINISH: u8 = 15;
const PROMOTE: u8 = 16;
const STOP: u8 = 17;
const DIVERGE: u8 = 18;
const TAKE_OVER: u8 = 19;
const GUARD: u8 = 20;
const OBSERVED: u8 = 21;
const COMPARED: u8 = 22;
const TOKEN: u8 = 23;
const REPLACED: u8 = 24;
const WRITTEN: u8 = 25;

fn stage_tag(stage: &Stage) -> u8 {
    match stage {
        Stage::Following { .. } => 0,
        Stage::Forwarding { .. } => 1,
        Stage::Holding { .. } => 2,
        Stage::Stopped { .. } => 3,
        Stage::Diverged { .. } => 4,
        Stage::Primary { .. } => 5,
    }
}

pub(super) fn encode_step(MigrationCommand { id, step }: &MigrationCommand, out: &mut BytesMut) {
    put_varint(out, *id);
    let mut head = |tag: u8, numbers: &[u64]| {
        out.put_u8(tag);
        numbers.iter().for_each(|number| put_varint(out, *number));
    };
    match step {
        Step::Start { source, source_id, has_all_keyspaces } => {
            head(START, &[]);
            encode_access(source, out);
            put_varint(out, *source_id);
            put_bool(out, *has_all_keyspaces);
        }
        Step::Revisions { versions, leases } => {
            head(REVISIONS, &[]);
            encode_versions(versions, out);
            encode_ttls(leases, out);
        }
        Step::BeginCopy { copy, compact_revision } => {
            head(BEGIN_COPY, &[]);
            encode_copy(copy, out);
            put_zigzag(out, *compact_revision);
        }
        Step::Forget { copy, keys } => {
            head(FORGET, &[*copy]);
            put_bytes_list(out, keys);
        }
        Step::Versions { copy, versions, leases } => {
            head(VERSIONS, &[*copy]);
            encode_versions(versions, out);
            encode_ttls(leases, out);
        }
        Step::EndCopy { copy, is_snapshot } => head(END_COPY, &[*copy, u64::from(*is_snapshot)]),
        Step::Leases { number, granted, ended } => {
            head(LEASES, &[*number]);
            encode_ttls(granted, out);
            put_varint(out, ended.len() as u64);
            ended.iter().for_each(|id| put_zigzag(out, id.0));
        }
        Step::Users { number, version, rows } => {
            head(USERS, &[*number, *version]);
            encode_users(rows, out);
        }
        Step::UsersChanged => head(USERS_CHANGED, &[]),
        Step::Compact { revision } => head(COMPACT, &[*revision as u64]),
        Step::Forward => head(FORWARD, &[]),
        Step::Hold { switch } => head(HOLD, &[*switch]),
        Step::Abort { switch } => head(ABORT, &[*switch]),
        Step::Unfenced { switch } => head(UNFENCED, &[*switch]),
        Step::Finish { switch, revision, lease_steps, user_steps } => {
            head(FINISH, &[*switch, *revision as u64, *lease_steps, *user_steps])
        }
        Step::Promote { revision, skip_revisions } => {
            head(PROMOTE, &[*revision as u64, *skip_revisions as u64])
        }
        Step::Stop => head(STOP, &[]),
        Step::Diverge { reason } => {
            head(DIVERGE, &[]);
            put_bytes(out, reason.as_bytes());
        }
        Step::TakeOver { switch, revision, lease_steps, user_steps, remaining } => {
            head(TAKE_OVER, &[*switch, *revision as u64, *lease_steps, *user_steps]);
            encode_ttls(remaining, out);
        }
        Step::Replaced { reason } => {
            head(REPLACED, &[]);
            put_bytes(out, reason.as_bytes());
        }
        Step::Written { revision } => head(WRITTEN, &[*revision as u64]),
        Step::Guard(guard) => head(GUARD, &[*guard as u64]),
        Step::Observed(position) => head(OBSERVED, &[position.term, position.index]),
        Step::Compared { is_equal } => head(COMPARED, &[u64::from(*is_equal)]),
        Step::Token { user_steps, token, user } => {
            head(TOKEN, &[*user_steps]);
            put_bytes(out, token.as_bytes());
            put_bytes(out, user.as_bytes());
        }
    }
}

pub(super) fn decode_step(r: &mut Reader<'_>) -> Result<MigrationCommand, DecodeError> {
    let id = r.varint("migration ID")?;
    let unknown = r.error("known migration step");
    let step = match r.u8("migration step")? {
        START => Step::Start {
            source: decode_access(r)?,
            source_id: r.varint("source ID")?,
            has_all_keyspaces: r.bool("all-keyspaces flag")?,
        },
        REVISIONS => Step::Revisions { versions: decode_versions(r)?, leases: decode_ttls(r)? },
        BEGIN_COPY => Step::BeginCopy {
            copy: decode_copy(r)?,
            compact_revision: r.zigzag("compact revision")?,
        },
        FORGET => Step::Forget {
            copy: r.varint("copy ID")?,
            keys: r.list(1, "keys", |r| r.bytes("key"))?,
        },
        VERSIONS => Step::Versions {
            copy: r.varint("copy ID")?,
            versions: decode_versions(r)?,
            leases: decode_ttls(r)?,
        },
        END_COPY => {
            Step::EndCopy { copy: r.varint("copy ID")?, is_snapshot: r.bool("snapshot flag")? }
        }
        LEASES => Step::Leases {
            number: r.varint("lease steps")?,
            granted: decode_ttls(r)?,
            ended: r.list(1, "ended leases", |r| r.zigzag("lease id").map(LeaseId))?,
        },
        USERS => Step::Users {
            number: r.varint("user steps")?,
            version: r.varint("users version")?,
            rows: decode_users(r)?,
        },
        USERS_CHANGED => Step::UsersChanged,
        COMPACT => Step::Compact { revision: r.varint("compact revision")? as i64 },
        FORWARD => Step::Forward,
        HOLD => Step::Hold { switch: r.varint("switch")? },
        ABORT => Step::Abort { switch: r.varint("switch")? },
        UNFENCED => Step::Unfenced { switch: r.varint("switch")? },
        FINISH => Step::Finish {
            switch: r.varint("switch")?,
            revision: r.varint("revision")? as i64,
            lease_steps: r.varint("lease steps")?,
            user_steps: r.varint("user steps")?,
        },
        PROMOTE => Step::Promote {
            revision: r.varint("revision")? as i64,
            skip_revisions: r.varint("revisions to skip")? as i64,
        },
        STOP => Step::Stop,
        DIVERGE => Step::Diverge { reason: r.string("reason")? },
        TAKE_OVER => Step::TakeOver {
            switch: r.varint("switch")?,
            revision: r.varint("revision")? as i64,
            lease_steps: r.varint("lease steps")?,
            user_steps: r.varint("user steps")?,
            remaining: decode_ttls(r)?,
        },
        REPLACED => Step::Replaced { reason: r.string("reason")? },
        WRITTEN => Step::Written { revision: r.varint("revision")? as i64 },
        GUARD => Step::Guard(decode_guard(r)?),
        OBSERVED => Step::Observed(decode_position(r)?),
        COMPARED => Step::Compared { is_equal: r.bool("comparison")? },
        TOKEN => Step::Token {
            user_steps: r.varint("user steps")?,
            token: r.string("token")?,
            user: r.string("user")?,
        },
        _ => return Err(unknown),
    };
    Ok(MigrationCommand { id, step })
}

/// Encodes the state as it is stored in the `META` tree.
pub(crate) fn encode_state(state: &Migration) -> Bytes {
    let out = &mut BytesMut::new();
    put_varint(out, state.id);
    encode_access(&state.source, out);
    put_varint(out, state.source_id);
    put_bool(out, state.has_all_keyspaces);
    out.put_u8(stage_tag(&state.stage));
    put_bool(out, state.stage.forwards());
    put_varint(out, state.switches);
    put_bool(out, state.stage.is_fenced());
    put_bool(out, state.stage.copy().is_some());
    if let Some(copy) = &state.stage.copy() {
        encode_copy(copy, out);
    }
    put_varint(out, state.lease_steps);
    put_varint(out, state.user_steps);
    put_bool(out, state.users_version.is_some());
    if let Some(version) = &state.users_version {
        put_varint(out, *version);
    }
    put_zigzag(out, state.stage.last_revision().unwrap_or(0));
    put_bytes(out, state.stage.reason().as_bytes());
    if (state.guard, state.source_log) != Default::default() {
        out.put_u8(state.guard as u8);
        put_varint(out, state.source_log.term);
        put_varint(out, state.source_log.index);
        put_zigzag(out, state.written_revision);
        put_bool(out, state.was_equal.is_some());
        if let Some(was_equal) = state.was_equal {
            put_bool(out, was_equal);
        }
    }
    out.split().freeze()
}

pub(crate) fn decode_state(bytes: &Bytes) -> Result<Migration, DecodeError> {
    let r = &mut Reader::new(bytes);
    let id = r.varint("migration ID")?;
    let source = decode_access(r)?;
    let source_id = r.varint("source ID")?;
    let has_all_keyspaces = r.bool("all-keyspaces flag")?;
    let unknown = r.error("known migration stage");
    let tag = r.u8("migration stage")?;
    let was_forwarding = r.bool("forwarding flag")?;
    let switches = r.varint("switches")?;
    let is_fenced = r.bool("fence flag")?;
    let copy = r.option("copy flag", decode_copy)?;
    let lease_steps = r.varint("lease steps")?;
    let user_steps = r.varint("user steps")?;
    let users_version = r.option("users flag", |r| r.varint("users version"))?;
    let last_revision = r.zigzag("last revision")?;
    let reason = r.string("reason")?;
    let ending = Ending { was_forwarding, reason };
    // Every stage stores all fields. Those that it lacks have fixed values.
    let stage = match tag {
        0 => Stage::Following { is_fenced, copy },
        1 => Stage::Forwarding { is_fenced, copy },
        2 => Stage::Holding { was_forwarding, copy },
        3 => Stage::Stopped { copy, ending },
        4 => Stage::Diverged { is_fenced, copy, ending },
        5 => Stage::Primary { is_fenced, last_revision, ending },
        _ => return Err(unknown),
    };
    let mut state = Migration {
        id,
        source,
        source_id,
        has_all_keyspaces,
        stage,
        switches,
        lease_steps,
        user_steps,
        users_version,
        guard: Guard::Absent,
        source_log: LogPosition::default(),
        was_equal: None,
        written_revision: 0,
    };
    if r.remaining() > 0 {
        state.guard = decode_guard(r)?;
        state.source_log = decode_position(r)?;
        state.written_revision = r.zigzag("written revision")?;
        state.was_equal = r.option("comparison flag", |r| r.bool("comparison"))?;
    }
    r.finish().map(|()| state)
}

fn decode_guard(r: &mut Reader<'_>) -> Result<Guard, DecodeError> {
    let all = [Guard::Absent, Guard::WithCredentials, Guard::WithoutCredentials, Guard::Finished];
    let unknown = r.error("known guard");
    all.get(usize::from(r.u8("guard")?)).copied().ok_or(unknown)
}

fn decode_position(r: &mut Reader<'_>) -> Result<LogPosition, DecodeError> {
    Ok(LogPosition { term: r.varint("source's term")?, index: r.varint("source's index")? })
}

fn encode_access(access: &Access, out: &mut BytesMut) {
    let Access { endpoints, keyspace, user, password, ca, certificate, key, skips_verification } =
        access;
    put_strings(out, endpoints);
    [keyspace, user, password].iter().for_each(|text| put_bytes(out, text.as_bytes()));
    [ca, certificate, key].iter().for_each(|pem| put_bytes(out, pem));
    put_bool(out, *skips_verification);
}

fn decode_access(r: &mut Reader<'_>) -> Result<Arc<Access>, DecodeError> {
    // Copy the data, because it is kept for long and would pin the buffer that it arrived in.
    let pem = |r: &mut Reader<'_>| r.bytes("PEM data").map(|pem| Bytes::copy_from_slice(&pem));
    Ok(Arc::new(Access {
        endpoints: r.list(1, "endpoints", |r| r.string("endpoint"))?,
        keyspace: r.string("source keyspace")?,
        user: r.string("source user")?,
        password: r.string("source password")?,
        ca: pem(r)?,
        certificate: pem(r)?,
        key: pem(r)?,
        skips_verification: r.bool("verification flag")?,
    }))
}

fn encode_copy(Copying { id, position, revision }: &Copying, out: &mut BytesMut) {
    put_varint(out, *id);
    [position.main, position.sub, *revision].iter().for_each(|number| put_zigzag(out, *number));
}

fn decode_copy(r: &mut Reader<'_>) -> Result<Copying, DecodeError> {
    Ok(Copying {
        id: r.varint("copy ID")?,
        position: Revision::new(r.zigzag("revision")?, r.zigzag("sub revision")?),
        revision: r.zigzag("revision")?,
    })
}
