//! Hand-written protobuf encoding, for responses where the generated types would copy too much.
//!
//! An event is encoded once, as field 11 (`events`) of a `WatchResponse`. Every watcher of that
//! event sends the same bytes after its own header fields.

use crate::proto::etcdserverpb::ResponseHeader;
use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, bool, encode_key, encode_varint, encoded_len_varint, int64, message,
    skip_field, string,
};
use prost::{DecodeError, Message};
use quorate_kv::codec::key_value::Fields;
use quorate_kv::mvcc::RangeEntry;
use quorate_kv::mvcc::watch::{EventRefs, Picked};
use quorate_kv::types::StorageError;
use quorate_kv::types::reply::{Event, EventKind, KeyValue};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

const EVENTS_TAG: u32 = 11;
/// Field number of `RangeResponse.kvs`.
pub const ENTRIES_TAG: u32 = 2;
/// Field number of `DeleteRangeResponse.prev_kvs`.
pub const DELETED_TAG: u32 = 3;

/// A `WatchResponse` whose events are already encoded. This type can only be encoded: its decoder
/// ignores all fields. Clients decode the bytes as an ordinary `WatchResponse`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchFrame {
    pub header: Option<ResponseHeader>,
    pub watch_id: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub cancel_reason: String,
    pub fragment: bool,
    /// The encoded `events` fields in order, including their tags. Watchers of the same events
    /// share these bytes.
    pub events: Bytes,
}

impl Message for WatchFrame {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if let Some(header) = &self.header {
            message::encode(1, header, buf);
        }
        if self.watch_id != 0 {
            int64::encode(2, &self.watch_id, buf);
        }
        if self.created {
            bool::encode(3, &self.created, buf);
        }
        if self.canceled {
            bool::encode(4, &self.canceled, buf);
        }
        if self.compact_revision != 0 {
            int64::encode(5, &self.compact_revision, buf);
        }
        if !self.cancel_reason.is_empty() {
            string::encode(6, &self.cancel_reason, buf);
        }
        if self.fragment {
            bool::encode(7, &self.fragment, buf);
        }
        buf.put_slice(&self.events);
    }

    fn encoded_len(&self) -> usize {
        let flag = |set: bool| if set { 2 } else { 0 };
        let mut len = flag(self.created) + flag(self.canceled) + flag(self.fragment);
        if let Some(header) = &self.header {
            len += message::encoded_len(1, header);
        }
        if self.watch_id != 0 {
            len += int64::encoded_len(2, &self.watch_id);
        }
        if self.compact_revision != 0 {
            len += int64::encoded_len(5, &self.compact_revision);
        }
        if !self.cancel_reason.is_empty() {
            len += string::encoded_len(6, &self.cancel_reason);
        }
        len + self.events.len()
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buf, ctx)
    }

    fn clear(&mut self) {
        *self = WatchFrame::default();
    }
}

/// Returns an event's key-value pairs with their field numbers. `with_prev` is true if the watcher
/// requested `prev_kv`.
pub fn pairs(event: &Event, with_prev: bool) -> impl Iterator<Item = (u32, &KeyValue)> {
    let previous = event.prev_kv.as_ref().filter(|_| with_prev);
    [(2, &event.kv)].into_iter().chain(previous.map(|kv| (3, kv)))
}

/// Returns the encoded length of an event, without and with its field header.
pub fn event_len(event: &Event, with_prev: bool) -> (usize, usize) {
    let kind = if event.kind == EventKind::Delete { 2 } else { 0 };
    let len = kind + pairs(event, with_prev).map(|(_, kv)| entry_len(&kv.into())).sum::<usize>();
    (len, field_len(len))
}

/// Appends one `events` field.
fn put_event(event: &Event, with_prev: bool, out: &mut Vec<u8>) {
    put_field_header(EVENTS_TAG, event_len(event, with_prev).0, out);
    if event.kind == EventKind::Delete {
        int64::encode(1, &1, out);
    }

    for (tag, kv) in pairs(event, with_prev) {
        let fields = Fields::from(kv);
        put_field_header(tag, fields.encoded_len(), out);
        fields.put_before_value(out);
        out.extend_from_slice(&kv.value);
        fields.put_after_value(out);
    }
}

/// Appends a range's entry as field `tag`, which is `ENTRIES_TAG` or `DELETED_TAG`. Its value is
/// decompressed in place.
pub fn put_entry(
    tag: u32,
    entry: &mut RangeEntry<'_>,
    out: &mut Vec<u8>,
) -> Result<(), StorageError> {
    let fields = entry.fields()?;
    put_field_header(tag, fields.encoded_len(), out);
    fields.put_before_value(out);
    entry.put_value(out)?;
    fields.put_after_value(out);
    Ok(())
}

