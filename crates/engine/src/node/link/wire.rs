//! The frames in a tunnel between two `Node`s. They need cluster version 6.
//!
//! ```text
//! frame:     length 4 | checksum 4 | call number | request or response
//! request:   group | kind 1 | fields of the kind
//! response:  0 | answer    or    1 | is for another member 1 | error
//! ```

use crate::codec::checksum::crc32;
use crate::codec::varint::{put_bool, put_bytes, put_varint};
use crate::codec::{DecodeError, Reader};
use crate::managed::outbox::read_u32;
use crate::managed::{Command, Operation, RequestError};
use crate::types::limits::{FRAME_BYTES_MAX, PEER_WRITE_BYTES};
use crate::types::{Error, GroupId, LogIndex, NodeId, Payload, RequestId};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

const HEADER_BYTES: usize = 8;
const READ_BYTES: usize = 16 << 10;
/// An answer may have `FRAME_BYTES_MAX`, as a frame of a backup may.
const BODY_BYTES_MAX: usize = FRAME_BYTES_MAX + 64;

/// The errors without fields that keep their variant. A position here is their tag, so add only at the end.
const PLAIN_ERRORS: [RequestError; 17] = [
    RequestError::Engine(Error::NoSpace),
    RequestError::Engine(Error::RequestTooLarge),
    RequestError::Engine(Error::UndecodableCommand),
    RequestError::Engine(Error::TooManyRequests),
    RequestError::Engine(Error::NoLeader),
    RequestError::Engine(Error::Timeout),
    RequestError::Engine(Error::TimeoutLeaderFail),
    RequestError::Engine(Error::TimeoutConnectionLost),
    RequestError::Engine(Error::GroupNotFound),
    RequestError::Engine(Error::GroupLoading),
    RequestError::Unanswered(Error::Timeout),
    RequestError::Unanswered(Error::TimeoutLeaderFail),
    RequestError::Unanswered(Error::TimeoutConnectionLost),
    RequestError::SessionsOff,
    RequestError::SessionExpired,
    RequestError::ReplyLost,
    RequestError::Engine(Error::LeaderChanged),
];
const OTHER: u8 = 255;
const VERSION_NOT_ACTIVE: u8 = 254;
const SEQUENCE_USED: u8 = 253;
const OUT_OF_ORDER: u8 = 252;
const OUTBOX_FULL: u8 = 251;
const QUERY_FAILED: u8 = 250;

/// What a member asks of another's replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::node) enum Call {
    /// An operation, and the application version of its command. The answer is the encoded reply.
    Propose(Operation, u32),
    Query(Bytes),
    /// See `Pins::pin`. The answer is empty, or the new index.
    Pin(LogIndex),
    /// The answer is the next frame of the pinned state, or empty after the last.
    NextFrame,
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::node) struct Refusal {
    pub error: RequestError,
    /// Whether the call may be made again at another member.
    pub is_for_another_member: bool,
}

pub(in crate::node) type Response = Result<Bytes, Refusal>;

impl Call {
    pub fn is_repeatable(&self) -> bool {
        !matches!(self, Call::Propose(Operation::Apply(_), _))
    }
}

fn put_frame(out: &mut BytesMut, number: u64, put_body: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_bytes(0, HEADER_BYTES);
    put_varint(out, number);
    put_body(out);

    let (mut header, body) = out[start..].split_at_mut(HEADER_BYTES);
    header.put_u32_le(body.len() as u32);
    header.put_u32_le(crc32(body));
}

/// Returns `None` once the tunnel has ended or has delivered something else than a frame.
pub(in crate::node) async fn read_frame(
    tunnel: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
) -> Option<Bytes> {
    loop {
        if let Some(mut header) = buffer.get(..HEADER_BYTES) {
            let (bytes, checksum) = (header.get_u32_le() as usize, header.get_u32_le());
            if bytes > BODY_BYTES_MAX {
                return None;
            }
            if buffer.len() >= HEADER_BYTES + bytes {
                let body = buffer.split_to(HEADER_BYTES + bytes).freeze().slice(HEADER_BYTES..);
                return (crc32(&body) == checksum).then_some(body);
            }
        }

        buffer.reserve(buffer.len().clamp(READ_BYTES, PEER_WRITE_BYTES));
        tunnel.read_buf(buffer).await.ok().filter(|bytes| *bytes > 0)?;
    }
}

