//! Accepts clients that send an invalid `:authority` header. Old etcd clients send the whole
//! endpoint (`http://127.0.0.1:2379`) or a list of endpoints (`#initially=[http://...]`). gRPC's C
//! core sends its list of addresses, or the percent-encoded path of a Unix socket.
//!
//! h2 resets such a stream with a protocol error, and has no option to allow it. A connection's
//! bytes therefore pass through this module before they reach h2, and an invalid value is
//! overwritten in place with a valid one. The replacement has the same encoded and decoded length,
//! so the HPACK tables of both sides stay in sync. The original value is kept in
//! `OriginalAuthorities`, because it may name a keyspace.
//!
//! ```text
//! preface │ frame header (9) payload │ HEADERS: [pad] [priority] fields... │ ...
//!                                                 └ :authority, literal ─► inspected
//! ```
//!
//! Connections that are not HTTP/2, and frames that cannot be parsed, pass through unchanged for h2
//! to handle.

use super::unread_bodies::frame_cost;
use http::uri::Authority;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Maximum frame payload in bytes. h2 rejects a longer frame as soon as it reads the header.
const FRAME_MAX: usize = 16 << 10;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// Maximum number of distinct invalid `:authority` values that are rewritten per connection.
/// Further values are left unchanged, so h2 rejects their requests.
const ORIGINALS_MAX: usize = 16;

/// The rewritten `:authority` values of one connection, as pairs of replacement and original.
#[derive(Debug, Default)]
pub struct OriginalAuthorities {
    pairs: Mutex<Vec<(Vec<u8>, Vec<u8>)>>,
    has_seen_preface: AtomicBool,
}

impl OriginalAuthorities {
    /// Returns whether the connection speaks HTTP/2, which is known before its first request.
    pub(super) fn is_http2(&self) -> bool {
        self.has_seen_preface.load(Relaxed)
    }

    /// Returns the original `:authority` values that were replaced by `rewritten`. The list is
    /// empty if the value was not rewritten, which is the usual case. It can have several entries,
    /// because different values can get the same replacement.
    pub fn of(&self, rewritten: &str) -> Vec<String> {
        let all = self.pairs.lock().unwrap_or_else(PoisonError::into_inner);
        let same = all.iter().filter(|pair| pair.0 == rewritten.as_bytes());
        same.map(|pair| String::from_utf8_lossy(&pair.1).into_owned()).collect()
    }

    pub(crate) fn keep(&self, rewritten: Vec<u8>, original: Vec<u8>) -> Option<()> {
        let (mut all, pair) =
            (self.pairs.lock().unwrap_or_else(PoisonError::into_inner), (rewritten, original));
        if !all.contains(&pair) {
            (all.len() < ORIGINALS_MAX).then(|| all.push(pair))?;
        }
        Some(())
    }
}

#[derive(Default)]
pub(super) struct FrameCounts {
    pub all: usize,
    /// The sum of the DATA frames' `frame_cost`.
    pub data_cost: u64,
}

/// The scanner's position in a connection's byte stream.
#[derive(Debug, Default)]
enum ScanState {
    #[default]
    Start,
    /// Within HTTP/2 frames, with this many bytes to skip before the next frame header.
    Frames(usize),
    PassThrough,
}

impl ScanState {
    /// Rewrites invalid authorities in `bytes`, and returns how many bytes can be passed on. The
    /// remaining bytes must wait for more of their frame. Adds the frames passed on to `frames`.
    fn rewrite(
        &mut self,
        bytes: &mut [u8],
        originals: &OriginalAuthorities,
        frames: &mut FrameCounts,
    ) -> usize {
        let mut at = 0;
        loop {
            match self {
                ScanState::PassThrough => return bytes.len(),
                ScanState::Start => {
                    let known = PREFACE.len().min(bytes.len());
                    if bytes[..known] != PREFACE[..known] {
                        *self = ScanState::PassThrough;
                    } else if known < PREFACE.len() {
                        return 0;
                    } else {
                        originals.has_seen_preface.store(true, Relaxed);
                        *self = ScanState::Frames(PREFACE.len());
                    }
                }
                ScanState::Frames(left) => {
                    let passed = (*left).min(bytes.len() - at);
                    *left -= passed;
                    at += passed;
                    let frame = &mut bytes[at..];
                    if frame.len() < FRAME_HEADER_BYTES {
                        return at;
                    }
                    let length = usize::from(frame[0]) << 16
                        | usize::from(frame[1]) << 8
                        | usize::from(frame[2]);
                    let end = FRAME_HEADER_BYTES + length;
                    if frame[3] == HEADERS && length <= FRAME_MAX {
                        let flags = frame[4];
                        let Some(payload) = frame.get_mut(FRAME_HEADER_BYTES..end) else {
                            return at;
                        };
                        // Malformed headers are left for h2 to reject.
                        let _ = rewrite_headers(flags, payload, originals);
                    }
                    *left = end;
                    frames.all += 1;
                    if frame[3] == DATA {
                        frames.data_cost += frame_cost(length);
                    }
                }
            }
        }
    }
}

