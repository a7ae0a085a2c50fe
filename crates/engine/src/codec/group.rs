//! Encoding of a group's replicated settings.
//!
//! `name | quota varint | phase u8 | count and limits, varints`
//!
//! Records in the legacy format have no limits, and end after the phase byte.

use super::reader::{DecodeError, Reader};
use super::varint::{put_bytes, put_varint};
use crate::types::group::{Limits, LoadId};
use crate::types::{GroupInfo, Phase};
use bytes::{BufMut, BytesMut};
use quorate_raft::types::variants::{Numbered, numbered};

numbered!(Phase { 0 => Serving, 1 => Suspended, 2 => Deleted, 3 => Loading });

/// Appends a group's settings.
pub fn encode_group(info: &GroupInfo, out: &mut BytesMut) {
    let GroupInfo { name, quota_bytes, phase, limits } = info;
    put_bytes(out, name.as_bytes());
    put_varint(out, *quota_bytes);
    out.put_u8(phase.number());
    put_varint(out, limits.all().len() as u64);
    limits.all().iter().for_each(|value| put_varint(out, *value));
}

/// Decodes what `encode_group` wrote, or a legacy record without limits.
pub fn decode_group(r: &mut Reader<'_>) -> Result<GroupInfo, DecodeError> {
    Ok(GroupInfo {
        name: r.string("group's name")?,
        quota_bytes: r.varint("group's quota")?,
        phase: r.variant("group's phase", "a known phase")?,
        limits: decode_limits(r)?,
    })
}

/// Appends the optional ID of the backup that a group is restored from. The first byte is 0 for
/// `None`, 1 for `LoadId(0)`, and 2 for any other ID, which then follows as a varint.
pub fn encode_load(load: Option<LoadId>, out: &mut BytesMut) {
    out.put_u8(load.map_or(0, |id| 1 + u8::from(id.0 > 0)));
    load.iter().filter(|id| id.0 > 0).for_each(|id| put_varint(out, id.0));
}

/// Decodes what `encode_load` wrote.
pub fn decode_load(r: &mut Reader<'_>) -> Result<Option<LoadId>, DecodeError> {
    match r.u8("kind of load")? {
        0 => Ok(None),
        1 => Ok(Some(LoadId(0))),
        2 => decode_load_id(r).map(Some),
        _ => Err(r.error("a known kind of load")),
    }
}

pub(super) fn decode_load_id(r: &mut Reader<'_>) -> Result<LoadId, DecodeError> {
    Some(r.varint("load id")?).filter(|id| *id > 0).map(LoadId).ok_or_else(|| r.error("a load id"))
}

fn decode_limits(r: &mut Reader<'_>) -> Result<Limits, DecodeError> {
    let mut all = Limits::default().all();
    if r.remaining() > 0 {
        let stored = r.list(1, "group's limits", |r| r.varint("a limit"))?;
        all.iter_mut().zip(stored).for_each(|(value, stored)| *value = stored);
    }
    Ok(Limits::of_all(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_id_has_a_stable_encoding() {
        let cases: [(_, &[u8]); 4] =
            [(None, &[0]), (Some(0), &[1]), (Some(1), &[2, 1]), (Some(300), &[2, 0xac, 2])];
        for (id, expected) in cases {
            let (load, mut out) = (id.map(LoadId), BytesMut::new());
            encode_load(load, &mut out);
            assert_eq!(out, expected);
            assert_eq!(decode_load(&mut Reader::new(&out.freeze())), Ok(load));
        }
    }
}