/// Returns the number of bytes that `put_entry` appends.
#[inline]
pub fn entry_len(fields: &Fields<'_>) -> usize {
    field_len(fields.encoded_len())
}

fn put_field_header(tag: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

/// Returns the length of a field that holds `len` bytes. All tags here fit in one byte.
#[inline]
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// The events of one watch response, encoded back to back.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    bytes: Bytes,
    /// The end offset of each event in `bytes`.
    ends: Arc<[usize]>,
}

impl Encoded {
    fn new(batches: &[EventRefs], with_prev: bool) -> Encoded {
        let events = || batches.iter().flat_map(EventRefs::iter);
        let mut bytes = Vec::with_capacity(events().map(|it| event_len(it, with_prev).1).sum());
        let mut ends = Vec::new();
        for event in events() {
            put_event(event, with_prev, &mut bytes);
            ends.push(bytes.len());
        }
        Encoded { bytes: bytes.into(), ends: ends.into() }
    }
}

/// A key in the cache of encoded watch events. The first field is the list of all events of one
/// revision, and the second says which of them the watcher receives. Lists are compared by address.
/// The `Weak` does not keep a list's events alive, but it prevents another list from getting the
/// same address.
type EventsKey = (Weak<[Event]>, Picked);

/// A per-thread cache of the events that were encoded last. Watchers of the same keys often get
/// their responses one after another, and can then share one encoding.
#[derive(Debug, Default)]
pub struct Encodings {
    last: Option<(Vec<EventsKey>, bool, Encoded)>,
}

/// Maximum size of an encoding that is cached.
const ENCODINGS_BYTES_MAX: usize = 4 << 20;

impl Encodings {
    /// Returns the encoding of the events in `batches`, from the cache if possible.
    pub fn of(&mut self, batches: &[EventRefs], with_prev: bool) -> Encoded {
        if let Some((last, last_with_prev, encoded)) = &self.last
            && (last.len(), *last_with_prev) == (batches.len(), with_prev)
            && last.iter().zip(batches).all(|((events, picked), refs)| {
                std::ptr::eq(events.as_ptr(), Arc::as_ptr(&refs.events)) && *picked == refs.picked
            })
        {
            return encoded.clone();
        }
        let encoded = Encoded::new(batches, with_prev);
        // Cache the encoding only if another watcher may be waiting to send the same events. That
        // is possible only if the events' `Arc` has another owner.
        let is_shared = batches.iter().any(|refs| Arc::strong_count(&refs.events) > 1);
        self.last = (is_shared && encoded.bytes.len() <= ENCODINGS_BYTES_MAX).then(|| {
            let events_key = |refs: &EventRefs| (Arc::downgrade(&refs.events), refs.picked.clone());
            (batches.iter().map(events_key).collect(), with_prev, encoded.clone())
        });
        encoded
    }
}