/// Finds a literal `:authority` in a HEADERS payload and rewrites it if it is invalid.
/// Pseudo-headers precede all other headers.
fn rewrite_headers(flags: u8, payload: &mut [u8], originals: &OriginalAuthorities) -> Option<()> {
    let mut at = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    loop {
        let first = *payload.get(at)?;
        // HPACK representations, in this order: indexed, literal with indexing, table size update,
        // literal without indexing.
        let (bits, is_literal) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = number(payload, &mut at, bits)?;
        if !is_literal {
            continue;
        }

        // Index 0 means that the name is spelled out.
        let is_authority = if name == 0 {
            let (is_huffman, literal) = string(payload, &mut at)?;
            spells_authority(is_huffman, literal)
        } else {
            name == AUTHORITY
        };

        let (is_huffman, value) = string(payload, &mut at)?;
        if is_authority {
            return rewrite_value(is_huffman, value, originals);
        }
    }
}

fn spells_authority(is_huffman: bool, name: &[u8]) -> bool {
    const NAME: &[u8] = b":authority";
    if !is_huffman {
        return name == NAME;
    }
    name.len() < NAME.len() && huffman::decode(name).is_some_and(|(text, _)| text == NAME)
}

/// Reads an HPACK string, and returns whether it is Huffman-coded, and its bytes.
fn string<'a>(bytes: &'a mut [u8], at: &mut usize) -> Option<(bool, &'a mut [u8])> {
    let is_huffman = *bytes.get(*at)? & 0x80 != 0;
    let length = number(bytes, at, 7)?;

    let start = *at;
    *at = start.checked_add(length)?;
    Some((is_huffman, bytes.get_mut(start..*at)?))
}

