//! The slotted-page layout of a node, which is the same in memory and on disk.
//!
//! A node consists of a header, an array of slots that grows upward, and a heap of entries that
//! grows downward. A slot holds its entry's distance from the *end* of the buffer, so the buffer
//! can be resized by moving the two halves without changing any slot. Leaves and inner nodes share
//! this layout. An inner node's values are fixed-size `ChildRecord`s.
//!
//! Bytes from disk become a `Slotted` only through `Slotted::from_page`. It validates everything
//! that the accessors rely on, so no page can make them panic.

use super::slice::{Entry, Slice};
use bytes::{Bytes, BytesMut};
use std::cmp::Ordering;

/// Size of a page, the unit of allocation and alignment in the file.
pub(super) const PAGE_BYTES: usize = 4096;
/// Size of a node's header, which precedes its array of slots (entry offsets). The module
/// documentation in `btree/mod.rs` shows the layout.
pub(super) const HEADER_BYTES: usize = 32;
const SLOT_BYTES: usize = 4;
/// The bit that stores an entry's `live` flag (see `Tree::put`). It is the top bit of the entry's
/// slot, whose other bits give the entry's offset.
const LIVE: u32 = 1 << 31;
/// First byte of every node page.
const NODE_MAGIC: u8 = 0xb7;
/// Maximum level of a node, where leaves are level 0. No real tree comes close. Even with only two
/// children per node, a tree of 24 levels has 16 million entries, which at 2 MiB per entry is 32
/// TiB.
pub(super) const LEVEL_MAX: u8 = 40;

/// A reference to a node in the file: its location, the checkpoint that wrote it and the CRC of all
/// its pages. The node's parent stores the reference, so reading the node detects bit rot and torn,
/// misdirected or lost writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageRef {
    /// Number of the first page. Pages 0 and 1 are the meta pages, so 0 never refers to a node.
    pub page: u64,
    pub checkpoint: u64,
    pub crc: u32,
    /// Length of the extent in pages, at least 1.
    pub pages: u32,
}

impl PageRef {
    pub const BYTES: usize = 24;

    pub fn encode(&self, out: &mut [u8]) {
        out[0..8].copy_from_slice(&self.page.to_le_bytes());
        out[8..16].copy_from_slice(&self.checkpoint.to_le_bytes());
        out[16..20].copy_from_slice(&self.crc.to_le_bytes());
        out[20..24].copy_from_slice(&self.pages.to_le_bytes());
    }
    pub fn decode(bytes: &[u8]) -> PageRef {
        PageRef {
            page: u64_at(bytes, 0),
            checkpoint: u64_at(bytes, 8),
            crc: u32_at(bytes, 16),
            pages: u32_at(bytes, 20),
        }
    }
    pub fn offset(&self) -> u64 {
        self.page.saturating_mul(PAGE_BYTES as u64)
    }
}

/// An inner node's record of one child. `page` is meaningless while the child is dirty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChildRecord {
    pub page: PageRef,
    /// Number of entries in the child's subtree. The next field, `live`, counts those of them that
    /// have their `live` flag set.
    pub entries: u64,
    pub live: u64,
}

impl ChildRecord {
    pub const BYTES: usize = PageRef::BYTES + 16;
    pub const UNWRITTEN: PageRef = PageRef { page: 0, checkpoint: 0, crc: 0, pages: 0 };

    pub fn encode(&self) -> [u8; ChildRecord::BYTES] {
        let mut out = [0; ChildRecord::BYTES];
        self.page.encode(&mut out);
        out[24..32].copy_from_slice(&self.entries.to_le_bytes());
        out[32..40].copy_from_slice(&self.live.to_le_bytes());
        out
    }
    pub fn decode(bytes: &[u8]) -> ChildRecord {
        ChildRecord {
            page: PageRef::decode(bytes),
            entries: u64_at(bytes, 24),
            live: u64_at(bytes, 32),
        }
    }
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("a slice of four bytes"))
}
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("a slice of eight bytes"))
}