pub(in crate::node) fn put_request(out: &mut BytesMut, number: u64, group: GroupId, call: Call) {
    put_frame(out, number, |out| {
        put_varint(out, group.0);
        match call {
            Call::Propose(operation, version) => {
                out.put_u8(0);
                put_varint(out, version.into());
                out.put(Command::from(operation).encode(RequestId { origin: 0, seq: 0 }));
            }
            Call::Query(query) => {
                out.put_u8(1);
                out.put(query);
            }
            Call::Pin(index) => {
                out.put_u8(2);
                put_varint(out, index.0);
            }
            Call::NextFrame => out.put_u8(3),
        }
    });
}

pub(in crate::node) fn decode_request(body: &Bytes) -> Result<(u64, GroupId, Call), DecodeError> {
    let r = &mut Reader::new(body);
    let (number, group) = (r.varint("call number")?, GroupId(r.varint("group")?));

    let call = match r.u8("kind of call")? {
        0 => {
            let version = read_u32(r, "version")?;
            let is_clients =
                |it: &Operation| it.uses_session() || matches!(it, Operation::Apply(_));
            match Command::decode(&body.slice(r.offset()..))?.payload {
                Payload::Machine(Command { operation, .. }) if is_clients(&operation) => {
                    Call::Propose(operation, version)
                }
                _ => return Err(r.error("an operation of a client")),
            }
        }
        1 => Call::Query(body.slice(r.offset()..)),
        2 => Call::Pin(LogIndex(r.varint("index")?)),
        3 => Call::NextFrame,
        _ => return Err(r.error("a known kind of call")),
    };
    Ok((number, group, call))
}

pub(in crate::node) fn put_response(out: &mut BytesMut, number: u64, response: Response) {
    put_frame(out, number, |out| {
        put_bool(out, response.is_err());
        match response {
            Ok(answer) => out.put(answer),
            Err(refusal) => {
                put_bool(out, refusal.is_for_another_member);
                put_error(out, &refusal.error);
            }
        }
    });
}

/// Decodes a response of `member`.
pub(in crate::node) fn decode_response(
    body: &Bytes,
    member: NodeId,
) -> Result<(u64, Response), DecodeError> {
    let r = &mut Reader::new(body);
    let number = r.varint("call number")?;
    if !r.bool("error flag")? {
        return Ok((number, Ok(body.slice(r.offset()..))));
    }

    let is_for_another_member = r.bool("retry flag")?;
    Ok((number, Err(Refusal { is_for_another_member, error: read_error(r, member)? })))
}

fn put_error(out: &mut BytesMut, error: &RequestError) {
    if let Some(tag) = PLAIN_ERRORS.iter().position(|plain| plain == error) {
        return out.put_u8(tag as u8);
    }

    let (tag, numbers, text) = match error {
        RequestError::VersionNotActive { needed, active } => {
            (VERSION_NOT_ACTIVE, [*needed, *active].map(u64::from), String::new())
        }
        RequestError::SequenceUsed { latest } => (SEQUENCE_USED, [*latest, 0], String::new()),
        RequestError::OutOfOrder { next } => (OUT_OF_ORDER, [*next, 0], String::new()),
        RequestError::OutboxFull { receiver } => (OUTBOX_FULL, [0, 0], receiver.clone()),
        RequestError::QueryFailed(cause) => (QUERY_FAILED, [0, 0], cause.clone()),
        other => {
            // Unlike the caller's own member, another one may be replaced by the next attempt.
            let has_left = matches!(other, RequestError::NotHosted { .. });
            let flags = [other.is_outcome_unknown(), other.is_transient() || has_left];
            (OTHER, flags.map(u64::from), other.to_string())
        }
    };

    out.put_u8(tag);
    numbers.into_iter().for_each(|number| put_varint(out, number));
    put_bytes(out, text.as_bytes());
}

