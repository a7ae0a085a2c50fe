//! The scanner that rewrites invalid `:authority` headers before h2 reads them. Input: the size of
//! a read, and the parts of a connection after its preface. Each part is a frame without its
//! length, which the harness adds, except that the last part is sent as it is.

use crate::input::{block_on, join, parts};
use quorate::api::connection::{AuthorityRewriter, OriginalAuthorities};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of a frame's type, flags and stream ID.
const HEAD_BYTES: usize = 6;
const HEADERS: u8 = 1;

pub fn run(data: &[u8]) -> bool {
    let Some((read_bytes, rest)) = data.split_first() else { return false };
    let mut frames = parts(rest);
    let tail = frames.pop().expect("there is always one part");
    let (mut stream, mut header_blocks) = (PREFACE.to_vec(), Vec::new());
    for frame in frames.into_iter().filter(|frame| frame.len() >= HEAD_BYTES) {
        let length = frame.len() - HEAD_BYTES;
        stream.extend([&(length as u32).to_be_bytes()[1..], frame].concat());
        if frame[0] == HEADERS {
            header_blocks.push(stream.len() - length..stream.len());
        }
    }
    let framed_bytes = stream.len();
    stream.extend(tail);
    let rewritten = rewrite(&stream, usize::MAX);
    assert_eq!(rewritten.len(), stream.len());
    for at in (0..framed_bytes).filter(|at| rewritten[*at] != stream[*at]) {
        assert!(header_blocks.iter().any(|block| block.contains(&at)), "byte {at} changed");
    }
    assert_eq!(rewrite(&stream, 1 + usize::from(*read_bytes)), rewritten);
    rewritten != stream
}

fn rewrite(stream: &[u8], read_bytes: usize) -> Vec<u8> {
    let originals = Arc::new(OriginalAuthorities::default());
    let mut reader = AuthorityRewriter::new(ShortReads { stream, read_bytes }, originals);
    let mut all = Vec::new();
    block_on(reader.read_to_end(&mut all)).expect("no I/O");
    all
}

struct ShortReads<'a> {
    stream: &'a [u8],
    read_bytes: usize,
}

impl AsyncRead for ShortReads<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let count = self.read_bytes.min(buffer.remaining()).min(self.stream.len());
        buffer.put_slice(&self.stream[..count]);
        self.stream = &self.stream[count..];
        Poll::Ready(Ok(()))
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    // `http://127.0.0.1:2379` as a plain and as a Huffman-coded HPACK string.
    let plain = b"\x15http://127.0.0.1:2379";
    let huffman = b"\x8f\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f";
    let seed = |authority: &[u8]| {
        let settings = b"\x07\x04\0\0\0\0\0";
        let headers = [b"\x01\x04\0\0\0\x01\x83\x40\x01a\x01b\x41", authority].concat();
        join([&settings[..], &headers, b"\0\x01\0\0\0\x01data", b""])
    };
    vec![seed(plain), seed(huffman)]
}
