//! Encodes a watch response in chunks, as the client reads it.
//!
//! A gRPC message starts with its length, so the events are scanned twice: to measure the message, and
//! to encode it. Between two chunks, a stream holds only its position, which may be inside an event.
//! Many streams can therefore wait in the same large revision.

use crate::member::stored_events::{EventSink, StoredEvents};
use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_etcd_api::encoding::{WatchFrame, event_len, pairs};
use quorate_etcd_api::grpc::framing::Prefix;
use quorate_kv::codec::key_value::Fields;
use quorate_kv::mvcc::watch::{EventRefs, Picked};
use quorate_kv::types::ApiError;
use quorate_kv::types::reply::{Event, EventKind};
use quorate_raft::buggify;
use tonic::Status;

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks for a stored event, which is read again for each of them.
const EVENT_CHUNKS_MAX: usize = 8;

/// The events of a response, and a position in them.
pub(super) enum Source {
    /// Events that all watchers share. The position is a batch and an event in it.
    Buffered(Vec<EventRefs>, (usize, usize)),
    Stored(StoredEvents),
}

impl Source {
    /// Passes events to `sink` until it declines one. Returns the sink, and whether no event is left.
    /// The position changes only if `advances` is set.
    async fn scan<S: EventSink>(
        &mut self,
        mut sink: S,
        advances: bool,
    ) -> Result<(S, bool), Status> {
        match self {
            Source::Stored(events) => {
                let from = events.next;
                let scanned = events.scan(sink).await.map_err(interrupted)?;
                if !advances {
                    events.next = from;
                }
                Ok(scanned)
            }
            Source::Buffered(batches, position) => {
                let (mut batch, mut at) = *position;
                while let Some(refs) = batches.get(batch) {
                    let event = match &refs.picked {
                        Picked::All => refs.events.get(at),
                        Picked::Some(picked) => picked.get(at).map(|at| &refs.events[*at as usize]),
                    };
                    match event {
                        None => (batch, at) = (batch + 1, 0),
                        Some(event) if sink.take(event) => at += 1,
                        Some(_) => break,
                    }
                }

                if advances {
                    *position = (batch, at);
                }
                Ok((sink, batch == batches.len()))
            }
        }
    }
}

/// Returns the status for a stream that cannot finish a revision. Clients reconnect after it, and then
/// learn of a compaction in the usual way.
pub(crate) fn interrupted(error: ApiError) -> Status {
    match error {
        ApiError::Compacted => Status::unavailable(
            "quorate: a revision was compacted while the client was not reading its events",
        ),
        error => error.into(),
    }
}

/// One watcher's events, to be sent as one message or as its fragments.
pub(super) struct LargeEvents {
    head: WatchFrame,
    source: Source,
    prev_kv: bool,
    fragment_bytes_max: usize,
    /// Bytes that the current message still lacks.
    left: usize,
    /// Bytes of the next event that have been sent.
    sent: usize,
    is_last_message: bool,
}

impl LargeEvents {
    pub fn new(
        head: WatchFrame,
        source: Source,
        prev_kv: bool,
        fragment_bytes_max: usize,
    ) -> LargeEvents {
        LargeEvents {
            head,
            source,
            prev_kv,
            fragment_bytes_max,
            left: 0,
            sent: 0,
            is_last_message: false,
        }
    }

    /// Whether the next chunk, if there is one, begins a message.
    pub fn is_between_messages(&self) -> bool {
        self.left == 0
    }

    /// Returns the next bytes of the response body, or `None` after the last.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        if self.left == 0 {
            return if self.is_last_message { Ok(None) } else { self.begin_message().await };
        }

        let chunk = Chunk {
            out: Vec::new(),
            bytes_max: self.left.min(buggify::limit("large-revision", CHUNK_BYTES, 100)),
            is_reread: matches!(self.source, Source::Stored(_)),
            prev_kv: self.prev_kv,
            sent: self.sent,
            skip: 0,
        };
        let (Chunk { out, sent, .. }, _) = self.source.scan(chunk, true).await?;
        assert!((1..=self.left).contains(&out.len()), "both scans see the same events");

        self.left -= out.len();
        self.sent = sent;
        Ok(Some(out.into()))
    }

    async fn begin_message(&mut self) -> Result<Option<Bytes>, Status> {
        // A message begins with its length, so measure its events before encoding any.
        self.head.fragment = true;
        let bytes_max = self.fragment_bytes_max.saturating_sub(self.head.encoded_len());
        let size = Size { bytes: 0, events: 0, bytes_max, prev_kv: self.prev_kv };
        let (size, is_last) = self.source.scan(size, false).await?;
        self.left = size.bytes;
        self.is_last_message = is_last;
        self.head.fragment = !is_last;

        let mut out = Prefix::encode(self.head.encoded_len() + size.bytes)?.to_vec();
        self.head.encode_raw(&mut out);

        if let Source::Stored(events) = &self.source {
            events.count_sent(size.events);
        }
        Ok((size.events > 0).then(|| out.into()))
    }
}