fn read_error(r: &mut Reader<'_>, member: NodeId) -> Result<RequestError, DecodeError> {
    let tag = r.u8("kind of error")?;
    if let Some(plain) = PLAIN_ERRORS.get(usize::from(tag)) {
        return Ok(plain.clone());
    }

    let (first, second) = (r.varint("error's number")?, r.varint("error's number")?);
    let text = r.string("error's text")?;
    Ok(match tag {
        VERSION_NOT_ACTIVE => {
            RequestError::VersionNotActive { needed: first as u32, active: second as u32 }
        }
        SEQUENCE_USED => RequestError::SequenceUsed { latest: first },
        OUT_OF_ORDER => RequestError::OutOfOrder { next: first },
        OUTBOX_FULL => RequestError::OutboxFull { receiver: text },
        QUERY_FAILED => RequestError::QueryFailed(text),
        OTHER => RequestError::Forwarded {
            member,
            cause: text,
            is_outcome_unknown: first != 0,
            is_transient: second != 0,
        },
        _ => return Err(r.error("a known kind of error")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use proptest::prelude::*;

    fn body_of(frame: &[u8]) -> Option<Bytes> {
        read_frame(&mut &frame[..], &mut BytesMut::new()).now_or_never().unwrap()
    }

    #[test]
    fn an_error_keeps_what_a_caller_decides_by() {
        let others = [
            RequestError::VersionNotActive { needed: 3, active: 2 },
            RequestError::SequenceUsed { latest: 7 },
            RequestError::OutOfOrder { next: 8 },
            RequestError::OutboxFull { receiver: "a".into() },
            RequestError::QueryFailed("b".into()),
        ];
        let received = |error: &RequestError| {
            let mut frame = BytesMut::new();
            put_response(
                &mut frame,
                5,
                Err(Refusal { error: error.clone(), is_for_another_member: true }),
            );
            let (number, response) = decode_response(&body_of(&frame).unwrap(), NodeId(2)).unwrap();
            assert_eq!(number, 5);
            response.unwrap_err().error
        };
        for error in PLAIN_ERRORS.iter().chain(&others) {
            assert_eq!(received(error), *error);
        }

        let stopped = received(&Error::Stopped.into());
        assert!(matches!(stopped, RequestError::Forwarded { member: NodeId(2), .. }));
        assert!(stopped.is_outcome_unknown() && !stopped.is_transient());
    }

    #[test]
    fn a_request_keeps_its_bytes_and_a_damaged_one_is_refused() {
        let call = Call::Propose(Operation::Apply(Bytes::from_static(b"x")), 2);
        let mut frame = BytesMut::new();
        put_request(&mut frame, 5, GroupId(3), call.clone());
        assert_eq!(frame[HEADER_BYTES..], [5, 3, 0, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, b'x']);
        assert_eq!(decode_request(&body_of(&frame).unwrap()).unwrap(), (5, GroupId(3), call));

        for at in 0..frame.len() {
            let mut damaged = frame.to_vec();
            damaged[at] ^= 0x10;
            assert_eq!(body_of(&damaged), None, "byte {at}");
        }
    }

    #[test]
    fn a_decoded_request_is_never_an_operation_of_the_engine() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let check = |tail: Vec<u8>| {
            let stamped = [5, 3, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 128, 1, 0, 0];
            let body = Bytes::from([&stamped[..], &tail].concat());
            _ = decode_response(&tail.into(), NodeId(2));
            if let Ok((_, _, Call::Propose(operation, _))) = decode_request(&body) {
                prop_assert!(operation.uses_session() || matches!(operation, Operation::Apply(_)));
            }
            Ok(())
        };
        runner.run(&proptest::collection::vec(0..12_u8, 0..24), check).unwrap();
    }
}
