//! Clients whose `:authority` is none: old etcd clients send the whole endpoint
//! (`http://127.0.0.1:2379`), or a list of them (`#initially=[http://...]`).
//!
//! h2 ends such a stream with a protocol error, and has no option not to.
//! So the bytes of a connection pass through here on their way to h2, and a value that is no
//! authority is overwritten with one, in place: as many bytes, and as many characters, so that the
//! compression tables of both sides stay alike. What it was is kept (`Originals`): it may name a keyspace.
//!
//! ```text
//! preface │ frame head (9) payload │ HEADERS: [pad] [priority] fields... │ ...
//!                                               └ :authority, literal ─► looked at
//! ```
//!
//! What is no HTTP/2 goes through untouched, and so does what is not understood: h2 judges it.

use http::uri::Authority;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Longer frames are refused by h2 by their heads.
const FRAME_MAX: usize = 16 << 10;
/// `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// Values that are mended on one connection; h2 refuses any more.
const ORIGINALS_MAX: usize = 16;

/// What a connection's mended values have become, and what they were.
#[derive(Debug, Default)]
pub struct Originals(Mutex<Vec<(Vec<u8>, Vec<u8>)>>);

impl Originals {
    /// Mostly none. Two values may have become the same.
    pub fn of(&self, mended: &str) -> Vec<String> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let same = all.iter().filter(|pair| pair.0 == mended.as_bytes());
        same.map(|pair| String::from_utf8_lossy(&pair.1).into_owned()).collect()
    }

    pub(super) fn keep(&self, mended: Vec<u8>, original: Vec<u8>) -> Option<()> {
        let (mut all, pair) =
            (self.0.lock().unwrap_or_else(PoisonError::into_inner), (mended, original));
        if !all.contains(&pair) {
            (all.len() < ORIGINALS_MAX).then(|| all.push(pair))?;
        }
        Some(())
    }
}

/// Where in a connection's bytes we are.
#[derive(Debug, Default)]
enum Place {
    #[default]
    Start,
    /// So many bytes of a frame are left that nobody looks at.
    Frames(usize),
    Passing,
}

impl Place {
    /// Mends what is there, and says how many bytes of it may go on; the others wait for the rest of
    /// their frame.
    fn mend(&mut self, bytes: &mut [u8], originals: &Originals) -> usize {
        let mut at = 0;
        loop {
            match self {
                Place::Passing => return bytes.len(),
                Place::Start => {
                    let known = PREFACE.len().min(bytes.len());
                    if bytes[..known] != PREFACE[..known] {
                        *self = Place::Passing;
                    } else if known < PREFACE.len() {
                        return 0;
                    } else {
                        *self = Place::Frames(PREFACE.len());
                    }
                }
                Place::Frames(left) => {
                    let passed = (*left).min(bytes.len() - at);
                    *left -= passed;
                    at += passed;
                    let frame = &mut bytes[at..];
                    if frame.len() < FRAME_HEAD {
                        return at;
                    }
                    let length = usize::from(frame[0]) << 16
                        | usize::from(frame[1]) << 8
                        | usize::from(frame[2]);
                    let end = FRAME_HEAD + length;
                    if frame[3] == HEADERS && length <= FRAME_MAX {
                        let flags = frame[4];
                        let Some(payload) = frame.get_mut(FRAME_HEAD..end) else { return at };
                        // What cannot be read is h2's to refuse.
                        let _ = mend_headers(flags, payload, originals);
                    }
                    *left = end;
                }
            }
        }
    }
}

/// Finds a literal `:authority`, which stands before all other headers.
fn mend_headers(flags: u8, payload: &mut [u8], originals: &Originals) -> Option<()> {
    let mut at = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    loop {
        let first = *payload.get(at)?;
        // Indexed, literal to be remembered, new table size, literal.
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
        if name == 0 {
            let length = number(payload, &mut at, 7)?;
            at = at.checked_add(length)?;
        }
        let is_huffman = *payload.get(at)? & 0x80 != 0;
        let length = number(payload, &mut at, 7)?;
        let value = payload.get_mut(at..at.checked_add(length)?)?;
        if name == AUTHORITY {
            return mend_value(is_huffman, value, originals);
        }
        at += length;
    }
}

/// HPACK's integers: what fits into the first byte's low bits, or more bytes of seven each.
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

fn mend_value(is_huffman: bool, value: &mut [u8], originals: &Originals) -> Option<()> {
    let (text, bits) = if is_huffman { huffman::decode(value)? } else { (value.to_vec(), 0) };
    if Authority::try_from(text.as_slice()).is_ok() {
        return Some(());
    }
    let mut mended = value.to_vec();
    if is_huffman {
        huffman::fill(&mut mended, text.len(), bits)?;
        originals.keep(huffman::decode(&mended)?.0, text)?;
    } else {
        let is_odd = |byte: &u8| !byte.is_ascii_alphanumeric() && *byte != b'.';
        mended.iter_mut().filter(|byte| is_odd(byte)).for_each(|byte| *byte = b'-');
        originals.keep(mended.clone(), text)?;
    }
    value.copy_from_slice(&mended);
    Some(())
}