/// Measures the events of one message. As in etcd, a single event may exceed the limit.
struct Size {
    bytes: usize,
    events: usize,
    bytes_max: usize,
    prev_kv: bool,
}

impl EventSink for Size {
    fn take(&mut self, event: &Event) -> bool {
        let bytes = self.bytes + event_len(event, self.prev_kv).1;
        let fits = self.events == 0 || bytes < self.bytes_max;
        if fits {
            self.bytes = bytes;
            self.events += 1;
        }
        fits
    }
}

/// Encodes one chunk, and copies no bytes that are outside it.
struct Chunk {
    out: Vec<u8>,
    bytes_max: usize,
    is_reread: bool,
    prev_kv: bool,
    /// Bytes of the current event that are in this chunk or in earlier ones.
    sent: usize,
    /// Bytes that `put` must still skip, because earlier chunks have them.
    skip: usize,
}

impl Chunk {
    fn put(&mut self, bytes: &[u8]) {
        let (skipped, rest) = bytes.split_at(self.skip.min(bytes.len()));
        let taken = rest.len().min(self.bytes_max - self.out.len());
        self.out.extend_from_slice(&rest[..taken]);
        self.skip -= skipped.len();
        self.sent += taken;
    }

    /// Puts a field's number, and its value or length. proto3 omits both if that is zero.
    fn put_field(&mut self, tag: u32, kind: WireType, number: u64) {
        let mut bytes = [0; 11];
        let mut rest = &mut bytes[..];
        if number != 0 {
            encode_key(tag, kind, &mut rest);
            encode_varint(number, &mut rest);
        }
        let unused = rest.len();
        self.put(&bytes[..bytes.len() - unused]);
    }
}

impl EventSink for Chunk {
    fn take(&mut self, event: &Event) -> bool {
        use WireType::{LengthDelimited, Varint};
        let (inner, len) = event_len(event, self.prev_kv);
        if self.out.is_empty() {
            let share = if self.is_reread { len.div_ceil(EVENT_CHUNKS_MAX) } else { 0 };
            self.bytes_max = self.bytes_max.max(share.min(len - self.sent));
            self.out.reserve_exact(self.bytes_max);
        }

        // The field numbers are those of etcd's `WatchResponse`, `Event` and `KeyValue`.
        self.skip = self.sent;
        self.put_field(11, LengthDelimited, inner as u64);
        self.put_field(1, Varint, u64::from(event.kind == EventKind::Delete));
        for (tag, kv) in pairs(event, self.prev_kv) {
            self.put_field(tag, LengthDelimited, Fields::from(kv).encoded_len() as u64);
            self.put_field(1, LengthDelimited, kv.key.len() as u64);
            self.put(&kv.key);
            self.put_field(2, Varint, kv.create_revision as u64);
            self.put_field(3, Varint, kv.mod_revision as u64);
            self.put_field(4, Varint, kv.version as u64);
            self.put_field(5, LengthDelimited, kv.value.len() as u64);
            self.put(&kv.value);
            self.put_field(6, Varint, kv.lease.0 as u64);
        }

        let is_complete = self.sent == len;
        if is_complete {
            self.sent = 0;
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_etcd_api::encoding::{Encodings, split};
    use quorate_kv::types::LeaseId;
    use quorate_kv::types::reply::KeyValue;

    #[tokio::test]
    async fn the_chunks_add_up_to_the_buffered_encoding() {
        let kv = |n: usize| KeyValue {
            key: vec![b'k'; 1 + n % 300].into(),
            value: (0..n * n * 7 % 150_000).map(|at| at as u8).collect(),
            mod_revision: 300,
            create_revision: n as i64,
            version: n as i64 % 3,
            lease: LeaseId(-(n as i64 % 2)),
        };
        let event = |n: usize| Event {
            kind: [EventKind::Put, EventKind::Delete][n % 2],
            kv: kv(n * 37),
            prev_kv: (!n.is_multiple_of(3)).then(|| kv(n)),
        };
        let all =
            EventRefs { revision: 300, events: (0..12).map(event).collect(), picked: Picked::All };
        let batches = vec![EventRefs { picked: Picked::Some([1, 5].into()), ..all.clone() }, all];
        let head = WatchFrame { watch_id: 7, ..WatchFrame::default() };
        for (prev_kv, bytes_max) in [(true, usize::MAX), (false, 200_000), (true, 1)] {
            let (mut frames, mut expected, mut found) =
                (Default::default(), Vec::new(), Vec::new());
            split(
                head.clone(),
                &Encodings::default().of(&batches, prev_kv),
                bytes_max,
                &mut frames,
            );
            for frame in frames {
                expected.push(0);
                expected.extend((frame.encoded_len() as u32).to_be_bytes());
                frame.encode_raw(&mut expected);
            }
            let source = Source::Buffered(batches.clone(), (0, 0));
            let mut events = LargeEvents::new(head.clone(), source, prev_kv, bytes_max);
            while let Some(chunk) = events.next_chunk().await.unwrap() {
                assert!(chunk.len() <= CHUNK_BYTES);
                found.extend_from_slice(&chunk);
            }
            assert!(found == expected, "fragments of {bytes_max} bytes");
        }
    }
}
