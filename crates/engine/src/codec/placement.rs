//! Encoding of placements, members' placement attributes (`Site`) and placement commands. Fields
//! are in declaration order, numbers are varints, and a set of members is a count followed by the
//! IDs.

use super::group::{decode_load, encode_load};
use super::reader::{DecodeError, Reader};
use super::varint::{put_bool, put_bytes, put_varint};
use crate::types::placement::{Members, PlaceCommand, Placement, Reason, Site, Stage};
use crate::types::{GroupId, LogIndex, NodeId, Term};
use bytes::{BufMut, BytesMut};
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

fn weight(r: &mut Reader<'_>) -> Result<u16, DecodeError> {
    r.varint("weight")?.try_into().map_err(|_| r.error("a weight of 16 bits"))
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
        weight: if r.remaining() > 0 { weight(r)? } else { 0 },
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

/// Appends a placement command, starting with its tag.
pub fn encode_place(command: &PlaceCommand, out: &mut BytesMut) {
    match command {
        PlaceCommand::Create { name, quota_bytes, load, copies, away } => {
            put_varint(out, 1);
            put_bytes(out, name.as_bytes());
            put_varint(out, *quota_bytes);
            encode_load(*load, out);
            put_varint(out, *copies);
            encode_members(away, out);
        }
        PlaceCommand::Want { group, copies, pins } => {
            put_numbers(out, &[2, group.0, *copies]);
            encode_members(pins, out);
        }
        PlaceCommand::Mark { member, zone, is_drained, is_full } => {
            put_numbers(out, &[3, member.0]);
            put_bool(out, zone.is_some());
            if let Some(zone) = zone {
                put_bytes(out, zone.as_bytes());
            }
            for mark in [is_drained, is_full] {
                put_bool(out, mark.is_some());
                if let Some(mark) = mark {
                    put_bool(out, *mark);
                }
            }
        }
        PlaceCommand::Move { group, moves, target, reason } => {
            put_numbers(out, &[4, group.0, *moves]);
            encode_members(target, out);
            out.put_u8(reason.number());
        }
        PlaceCommand::Report { group, moves, term, index, stage } => {
            put_numbers(out, &[5, group.0, *moves, term.0, index.0]);
            out.put_u8(stage.number());
        }
        PlaceCommand::Weigh { group, weight } => {
            put_numbers(out, &[7, group.0, u64::from(*weight)])
        }
        PlaceCommand::Forgotten { group, member, at } => {
            put_numbers(out, &[6, group.0, member.0, at.0]);
        }
    }
}

/// Decodes what `encode_place` wrote.
pub fn decode_place(r: &mut Reader<'_>) -> Result<PlaceCommand, DecodeError> {
    let group = |r: &mut Reader<'_>| r.varint("group id").map(GroupId);
    Ok(match r.varint("placement command")? {
        1 => PlaceCommand::Create {
            name: r.string("group's name")?,
            quota_bytes: r.varint("quota")?,
            load: decode_load(r)?,
            copies: r.varint("copies")?,
            away: decode_members(r)?,
        },
        2 => PlaceCommand::Want {
            group: group(r)?,
            copies: r.varint("copies")?,
            pins: decode_members(r)?,
        },
        3 => PlaceCommand::Mark {
            member: member(r)?,
            zone: r.option("zone flag", |r| r.string("zone"))?,
            is_drained: r.option("drained flag", |r| r.bool("drained"))?,
            is_full: r.option("full flag", |r| r.bool("full"))?,
        },
        4 => PlaceCommand::Move {
            group: group(r)?,
            moves: r.varint("moves")?,
            target: decode_members(r)?,
            reason: r.variant("reason", "a known reason")?,
        },
        5 => PlaceCommand::Report {
            group: group(r)?,
            moves: r.varint("moves")?,
            term: Term(r.varint("term")?),
            index: index(r)?,
            stage: r.variant("stage", "a known stage")?,
        },
        6 => PlaceCommand::Forgotten { group: group(r)?, member: member(r)?, at: index(r)? },
        7 => PlaceCommand::Weigh { group: group(r)?, weight: weight(r)? },
        _ => return Err(r.error("a known placement command")),
    })
}