/// Returns the encoded size of `len` as a length prefix, which is a varint with seven bits per
/// byte, low bits first.
fn len_bytes(len: usize) -> usize {
    match len {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        0x20_0000..0x1000_0000 => 4,
        _ => 5,
    }
}

fn put_len(out: &mut [u8], mut at: usize, mut len: usize) -> usize {
    while len >= 0x80 {
        out[at] = (len as u8) | 0x80;
        len >>= 7;
        at += 1;
    }
    out[at] = len as u8;
    at + 1
}

/// Decodes the length prefix at `at`, and returns it with the offset after it. The page must have
/// been validated.
#[inline]
fn get_len(bytes: &[u8], at: usize) -> (usize, usize) {
    let first = bytes[at];
    if first < 0x80 {
        return (first as usize, at + 1);
    }

    let mut len = (first & 0x7f) as usize;
    let mut shift = 7;
    let mut at = at + 1;
    loop {
        let byte = bytes[at];
        at += 1;
        len |= ((byte & 0x7f) as usize) << shift;
        if byte < 0x80 {
            return (len, at);
        }
        shift += 7;
    }
}

/// Compares two keys. Most differ in their first two words, for which a call of `memcmp` takes longer than
/// the comparison.
#[inline(always)]
fn compare(mut a: &[u8], mut b: &[u8]) -> Ordering {
    for _ in 0..2 {
        let Some((of_a, of_b)) = a.split_first_chunk().zip(b.split_first_chunk()) else { break };
        match u64::from_be_bytes(*of_a.0).cmp(&u64::from_be_bytes(*of_b.0)) {
            Ordering::Equal => (a, b) = (of_a.1, of_b.1),
            unequal => return unequal,
        }
    }
    a.cmp(b)
}

/// Like `get_len`, but for unvalidated bytes. Returns `None` if the prefix is malformed.
fn check_len(bytes: &[u8], mut at: usize) -> Option<(usize, usize)> {
    let mut len = 0u64;
    for shift in 0..5 {
        let byte = *bytes.get(at)?;
        at += 1;
        len |= u64::from(byte & 0x7f) << (7 * shift);
        if byte < 0x80 {
            return Some((usize::try_from(len).ok()?, at));
        }
    }
    None
}

/// Returns the bytes that an entry with these key and value lengths takes in a node. This excludes
/// the entry's slot, the four bytes that hold its offset.
pub(super) fn entry_bytes(key: usize, value: usize) -> usize {
    len_bytes(key) + key + len_bytes(value) + value
}

/// The contents of a B-tree node as a slotted page: a header, an array of slots (one offset per
/// entry), and a heap of entries at the end of the buffer. Frequently used counts from the header
/// are kept as fields.
///
/// Invariants:
/// - `HEADER_BYTES + 4 * count + heap <= buf.len()`.
/// - Each slot holds its entry's distance from the end of the buffer, which is in `1..=heap`.
/// - Keys ascend.
/// - `dead` counts the heap bytes that belong to no entry, so `dead <= heap`.
/// - `live` counts the entries whose `live` flag is set.
///
/// The buffer is a `Bytes`, so readers can hold slices of it. An edit works in place if no slice
/// exists, which is the usual case, and copies the buffer otherwise.
#[derive(Clone, Debug)]
pub(super) struct Slotted {
    buf: Bytes,
    count: usize,
    heap: usize,
    dead: usize,
    live: usize,
}

impl Slotted {
    pub fn with_capacity(bytes: usize) -> Slotted {
        let bytes = bytes.max(HEADER_BYTES);
        Slotted { buf: Bytes::from(vec![0; bytes]), count: 0, heap: 0, dead: 0, live: 0 }
    }

    /// Returns a copy with a buffer of its own.
    pub fn unshared(&self) -> Slotted {
        Slotted { buf: Bytes::from(self.buf.to_vec()), ..*self }
    }