/// Appends responses to `out` that combine `head` with the encoded events, splitting the events to
/// keep each response below `bytes_max`. As in etcd, every response but the last is marked as a
/// fragment, each has at least one event, and a single event may exceed the limit.
pub fn split(
    head: WatchFrame,
    Encoded { bytes, ends }: &Encoded,
    bytes_max: usize,
    out: &mut VecDeque<WatchFrame>,
) {
    // The `fragment` flag takes two bytes.
    let head_bytes = head.encoded_len() + 2;
    if head_bytes + bytes.len() < bytes_max {
        out.push_back(WatchFrame { events: bytes.clone(), ..head });
        return;
    }
    let (mut start, mut last_end) = (0, 0);
    for &end in &**ends {
        if last_end > start && head_bytes + end - start >= bytes_max {
            let events = bytes.slice(start..last_end);
            out.push_back(WatchFrame { events, fragment: true, ..head.clone() });
            start = last_end;
        }
        last_end = end;
    }
    out.push_back(WatchFrame { events: bytes.slice(start..), ..head });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert;
    use crate::proto::etcdserverpb::WatchResponse;
    use quorate_kv::types::LeaseId;
    fn kv(key: &'static str, value: &'static str, revision: i64, lease: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
            create_revision: revision,
            mod_revision: revision + 300,
            version: 2,
            lease: LeaseId(lease),
        }
    }

    #[test]
    fn a_frame_is_on_the_wire_what_the_generated_message_is() {
        let events = [
            Event { kind: EventKind::Put, kv: kv("a", "", 2, -5), prev_kv: None },
            Event {
                kind: EventKind::Put,
                kv: kv("b", "x", 1, 0),
                prev_kv: Some(kv("b", "", 1, 7)),
            },
            Event {
                kind: EventKind::Delete,
                kv: KeyValue { key: "c".into(), mod_revision: 9, ..KeyValue::default() },
                prev_kv: Some(kv("c", "old", 4, 0)),
            },
        ];
        for with_prev in [false, true] {
            let mut encoded = Vec::new();
            for event in &events {
                put_event(event, with_prev, &mut encoded);
            }
            let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 3, raft_term: 4 };
            let frame = WatchFrame {
                header: Some(header),
                watch_id: -1,
                created: true,
                canceled: true,
                compact_revision: 77,
                cancel_reason: "because".to_string(),
                fragment: true,
                events: encoded.into(),
            };
            let whole = WatchResponse {
                header: Some(header),
                watch_id: -1,
                created: true,
                canceled: true,
                compact_revision: 77,
                cancel_reason: "because".to_string(),
                fragment: true,
                events: events.iter().map(|e| convert::event_to_proto(e, with_prev)).collect(),
            };
            assert_eq!(frame.encoded_len(), whole.encoded_len());
            assert_eq!(frame.encode_to_vec(), whole.encode_to_vec());
        }
        assert_eq!(WatchFrame::default().encode_to_vec(), Vec::<u8>::new());
    }

    fn put(key: &'static str, value_bytes: usize) -> Event {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        Event {
            kind: EventKind::Put,
            kv: KeyValue { value, ..kv(key, "", 2, 0) },
            prev_kv: Some(kv(key, "old", 1, 0)),
        }
    }

    fn keys(frame: &WatchFrame) -> Vec<String> {
        let whole = WatchResponse::decode(frame.encode_to_vec().as_slice()).expect("our own");
        let key =
            |kv: crate::proto::mvccpb::KeyValue| String::from_utf8(kv.key.to_vec()).expect("text");
        whole.events.into_iter().filter_map(|event| event.kv.map(key)).collect()
    }

    #[test]
    fn watchers_of_the_same_events_share_their_bytes() {
        let events: Arc<[Event]> = vec![put("a", 1), put("b", 1), put("c", 1)].into();
        let all = EventRefs { revision: 2, events: events.clone(), picked: Picked::All };
        let some = EventRefs { picked: Picked::Some(Box::new([0, 2])), ..all.clone() };
        let mut encodings = Encodings::default();
        let message = [some, all];
        let encoded = encodings.of(&message, false);
        let mut out = VecDeque::new();
        split(WatchFrame::default(), &encoded, usize::MAX, &mut out);
        assert_eq!(keys(&out[0]), ["a", "c", "a", "b", "c"]);
        let again = encodings.of(&message, false);
        assert_eq!(again.bytes.as_ptr(), encoded.bytes.as_ptr(), "encoded twice");
        assert!(encodings.of(&message, true).bytes.len() > encoded.bytes.len());
        assert_eq!(encodings.of(&message[..1], true).ends.len(), 2);
        assert_eq!(encodings.of(&message[1..], true).ends.len(), 3);

        drop(message);
        assert_eq!(Arc::strong_count(&events), 1, "the events themselves are not kept");
        let alone = EventRefs { revision: 2, events, picked: Picked::All };
        encodings.of(&[alone], false);
        assert!(encodings.last.is_none(), "nor what nobody shares");
        let large: Arc<[Event]> = vec![put("k", ENCODINGS_BYTES_MAX)].into();
        let _other = large.clone();
        encodings.of(&[EventRefs { revision: 3, events: large, picked: Picked::All }], false);
        assert!(encodings.last.is_none(), "nor what is too large");
    }

    #[test]
    fn large_answers_are_split_between_events() {
        let events = [
            vec![put("a", 400), put("b", 400)],
            vec![put("c", 5000)],
            vec![put("d", 1), put("e", 1)],
        ];
        let batch = |events: Vec<Event>| EventRefs {
            revision: 2,
            events: events.into(),
            picked: Picked::All,
        };
        let batches: Vec<EventRefs> = events.into_iter().map(batch).collect();
        let events = Encoded::new(&batches, false);
        let head = WatchFrame {
            header: Some(ResponseHeader { revision: 9, ..ResponseHeader::default() }),
            watch_id: 3,
            ..WatchFrame::default()
        };
        let mut out = VecDeque::new();
        split(head.clone(), &events, 1000, &mut out);
        let parts: Vec<_> = out.iter().map(|part| (keys(part).concat(), part.fragment)).collect();
        let expected = [("ab", true), ("c", true), ("de", false)];
        assert_eq!(parts, expected.map(|(keys, fragment)| (keys.to_string(), fragment)));
        for part in &out {
            assert_eq!((&part.header, part.watch_id), (&head.header, 3));
            assert!(part.encoded_len() < 1000 || keys(part).len() == 1);
        }
        let mut whole = VecDeque::new();
        split(head, &events, usize::MAX, &mut whole);
        assert_eq!((whole.len(), whole[0].fragment), (1, false));
        assert_eq!(keys(&whole[0]).concat(), "abcde");
    }
}