/// HPACK's code (RFC 7541, appendix B), as far as addresses go.
mod huffman {
    /// The symbols of each length in the order of their codes, which follow one another; with the
    /// first code.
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

    /// The text and how many bits it has taken; `None` for a symbol that no address has.
    pub fn decode(bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
        let bit = |at: usize| Some(u32::from(bytes.get(at / 8)? >> (7 - at % 8) & 1));
        let (mut text, mut at) = (Vec::new(), 0);
        loop {
            let (mut code, mut length) = (0, 0);
            let symbol = loop {
                let Some(next) = bit(at + length as usize) else {
                    // The end is filled up with ones.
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

    /// Writes a name of `count` letters that takes `bits` bits.
    pub fn fill(bytes: &mut [u8], count: usize, bits: usize) -> Option<()> {
        // Letters of five to eight bits: a, b, x and X.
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

/// A connection whose requests are mended on their way in.
pub struct Mended<S> {
    inner: S,
    place: Place,
    /// Read and not handed on: first what may go, then the begin of a frame.
    held: Vec<u8>,
    may_go: usize,
    originals: Arc<Originals>,
}

impl<S> Mended<S> {
    pub fn new(inner: S, originals: Arc<Originals>) -> Mended<S> {
        Mended { inner, place: Place::default(), held: Vec::new(), may_go: 0, originals }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Mended<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.may_go > 0 {
                let count = this.may_go.min(buf.remaining());
                buf.put_slice(&this.held[..count]);
                this.held.drain(..count);
                this.may_go -= count;
                return Poll::Ready(Ok(()));
            }
            let before = buf.filled().len();
            if this.held.is_empty() {
                // Nearly always: whole frames, looked at where they are.
                ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
                let new = &mut buf.filled_mut()[before..];
                let count = new.len();
                let passed = this.place.mend(new, &this.originals);
                this.held.extend_from_slice(&new[passed..]);
                buf.set_filled(before + passed);
                if passed > 0 || count == 0 {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }
            let mut room = [0; 4096];
            let mut more = ReadBuf::new(&mut room);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut more))?;
            this.held.extend_from_slice(more.filled());
            this.may_go = match more.filled().is_empty() {
                // The end: nothing will complete the frame.
                true => this.held.len(),
                false => this.place.mend(&mut this.held, &this.originals),
            };
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Mended<S> {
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

    /// A connection's begin: the preface, SETTINGS, and a request with this `:authority`.
    fn connection(is_huffman: bool, authority: &[u8]) -> Vec<u8> {
        // :method POST, :scheme http, the authority to be remembered, then a header by name.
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

    /// What h2 gets to see of it, read in pieces.
    fn mended(bytes: &[u8], size: usize) -> Vec<u8> {
        let (mut place, mut held, mut out) = (Place::default(), Vec::new(), Vec::new());
        for piece in bytes.chunks(size) {
            held.extend_from_slice(piece);
            let passed = place.mend(&mut held, &Originals::default());
            out.extend(held.drain(..passed));
        }
        assert!(held.is_empty());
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
    fn what_is_no_authority_becomes_one_of_the_same_length() {
        for good in ["127.0.0.1:2379", "[::1]:2379", "host"] {
            let bytes = connection(false, good.as_bytes());
            assert_eq!(mended(&bytes, bytes.len()), bytes, "{good}");
        }
        for bad in ["http://127.0.0.1:2379", "#initially=[http://127.0.0.1:2379]", "a b"] {
            let bytes = connection(false, bad.as_bytes());
            let whole = mended(&bytes, bytes.len());
            let at = bytes.windows(bad.len()).position(|part| part == bad.as_bytes()).unwrap();
            let end = at + bad.len();
            assert_eq!((&whole[..at], &whole[end..]), (&bytes[..at], &bytes[end..]), "{bad}");
            Authority::try_from(&whole[at..end]).expect("an authority");
            for size in 1..40 {
                assert_eq!(mended(&bytes, size), whole, "in pieces of {size}");
            }
        }
        // "http://127.0.0.1:2379" as Go compresses it.
        let bad = [
            0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97,
            0x5f,
        ];
        let (text, _) = huffman::decode(&bad).expect("a text");
        assert_eq!(text, b"http://127.0.0.1:2379");
        let whole = mended(&connection(true, &bad), 1000);
        let at = PREFACE.len() + 2 * FRAME_HEAD + 4;
        let (found, _) = huffman::decode(&whole[at..at + bad.len()]).expect("still a text");
        assert_eq!(found.len(), text.len());
        Authority::try_from(found.as_slice()).expect("an authority");
        let originals = Originals::default();
        Place::default().mend(&mut connection(true, &bad), &originals);
        assert_eq!(originals.of(&String::from_utf8_lossy(&found)), ["http://127.0.0.1:2379"]);
    }

    #[test]
    fn anything_else_passes() {
        for other in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/1.1\r\n\r\n", b"\x16\x03\x01"] {
            assert_eq!(mended(other, 100), other);
        }
        // Nonsense where headers should be.
        let mut bytes = PREFACE.to_vec();
        bytes.extend_from_slice(&[0, 0, 4, HEADERS, 0x2c, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(mended(&bytes, 5), bytes);
    }
}
