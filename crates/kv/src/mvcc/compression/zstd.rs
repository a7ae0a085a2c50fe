//! The frames of cluster versions 2 to 5: each is one zstd frame.

use super::DICTIONARY;
use std::cell::RefCell;
use zstd::zstd_safe::{CCtx, CDict, DCtx, DDict, compress_bound};

/// The fastest regular level, because a write waits for it.
const LEVEL: i32 = 1;
/// The level for values shorter than `SHORT_BYTES`. It omits Huffman coding, because building the
/// code table would take most of the time spent on such a value.
const SHORT_LEVEL: i32 = -1;
const SHORT_BYTES: usize = 1024;

// zstd's working memory. It is expensive to set up, and does not affect the results.
thread_local! {
    static COMPRESSOR: RefCell<(CCtx<'static>, [CDict<'static>; 2])> = RefCell::new((
        CCtx::create(),
        [SHORT_LEVEL, LEVEL].map(|level| CDict::create(DICTIONARY, level)),
    ));
    static DECOMPRESSOR: RefCell<(DCtx<'static>, DDict<'static>)> =
        RefCell::new((DCtx::create(), DDict::create(DICTIONARY)));
}

pub(super) fn compress(value: &[u8]) -> Option<Vec<u8>> {
    let mut frame = Vec::with_capacity(compress_bound(value.len()));
    let written = COMPRESSOR.with_borrow_mut(|(context, [short, long])| {
        let dictionary = if value.len() < SHORT_BYTES { short } else { long };
        context.compress_using_cdict(&mut frame, value, dictionary)
    });
    written.ok().map(|_| frame)
}

/// Returns the number of bytes that it has written to `value`.
pub(super) fn decompress(frame: &[u8], value: &mut [u8]) -> Option<usize> {
    DECOMPRESSOR.with_borrow_mut(|(context, dictionary)| {
        context.decompress_using_ddict(value, frame, dictionary).ok()
    })
}
