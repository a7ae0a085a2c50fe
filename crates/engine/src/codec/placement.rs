//! Encoding of placements, members' placement attributes (`Site`) and placement commands. Fields
//! are in declaration order, numbers are varints, and a set of members is a count followed by the
//! IDs.

use super::encoding::{Encoding, Flag, NarrowVarint, Optional, Text, Variant, Varint};
use super::group::{decode_load, encode_load};
use super::reader::{DecodeError, Reader};
use super::table::wire_table;
use super::varint::{put_bool, put_bytes, put_varint};
use crate::types::group::LoadId;
use crate::types::placement::{Members, PlaceCommand, Placement, Reason, Site, Stage};
use crate::types::version::ClusterVersion;
use crate::types::{LogIndex, NodeId, Term};
use bytes::{BufMut, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};
use quorate_raft::types::variants::{Numbered, numbered};

numbered!(Reason {
    0 => Created, 1 => Lost, 2 => Departs, 3 => Drained, 4 => Copies, 5 => Pinned, 6 => Zones, 7 => Balance
});
numbered!(Stage { 0 => Taken, 1 => Arrived, 2 => Cleared });

fn put_numbers(out: &mut BytesMut, numbers: &[u64]) {
    numbers.iter().for_each(|number| put_varint(out, *number));
}

/// Appends a set of members.
pub fn encode_members(members: &Members, out: &mut BytesMut) {
    put_varint(out, members.len() as u64);
    members.iter().for_each(|id| put_varint(out, id.0));
}

/// Decodes what `encode_members` wrote.
pub fn decode_members(r: &mut Reader<'_>) -> Result<Members, DecodeError> {
    Ok(r.list(1, "members", member)?.into_iter().collect())
}

fn member(r: &mut Reader<'_>) -> Result<NodeId, DecodeError> {
    r.varint("member").map(NodeId)
}

fn index(r: &mut Reader<'_>) -> Result<LogIndex, DecodeError> {
    r.varint("index").map(LogIndex)
}

/// Appends a placement. Nothing may follow it in the buffer: its last field, `weight`, is omitted
/// when it is 0, so a decoder would read any following bytes as the weight.
pub fn encode_placement(placement: &Placement, out: &mut BytesMut) {
    put_varint(out, placement.copies);
    [&placement.pins, &placement.homes, &placement.target]
        .into_iter()
        .for_each(|set| encode_members(set, out));
    out.put_u8(placement.reason.number());
    [&placement.holders, &placement.natives].into_iter().for_each(|set| encode_members(set, out));
    put_varint(out, placement.left.len() as u64);
    placement.left.iter().for_each(|(id, at)| put_numbers(out, &[id.0, at.0]));
    put_numbers(
        out,
        &[placement.moves, placement.mover.0, placement.cleared.0.0, placement.cleared.1.0],
    );
    if placement.weight > 0 {
        put_varint(out, placement.weight.into());
    }
}

/// Decodes what `encode_placement` wrote.
pub fn decode_placement(r: &mut Reader<'_>) -> Result<Placement, DecodeError> {
    Ok(Placement {
        copies: r.varint("copies")?,
        pins: decode_members(r)?,
        homes: decode_members(r)?,
        target: decode_members(r)?,
        reason: r.variant("reason", "a known reason")?,
        holders: decode_members(r)?,
        natives: decode_members(r)?,
        left: r
            .list(2, "previous replica members", |r| Ok((member(r)?, index(r)?)))?
            .into_iter()
            .collect(),
        moves: r.varint("moves")?,
        mover: Term(r.varint("term")?),
        cleared: (index(r)?, Term(r.varint("term")?)),
        weight: if r.remaining() > 0 { NarrowVarint::read(r, "a weight of 16 bits")? } else { 0 },
    })
}

/// Appends a member's placement attributes.
pub fn encode_site(site: &Site, out: &mut BytesMut) {
    put_bytes(out, site.zone.as_bytes());
    put_bool(out, site.is_drained);
    put_bool(out, site.is_full);
}

/// Decodes what `encode_site` wrote.
pub fn decode_site(r: &mut Reader<'_>) -> Result<Site, DecodeError> {
    Ok(Site { zone: r.string("zone")?, is_drained: r.bool("drained")?, is_full: r.bool("full")? })
}

wire_table! {
    enum PlaceCommand {
        1 => Create {
            name: Text,
            quota_bytes: Varint,
            load: OptionalLoad,
            copies: Varint,
            away: MemberSet,
        }, since ClusterVersion::V1;
        2 => Want { group: Varint, copies: Varint, pins: MemberSet }, since ClusterVersion::V1;
        3 => Mark {
            member: Varint,
            zone: Optional<Text>,
            is_drained: Optional<Flag>,
            is_full: Optional<Flag>,
        }, since ClusterVersion::V1;
        4 => Move { group: Varint, moves: Varint, target: MemberSet, reason: Variant }, since ClusterVersion::V1;
        5 => Report { group: Varint, moves: Varint, term: Varint, index: Varint, stage: Variant }, since ClusterVersion::V1;
        6 => Forgotten { group: Varint, member: Varint, at: Varint }, since ClusterVersion::V1;
        7 => Weigh { group: Varint, weight: NarrowVarint }, since ClusterVersion::V1;
        8 => CreateReplacement {
            old: Varint,
            load: OptionalLoad,
            away: MemberSet,
        }, since ClusterVersion::V6;
        9 => Replace { old: Varint, new: Varint }, since ClusterVersion::V6;
    }
}

/// The encoding of `encode_members`.
struct MemberSet;

impl Encoding<Members> for MemberSet {
    fn put(members: &Members, out: &mut BytesMut) {
        encode_members(members, out);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Members, DecodeError> {
        decode_members(r)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Members> {
        proptest::collection::btree_set(Varint::arbitrary(), 0..4).boxed()
    }
}

/// The encoding of `encode_load`.
struct OptionalLoad;

impl Encoding<Option<LoadId>> for OptionalLoad {
    fn put(load: &Option<LoadId>, out: &mut BytesMut) {
        encode_load(*load, out);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Option<LoadId>, DecodeError> {
        decode_load(r)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Option<LoadId>> {
        proptest::option::of(Varint::arbitrary().prop_map(LoadId)).boxed()
    }
}