    pub fn len(&self) -> usize {
        self.count
    }
    pub fn live(&self) -> usize {
        self.live
    }
    /// Returns the whole buffer. For a node that was read from the file, it is the node's extent.
    pub fn buffer(&self) -> &[u8] {
        &self.buf
    }
    /// Returns the length of the buffer, including unused space.
    pub fn buffer_bytes(&self) -> usize {
        self.buf.len()
    }
    /// Returns the bytes that the node's header, slots and entries take. This excludes free space
    /// and the gaps that removed entries have left.
    pub fn used_bytes(&self) -> usize {
        HEADER_BYTES + SLOT_BYTES * self.count + self.heap - self.dead
    }
    /// Returns the bytes that entry `i` contributes to `used_bytes`.
    pub fn entry_cost(&self, i: usize) -> usize {
        let start = self.start(i);
        let (key, at) = get_len(&self.buf, start);
        let (value, at) = get_len(&self.buf, at + key);
        at + value - start + SLOT_BYTES
    }
    pub fn cost_of(key: usize, value: usize) -> usize {
        entry_bytes(key, value) + SLOT_BYTES
    }

    #[inline]
    fn slot(&self, i: usize) -> u32 {
        assert!(i < self.count, "entry {i} of {}", self.count);
        u32_at(&self.buf, HEADER_BYTES + SLOT_BYTES * i)
    }
    #[inline]
    fn start(&self, i: usize) -> usize {
        self.buf.len() - (self.slot(i) & !LIVE) as usize
    }
    #[inline]
    pub fn key(&self, i: usize) -> &[u8] {
        let (len, at) = get_len(&self.buf, self.start(i));
        &self.buf[at..at + len]
    }
    fn value_range(&self, i: usize) -> (usize, usize) {
        let (key, at) = get_len(&self.buf, self.start(i));
        let (len, at) = get_len(&self.buf, at + key);
        (at, at + len)
    }
    pub fn value(&self, i: usize) -> &[u8] {
        let (from, to) = self.value_range(i);
        &self.buf[from..to]
    }
    /// Returns the offset of value `i` in the buffer.
    #[cfg(any(test, feature = "inside"))]
    pub fn value_offset(&self, i: usize) -> usize {
        self.value_range(i).0
    }
    pub fn is_live(&self, i: usize) -> bool {
        self.slot(i) & LIVE != 0
    }
    /// Returns key `i` as a slice that keeps the buffer alive.
    pub fn key_shared(&self, i: usize) -> Bytes {
        let (len, at) = get_len(&self.buf, self.start(i));
        self.buf.slice(at..at + len)
    }
    /// Returns value `i` as a slice that keeps the buffer alive.
    pub fn value_shared(&self, i: usize) -> Bytes {
        let (from, to) = self.value_range(i);
        self.buf.slice(from..to)
    }
    #[inline]
    pub fn entry(&self, i: usize) -> Entry<'_> {
        let (key_len, key_at) = get_len(&self.buf, self.start(i));
        let (len, at) = get_len(&self.buf, key_at + key_len);
        let all = Slice::from(&self.buf);
        Entry {
            key: all.part(key_at..key_at + key_len),
            value: all.part(at..at + len),
            live: self.is_live(i),
        }
    }
    pub fn record(&self, i: usize) -> ChildRecord {
        ChildRecord::decode(self.value(i))
    }

    /// Counts the live entries among the first `end` entries.
    pub fn live_before(&self, end: usize) -> usize {
        assert!(end <= self.count, "live entries before {end} of {}", self.count);
        if end == self.count {
            return self.live;
        }
        let slots = &self.buf[HEADER_BYTES..HEADER_BYTES + SLOT_BYTES * end];
        // An entry's `live` flag is the top bit of its slot, a little-endian `u32`, so it is in the
        // slot's last byte.
        slots.chunks_exact(SLOT_BYTES).filter(|slot| slot[SLOT_BYTES - 1] & 0x80 != 0).count()
    }

    /// Returns the position of `key`, or as an error the position at which it would be inserted.
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        #[inline(always)]
        fn key_at(buf: &[u8], i: usize) -> &[u8] {
            let slot = u32_at(buf, HEADER_BYTES + SLOT_BYTES * i);
            let (len, at) = get_len(buf, buf.len() - (slot & !LIVE) as usize);
            &buf[at..at + len]
        }

        let buf = &self.buf[..];
        let (mut low, mut high) = (0, self.count);
        // Most writes append a key greater than all others, so check the last key first.
        if high > 0 {
            match compare(key, key_at(buf, high - 1)) {
                Ordering::Greater => return Err(high),
                Ordering::Equal => return Ok(high - 1),
                Ordering::Less => high -= 1,
            }
        }

        while low < high {
            let middle = low + (high - low) / 2;
            match compare(key, key_at(buf, middle)) {
                Ordering::Greater => low = middle + 1,
                Ordering::Less => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Returns the result of `search` if `key` is key `i`, or lies between that and the next one.
    pub fn search_at(&self, i: usize, key: &[u8]) -> Option<Result<usize, usize>> {
        if i >= self.count {
            return None;
        }

        let next = i + 1;
        match key.cmp(self.key(i)) {
            Ordering::Equal => Some(Ok(i)),
            Ordering::Greater if next == self.count || key < self.key(next) => Some(Err(next)),
            Ordering::Greater | Ordering::Less => None,
        }
    }

    /// Returns the position of the child whose key range contains `key`. An inner node's keys are
    /// lower bounds, and the first one is empty.
    pub fn child_for(&self, key: &[u8]) -> usize {
        floor(self.search(key))
    }

    fn edit<R>(&mut self, change: impl FnOnce(&mut [u8]) -> R) -> R {
        let buf = std::mem::take(&mut self.buf);
        // Copy the buffer if a reader still holds a slice of it.
        let mut buf = buf.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        let result = change(&mut buf);
        self.buf = buf.freeze();
        result
    }

    /// Makes space for `need` more bytes of entry data and `slots` more entries, by compacting the
    /// buffer or growing it up to `max` bytes. Returns false if they do not fit. A node with a
    /// single entry may exceed `max`.
    fn ensure_capacity(&mut self, need: usize, slots: usize, max: usize) -> bool {
        let fixed = HEADER_BYTES + SLOT_BYTES * (self.count + slots);
        if fixed + self.heap + need <= self.buf.len() {
            return true;
        }

        let packed = fixed + self.heap - self.dead + need;
        if packed > max && self.count + slots > 1 {
            return false;
        }

        // Keep the buffer's size if compacting leaves at least an eighth of it free. Otherwise grow
        // the buffer, up to `max`.
        if packed + self.buf.len() / 8 <= self.buf.len() {
            self.rebuild(self.buf.len());
        } else {
            let grown = (self.buf.len() * 2).max(packed.next_multiple_of(64)).min(max);
            self.rebuild(grown.max(packed));
        }
        true
    }

    /// Copies the entries into a new buffer of `bytes` bytes, closing the gaps that removed entries
    /// have left.
    fn rebuild(&mut self, bytes: usize) {
        let mut fresh = vec![0; bytes];
        if self.dead == 0 {
            let slots_end = HEADER_BYTES + SLOT_BYTES * self.count;
            fresh[..slots_end].copy_from_slice(&self.buf[..slots_end]);
            fresh[bytes - self.heap..].copy_from_slice(&self.buf[self.buf.len() - self.heap..]);
        } else {
            self.heap = self.pack_into(&mut fresh);
        }

        // The vector's length equals its capacity. Only then can a later edit turn the `Bytes` back
        // into a mutable buffer without allocating.
        self.buf = Bytes::from(fresh);
        self.dead = 0;
    }

    /// Copies the slots and entries into `out`, with no gaps between the entries. Returns the bytes
    /// that the entries take.
    fn pack_into(&self, out: &mut [u8]) -> usize {
        let end = out.len();
        let mut heap = 0;
        for i in 0..self.count {
            let start = self.start(i);
            let size = self.entry_cost(i) - SLOT_BYTES;
            heap += size;
            out[end - heap..][..size].copy_from_slice(&self.buf[start..start + size]);
            set_slot(out, i, heap as u32 | (self.slot(i) & LIVE));
        }
        heap
    }

    /// Inserts an entry before position `i`. Returns false and changes nothing if the node is full.
    pub fn try_insert(
        &mut self,
        i: usize,
        key: &[u8],
        value: &[u8],
        live: bool,
        max: usize,
    ) -> bool {
        assert!(i <= self.count, "insert at {i} of {}", self.count);
        let size = entry_bytes(key.len(), value.len());
        assert!(self.heap + size < LIVE as usize, "a node of 2 GiB");
        if !self.ensure_capacity(size, 1, max) {
            return false;
        }

        let (count, heap) = (self.count, self.heap + size);
        self.edit(|buf| {
            write_entry(buf, heap, key, value);
            let at = HEADER_BYTES + SLOT_BYTES * i;
            buf.copy_within(at..HEADER_BYTES + SLOT_BYTES * count, at + SLOT_BYTES);
            set_slot(buf, i, heap as u32 | if live { LIVE } else { 0 });
        });

        self.heap = heap;
        self.count += 1;
        self.live += usize::from(live);
        true
    }

    /// Appends an entry, with no limit on the node's size. Callers size the buffer in advance.
    pub fn push(&mut self, key: &[u8], value: &[u8], live: bool) {
        let pushed = self.try_insert(self.count, key, value, live, usize::MAX);
        assert!(pushed, "a node without a limit is full");
    }

    /// Replaces the value and live flag of entry `i`. Returns false and changes nothing if the node
    /// is full.
    pub fn try_replace(&mut self, i: usize, value: &[u8], live: bool, max: usize) -> bool {
        let (from, to) = self.value_range(i);
        if to - from == value.len() {
            self.edit(|buf| buf[from..to].copy_from_slice(value));
            self.set_live(i, live);
            return true;
        }

        let old = to - self.start(i);
        let size = entry_bytes(self.key(i).len(), value.len());
        assert!(self.heap + size < LIVE as usize, "a node of 2 GiB");
        if self.count == 1 {
            // The node has one entry, whose old value may have needed a very large buffer, so
            // allocate a new buffer of the right size.
            let bytes = HEADER_BYTES + SLOT_BYTES + size;
            let mut fresh = Slotted::with_capacity(bytes.next_multiple_of(64).min(max).max(bytes));
            fresh.push(self.key(i), value, live);
            *self = fresh;
            return true;
        }
        if self.used_bytes() - old + size > max {
            return false;
        }

        if HEADER_BYTES + SLOT_BYTES * self.count + self.heap + size <= self.buf.len() {
            self.rewrite(i, value);
            self.heap += size;
            self.dead += old;
            self.set_live(i, live);
            return true;
        }

        // The buffer has to be compacted, which can reuse the old entry's bytes if it is removed first.
        // A slice of the key would share the buffer, and the edits would then have to copy all of it.
        let key = self.key(i).to_vec();
        self.remove(i);
        let inserted = self.try_insert(i, &key, value, live, max);
        assert!(inserted, "an entry that was measured to fit does not");
        true
    }

    /// Writes key `i` with `value` into the free space below the heap, and points slot `i` to it.
    fn rewrite(&mut self, i: usize, value: &[u8]) {
        let start = self.start(i);
        let (key_len, key_at) = get_len(&self.buf, start);
        let prefixed_key = start..key_at + key_len;
        let distance = self.heap + entry_bytes(key_len, value.len());
        let slot = distance as u32 | (self.slot(i) & LIVE);

        self.edit(|buf| {
            let at = buf.len() - distance;
            let value_at = put_len(buf, at + prefixed_key.len(), value.len());
            buf.copy_within(prefixed_key, at);
            buf[value_at..][..value.len()].copy_from_slice(value);
            set_slot(buf, i, slot);
        });
    }

    pub fn set_live(&mut self, i: usize, live: bool) {
        let slot = self.slot(i);
        if (slot & LIVE != 0) == live {
            return;
        }

        self.edit(|buf| set_slot(buf, i, slot ^ LIVE));
        if live {
            self.live += 1;
        } else {
            self.live -= 1;
        }
    }

    pub fn set_record(&mut self, i: usize, record: &ChildRecord) {
        let (from, to) = self.value_range(i);
        self.edit(|buf| buf[from..to].copy_from_slice(&record.encode()));
    }

    pub fn remove(&mut self, i: usize) {
        let size = self.entry_cost(i) - SLOT_BYTES;
        let live = self.is_live(i);
        let count = self.count;
        self.edit(|buf| {
            let at = HEADER_BYTES + SLOT_BYTES * i;
            buf.copy_within(at + SLOT_BYTES..HEADER_BYTES + SLOT_BYTES * count, at);
        });

        self.count -= 1;
        self.live -= usize::from(live);
        self.dead += size;
        if self.count == 0 {
            (self.heap, self.dead) = (0, 0);
        }
    }

    /// Copies the entries `from..to` into a new node with `slack` spare bytes.
    pub fn extract(&self, from: usize, to: usize, slack: usize) -> Slotted {
        let bytes: usize = (from..to).map(|i| self.entry_cost(i)).sum();
        let mut part = Slotted::with_capacity(HEADER_BYTES + bytes + slack);
        for i in from..to {
            part.push(self.key(i), self.value(i), self.is_live(i));
        }
        part
    }

    /// Returns true if no two entries overlap. Used by `verify`.
    pub fn entries_are_disjoint(&self) -> bool {
        let mut starts: Vec<(usize, usize)> = (0..self.count)
            .map(|i| (self.start(i), self.start(i) + self.entry_cost(i) - SLOT_BYTES))
            .collect();
        starts.sort_unstable();
        starts.windows(2).all(|pair| pair[0].1 <= pair[1].0)
    }

    /// Returns the number of pages that the node takes on disk.
    pub fn pages(&self) -> u32 {
        u32::try_from(self.used_bytes().div_ceil(PAGE_BYTES)).expect("a node is below 2 GiB")
    }

    /// Encodes the node as it will be stored at page number `page`, and appends the bytes to `out`.
    /// Returns their range in `out`. For an inner node, `record(i)` returns the record to write for
    /// child `i`, or `None` to write the one that the node already holds.
    pub fn encode(
        &self,
        level: u8,
        page: u64,
        checkpoint: u64,
        out: &mut Vec<u8>,
        record: impl Fn(usize) -> Option<ChildRecord>,
    ) -> std::ops::Range<usize> {
        let from = out.len();
        let bytes = self.pages() as usize * PAGE_BYTES;
        out.resize(from + bytes, 0);
        let image = &mut out[from..];

        // Always store the entries in key order, so that equal entries give equal bytes whatever
        // the node's history. Repair depends on that.
        let heap = self.pack_into(image);
        if level > 0 {
            for i in 0..self.count {
                if let Some(record) = record(i) {
                    let start = bytes - (u32_at(image, HEADER_BYTES + 4 * i) & !LIVE) as usize;
                    let (key, at) = get_len(image, start);
                    let (value, at) = get_len(image, at + key);
                    image[at..at + value].copy_from_slice(&record.encode());
                }
            }
        }

        image[0] = NODE_MAGIC;
        image[1] = level;
        image[4..8].copy_from_slice(&(self.count as u32).to_le_bytes());
        image[8..16].copy_from_slice(&page.to_le_bytes());
        image[16..24].copy_from_slice(&checkpoint.to_le_bytes());
        image[24..28].copy_from_slice(&(heap as u32).to_le_bytes());
        image[28..32].copy_from_slice(&(self.live as u32).to_le_bytes());
        from..from + bytes
    }

    /// Validates the bytes of an extent as a node of `level`. This checks every offset that the
    /// accessors use. The order of keys is checked only by `verify`.
    pub fn from_page(
        buf: Bytes,
        level: u8,
        page: u64,
        checkpoint: u64,
    ) -> Result<Slotted, (String, String)> {
        let wrong = |what: &str, expected: u64, found: u64| {
            Err((format!("{what} {expected}"), format!("{what} {found}")))
        };

        if buf.len() < HEADER_BYTES || buf[0] != NODE_MAGIC {
            return Err(("a B-tree node".into(), "invalid data".into()));
        }
        if buf[1] != level {
            return wrong("level", u64::from(level), u64::from(buf[1]));
        }
        if u64_at(&buf, 8) != page {
            return wrong("page", page, u64_at(&buf, 8));
        }
        if u64_at(&buf, 16) != checkpoint {
            return wrong("checkpoint", checkpoint, u64_at(&buf, 16));
        }

        let (count, heap) = (u32_at(&buf, 4) as usize, u32_at(&buf, 24) as usize);
        let capacity = buf.len() - HEADER_BYTES;
        if count == 0 || count > capacity / SLOT_BYTES || heap > capacity - SLOT_BYTES * count {
            let bytes = SLOT_BYTES * count + heap;
            return Err((
                format!("a non-empty B-tree node of at most {capacity} bytes"),
                format!("a node with {count} entries and {bytes} bytes"),
            ));
        }

        let (mut live, mut bytes) = (0, 0);
        for i in 0..count {
            let slot = u32_at(&buf, HEADER_BYTES + SLOT_BYTES * i);
            let distance = (slot & !LIVE) as usize;
            live += usize::from(slot & LIVE != 0);

            let ends_inside = || {
                let start = buf.len().checked_sub(distance)?;
                let (key, at) = check_len(&buf, start)?;
                let (value, at) = check_len(&buf, at.checked_add(key)?)?;
                let end = at.checked_add(value)?;
                let fits = end <= buf.len() && (level == 0 || value == ChildRecord::BYTES);
                fits.then_some(end - start)
            };
            match ends_inside() {
                Some(size) if (1..=heap).contains(&distance) => bytes += size,
                _ => {
                    return Err((format!("entry {i} inside its node"), format!("slot {slot:#x}")));
                }
            }
        }

        if bytes != heap {
            return wrong("entry byte count", heap as u64, bytes as u64);
        }
        if live != u32_at(&buf, 28) as usize {
            return wrong("live entry count", live as u64, u64::from(u32_at(&buf, 28)));
        }
        Ok(Slotted { buf, count, heap, dead: 0, live })
    }
}

/// Returns the position of the last key that is not above the key of a search, or 0 if there is none.
pub(super) fn floor(found: Result<usize, usize>) -> usize {
    found.unwrap_or_else(|i| i.saturating_sub(1))
}

/// Returns the reference and the level that a node's unvalidated header claims. The reference has no
/// checksum.
pub(super) fn unchecked_header(header: &[u8]) -> Option<(PageRef, u8)> {
    let slots = SLOT_BYTES as u64 * u64::from(u32_at(header, 4));
    let bytes = HEADER_BYTES as u64 + slots + u64::from(u32_at(header, 24));
    let pages = bytes.div_ceil(PAGE_BYTES as u64) as u32;
    let at = PageRef { page: u64_at(header, 8), checkpoint: u64_at(header, 16), crc: 0, pages };
    (header[0] == NODE_MAGIC && header[1] <= LEVEL_MAX).then_some((at, header[1]))
}

/// Returns what appears to be key `i` in the unvalidated pages of a node.
pub(super) fn unchecked_key(image: &[u8], i: usize) -> Option<&[u8]> {
    let slot = image.get(HEADER_BYTES + SLOT_BYTES * i..)?.get(..SLOT_BYTES)?;
    let distance = (u32_at(slot, 0) & !LIVE) as usize;
    let (len, at) = check_len(image, image.len().checked_sub(distance)?)?;
    image[at..].get(..len)
}

fn set_slot(buf: &mut [u8], i: usize, slot: u32) {
    let at = HEADER_BYTES + SLOT_BYTES * i;
    buf[at..at + SLOT_BYTES].copy_from_slice(&slot.to_le_bytes());
}

/// Writes an entry that starts `distance` bytes before the end of `buf`.
fn write_entry(buf: &mut [u8], distance: usize, key: &[u8], value: &[u8]) {
    let at = buf.len() - distance;
    let at = put_len(buf, at, key.len());
    buf[at..at + key.len()].copy_from_slice(key);
    let at = put_len(buf, at + key.len(), value.len());
    buf[at..at + value.len()].copy_from_slice(value);
}