/// Decodes an HPACK integer, which starts in the low `bits` bits of the first byte. If those bits
/// are all ones, the following bytes add seven bits each.
fn number(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let full = (1 << bits) - 1;
    let mut number = usize::from(*bytes.get(*at)?) & full;
    *at += 1;
    if number < full {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = usize::from(*bytes.get(*at)?);
        *at += 1;
        number += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

fn rewrite_value(
    is_huffman: bool,
    value: &mut [u8],
    originals: &OriginalAuthorities,
) -> Option<()> {
    let (text, bits) = if is_huffman { huffman::decode(value)? } else { (value.to_vec(), 0) };
    if Authority::try_from(text.as_slice()).is_ok() {
        return Some(());
    }
    let mut rewritten = value.to_vec();
    if is_huffman {
        huffman::fill(&mut rewritten, text.len(), bits)?;
        originals.keep(huffman::decode(&rewritten)?.0, text)?;
    } else {
        let is_odd = |byte: &u8| !byte.is_ascii_alphanumeric() && *byte != b'.';
        rewritten.iter_mut().filter(|byte| is_odd(byte)).for_each(|byte| *byte = b'-');
        originals.keep(rewritten.clone(), text)?;
    }
    value.copy_from_slice(&rewritten);
    Some(())
}

/// The part of HPACK's Huffman code (RFC 7541, appendix B) that covers the characters in addresses.
mod huffman {
    /// The Huffman table, with one row per code length: (length in bits, first code, symbols). The
    /// symbols of a row have consecutive codes, starting at the row's first code.
    const CODES: [(u32, u32, &[u8]); 9] = [
        (5, 0x0, b"012aceiost"),
        (6, 0x14, b" %-./3456789=A_bdfghlmnpru"),
        (7, 0x5c, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
        (8, 0xf8, b"&*,;XZ"),
        (10, 0x3f8, b"!\"()?"),
        (11, 0x7fa, b"'+|"),
        (12, 0xffa, b"#>"),
        (13, 0x1ff8, b"\0$@[]~"),
        (14, 0x3ffc, b"^}"),
    ];

    /// Returns the decoded text and its encoded length in bits, or `None` if it has a symbol that
    /// no address contains.
    pub fn decode(bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
        let bit = |at: usize| Some(u32::from(bytes.get(at / 8)? >> (7 - at % 8) & 1));
        let (mut text, mut at) = (Vec::new(), 0);
        loop {
            let (mut code, mut length) = (0, 0);
            let symbol = loop {
                let Some(next) = bit(at + length as usize) else {
                    // The last byte is padded with one bits.
                    let is_end = length < 8 && code == (1 << length) - 1;
                    return is_end.then_some((text, at));
                };
                (code, length) = (code << 1 | next, length + 1);
                if length > 14 {
                    return None;
                }
                let row = CODES.iter().find(|row| row.0 == length && code >= row.1);
                if let Some(symbol) = row.and_then(|row| row.2.get((code - row.1) as usize)) {
                    break *symbol;
                }
            };
            text.push(symbol);
            at += length as usize;
        }
    }

    /// Overwrites `bytes` with the Huffman encoding of a made-up host name. The name has `count`
    /// letters, chosen so that the encoding is exactly `bits` bits long. Returns `None` if no such
    /// name exists.
    pub fn fill(bytes: &mut [u8], count: usize, bits: usize) -> Option<()> {
        // The codes of `a`, `b`, `x` and `X`, which are five to eight bits long.
        const LETTERS: [(usize, u32); 4] = [(5, 0x3), (6, 0x23), (7, 0x79), (8, 0xfc)];
        let mut more = bits.checked_sub(5 * count)?;
        if more > 3 * count {
            return None;
        }
        bytes.fill(0xff);
        let mut at = 0;
        for _ in 0..count {
            let (length, code) = LETTERS[more.min(3)];
            more -= more.min(3);
            for bit in (0..length).rev() {
                if code >> bit & 1 == 0 {
                    bytes[at / 8] &= !(1 << (7 - at % 8));
                }
                at += 1;
            }
        }
        Some(())
    }
}

/// A connection that rewrites invalid `:authority` values as they are read.
pub struct AuthorityRewriter<S> {
    inner: S,
    scan: ScanState,
    /// Bytes that were read but not passed on: `checked_bytes` checked bytes, followed by an
    /// incomplete frame.
    pending: Vec<u8>,
    checked_bytes: usize,
    frames: FrameCounts,
    originals: Arc<OriginalAuthorities>,
}

impl<S> AuthorityRewriter<S> {
    pub fn new(inner: S, originals: Arc<OriginalAuthorities>) -> AuthorityRewriter<S> {
        AuthorityRewriter {
            inner,
            scan: ScanState::default(),
            pending: Vec::new(),
            checked_bytes: 0,
            frames: FrameCounts::default(),
            originals,
        }
    }

    /// Counts the HTTP/2 frames that were read since the last call.
    pub(super) fn take_frame_counts(&mut self) -> FrameCounts {
        std::mem::take(&mut self.frames)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.checked_bytes > 0 {
                let count = this.checked_bytes.min(buf.remaining());
                buf.put_slice(&this.pending[..count]);
                this.pending.drain(..count);
                this.checked_bytes -= count;
                return Poll::Ready(Ok(()));
            }
            let before = buf.filled().len();
            if this.pending.is_empty() {
                // The common case: whole frames, which are scanned in the caller's buffer.
                ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
                let new = &mut buf.filled_mut()[before..];
                let count = new.len();
                let passed = this.scan.rewrite(new, &this.originals, &mut this.frames);
                this.pending.extend_from_slice(&new[passed..]);
                buf.set_filled(before + passed);
                if passed > 0 || count == 0 {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }
            let mut scratch = [0; 4096];
            let mut more = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut more))?;
            this.pending.extend_from_slice(more.filled());
            this.checked_bytes = match more.filled().is_empty() {
                // End of stream: the frame will never be completed, so pass it on as it is.
                true => this.pending.len(),
                false => this.scan.rewrite(&mut this.pending, &this.originals, &mut this.frames),
            };
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the start of a connection: the preface, SETTINGS, and a request with the given
    /// `:authority`.
    fn connection(is_huffman: bool, authority: &[u8]) -> Vec<u8> {
        // `:method POST`, `:scheme http`, the authority as a literal with indexing, then a header
        // with a literal name.
        let mut block = vec![0x83, 0x86, 0x41, authority.len() as u8 | u8::from(is_huffman) << 7];
        block.extend_from_slice(authority);
        block.extend_from_slice(b"\x40\x01a\x02/#");
        let mut bytes = PREFACE.to_vec();
        bytes.extend_from_slice(&[0, 0, 0, 4, 0, 0, 0, 0, 0]);
        bytes.extend_from_slice(&[0, 0, block.len() as u8, HEADERS, 4, 0, 0, 0, 1]);
        bytes.extend(block);
        bytes.extend_from_slice(&[0, 0, 2, 0, 1, 0, 0, 0, 1, b'/', b'#']);
        bytes
    }

    /// Returns the bytes that h2 sees when `bytes` arrives in chunks of `size`.
    fn rewritten(bytes: &[u8], size: usize) -> Vec<u8> {
        let (mut scan, mut pending, mut out) = (ScanState::default(), Vec::new(), Vec::new());
        for chunk in bytes.chunks(size) {
            pending.extend_from_slice(chunk);
            let passed = scan.rewrite(
                &mut pending,
                &OriginalAuthorities::default(),
                &mut FrameCounts::default(),
            );
            out.extend(pending.drain(..passed));
        }
        assert!(pending.is_empty());
        out
    }

    #[test]
    fn the_code_is_that_of_the_standard() {
        let bytes = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(huffman::decode(&bytes), Some((b"www.example.com".to_vec(), 89)));
        for (count, bits) in [(1, 5), (1, 8), (9, 60), (33, 201), (33, 264)] {
            let mut bytes = vec![0; usize::div_ceil(bits, 8)];
            huffman::fill(&mut bytes, count, bits).expect("it fits");
            let (text, found) = huffman::decode(&bytes).expect("a name");
            assert_eq!((text.len(), found), (count, bits));
            Authority::try_from(text.as_slice()).expect("an authority");
        }
    }

    #[test]
    fn an_invalid_authority_is_rewritten_to_the_same_length() {
        for good in ["127.0.0.1:2379", "[::1]:2379", "host"] {
            let bytes = connection(false, good.as_bytes());
            assert_eq!(rewritten(&bytes, bytes.len()), bytes, "{good}");
        }
        for bad in ["http://127.0.0.1:2379", "#initially=[http://127.0.0.1:2379]", "a b"] {
            let bytes = connection(false, bad.as_bytes());
            let whole = rewritten(&bytes, bytes.len());
            let at = bytes.windows(bad.len()).position(|part| part == bad.as_bytes()).unwrap();
            let end = at + bad.len();
            assert_eq!((&whole[..at], &whole[end..]), (&bytes[..at], &bytes[end..]), "{bad}");
            Authority::try_from(&whole[at..end]).expect("an authority");
            for size in 1..40 {
                assert_eq!(rewritten(&bytes, size), whole, "in pieces of {size}");
            }
        }
        // "http://127.0.0.1:2379" as Go's HPACK encoder compresses it.
        let bad = [
            0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97,
            0x5f,
        ];
        let (text, _) = huffman::decode(&bad).expect("a text");
        assert_eq!(text, b"http://127.0.0.1:2379");
        let whole = rewritten(&connection(true, &bad), 1000);
        let at = PREFACE.len() + 2 * FRAME_HEADER_BYTES + 4;
        let (found, _) = huffman::decode(&whole[at..at + bad.len()]).expect("still a text");
        assert_eq!(found.len(), text.len());
        Authority::try_from(found.as_slice()).expect("an authority");
        let originals = OriginalAuthorities::default();
        ScanState::default().rewrite(
            &mut connection(true, &bad),
            &originals,
            &mut FrameCounts::default(),
        );
        assert_eq!(originals.of(&String::from_utf8_lossy(&found)), ["http://127.0.0.1:2379"]);
    }

    #[test]
    fn an_authority_is_found_by_its_literal_name() {
        let plain = &b"\x0a:authority"[..];
        let huffman = &b"\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"[..];

        for name in [plain, huffman] {
            for value in ["127.0.0.1:2379,127.0.0.2:2379", "run%2Fquorate.sock"] {
                let prefix = [b"\x40\x05:path\x01/\x40", name, &[value.len() as u8]].concat();
                let mut block = [&prefix, value.as_bytes()].concat();

                rewrite_headers(0, &mut block, &OriginalAuthorities::default());

                let rewritten = block.strip_prefix(&prefix[..]).expect("only the value changes");
                Authority::try_from(rewritten).expect(value);
            }
        }
    }

    #[test]
    fn anything_else_passes() {
        for other in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/1.1\r\n\r\n", b"\x16\x03\x01"] {
            assert_eq!(rewritten(other, 100), other);
        }
        // A HEADERS frame with a garbage payload.
        let mut bytes = PREFACE.to_vec();
        bytes.extend_from_slice(&[0, 0, 4, HEADERS, 0x2c, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(rewritten(&bytes, 5), bytes);
    }
}
