//! Encoding of one member record.

use super::encoding::{Encoding, Fixed64, Flag, List, Nested, Optional, Text};
use super::reader::{DecodeError, Reader};
use super::table::wire_table;
use crate::types::Member;
use bytes::BytesMut;

wire_table! {
    struct Member {
        id: Fixed64,
        name: Text,
        peer_urls: List<Text, 1>,
        client_urls: List<Text, 1>,
        is_learner: Flag,
        incarnation: Optional<Fixed64>,
    }
}

/// Appends a member record.
pub fn encode_member(member: &Member, out: &mut BytesMut) {
    Nested::put(member, out);
}

/// Decodes what `encode_member` wrote.
pub fn decode_member(r: &mut Reader<'_>) -> Result<Member, DecodeError> {
    Nested::read(r, "member")
}
