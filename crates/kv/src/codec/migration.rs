//! Encoding of a migration's commands and of its state.

use super::load::{Ttls, UserRows, Versions};
use crate::types::migration::{
    Access, Copying, Ending, Guard, LogPosition, Migration, MigrationCommand, Stage, Step,
};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::codec::encoding::{
    ByteString, Encoding, Flag, List, Nested, Text, Varint, Zigzag,
};
use quorate_engine::codec::reader::{DecodeError, Reader};
use quorate_engine::codec::table::wire_table;
use quorate_engine::codec::varint::{put_bool, put_bytes, put_varint, put_zigzag};
use quorate_engine::types::version::ClusterVersion;
use std::sync::Arc;

wire_table! {
    struct MigrationCommand { id: Varint, step: Nested }
}

wire_table! {
    enum Step {
        1 => Start {
            source: SharedAccess,
            source_id: Varint,
            has_all_keyspaces: Flag,
        }, since ClusterVersion::V3;
        2 => Revisions { versions: Versions, leases: Ttls }, since ClusterVersion::V3;
        3 => BeginCopy { copy: Nested, compact_revision: Zigzag }, since ClusterVersion::V3;
        4 => Forget { copy: Varint, keys: List<ByteString, 1> }, since ClusterVersion::V3;
        5 => Versions { copy: Varint, versions: Versions, leases: Ttls }, since ClusterVersion::V3;
        6 => EndCopy { copy: Varint, is_snapshot: Flag }, since ClusterVersion::V3;
        7 => Leases {
            number: Varint,
            granted: Ttls,
            ended: List<Zigzag, 1>,
        }, since ClusterVersion::V3;
        8 => Users { number: Varint, version: Varint, rows: UserRows }, since ClusterVersion::V3;
        9 => UsersChanged, since ClusterVersion::V3;
        10 => Compact { revision: Varint }, since ClusterVersion::V3;
        11 => Forward, since ClusterVersion::V3;
        12 => Hold { switch: Varint }, since ClusterVersion::V3;
        13 => Abort { switch: Varint }, since ClusterVersion::V3;
        14 => Unfenced { switch: Varint }, since ClusterVersion::V3;
        15 => Finish {
            switch: Varint,
            revision: Varint,
            lease_steps: Varint,
            user_steps: Varint,
        }, since ClusterVersion::V3;
        16 => Promote { revision: Varint, skip_revisions: Varint }, since ClusterVersion::V3;
        17 => Stop, since ClusterVersion::V3;
        18 => Diverge { reason: Text }, since ClusterVersion::V3;
        19 => TakeOver {
            switch: Varint,
            revision: Varint,
            lease_steps: Varint,
            user_steps: Varint,
            remaining: Ttls,
        }, since ClusterVersion::V4;
        20 => Guard(guard: Nested), since ClusterVersion::V4;
        21 => Observed(position: Nested), since ClusterVersion::V4;
        22 => Compared { is_equal: Flag }, since ClusterVersion::V4;
        23 => Token { user_steps: Varint, token: Text, user: Text }, since ClusterVersion::V4;
        24 => Replaced { reason: Text }, since ClusterVersion::V4;
        25 => Written { revision: Varint }, since ClusterVersion::V4;
        26 => PromoteTo { revision: Varint, target: Varint }, since ClusterVersion::V6;
    }
}

wire_table! {
    enum Guard {
        0 => Absent;
        1 => WithCredentials;
        2 => WithoutCredentials;
        3 => Finished;
    }
}

wire_table! {
    struct LogPosition { term: Varint, index: Varint }
}

wire_table! {
    struct Copying { id: Varint, position: Nested, revision: Zigzag }
}

wire_table! {
    struct Access {
        endpoints: List<Text, 1>,
        keyspace: Text,
        user: Text,
        password: Text,
        ca: ByteString,
        certificate: ByteString,
        key: ByteString,
        skips_verification: Flag,
    }
}

/// The encoding of an `Access` that is kept for as long as the migration lasts.
struct SharedAccess;

impl Encoding<Arc<Access>> for SharedAccess {
    fn put(access: &Arc<Access>, out: &mut BytesMut) {
        Nested::put(&**access, out);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Arc<Access>, DecodeError> {
        let mut access: Access = Nested::read(r, what)?;

        // Copy the PEM data, which would otherwise pin the buffer that it arrived in.
        for pem in [&mut access.ca, &mut access.certificate, &mut access.key] {
            *pem = Bytes::copy_from_slice(pem);
        }
        Ok(Arc::new(access))
    }
}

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

/// Encodes the state as it is stored in the `META` tree.
pub(crate) fn encode_state(state: &Migration) -> Bytes {
    let out = &mut BytesMut::new();
    put_varint(out, state.id);
    SharedAccess::put(&state.source, out);
    put_varint(out, state.source_id);
    put_bool(out, state.has_all_keyspaces);
    out.put_u8(stage_tag(&state.stage));
    put_bool(out, state.stage.forwards());
    put_varint(out, state.switches);
    put_bool(out, state.stage.is_fenced());
    put_bool(out, state.stage.copy().is_some());
    if let Some(copy) = &state.stage.copy() {
        Nested::put(copy, out);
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
        Nested::put(&state.guard, out);
        Nested::put(&state.source_log, out);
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
    let source = SharedAccess::read(r, "source")?;
    let source_id = r.varint("source ID")?;
    let has_all_keyspaces = r.bool("all-keyspaces flag")?;
    let unknown = r.error("known migration stage");
    let tag = r.u8("migration stage")?;
    let was_forwarding = r.bool("forwarding flag")?;
    let switches = r.varint("switches")?;
    let is_fenced = r.bool("fence flag")?;
    let copy = r.option("copy flag", |r| Nested::read(r, "copy"))?;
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
        state.guard = Nested::read(r, "guard")?;
        state.source_log = Nested::read(r, "source's position")?;
        state.written_revision = r.zigzag("written revision")?;
        state.was_equal = r.option("comparison flag", |r| r.bool("comparison"))?;
    }
    r.finish().map(|()| state)
}
