//! Gives structure to the fuzzer's bytes.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

#[cfg(not(feature = "tls"))]
pub use quorate_raft::harness::Draws;

/// Separates the parts of an input. Unlike a length prefix, it stays valid when the fuzzer inserts
/// or removes bytes.
const SEPARATOR: &[u8] = b"\xf0|\x0f|";

pub fn parts(mut data: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(at) = data.windows(SEPARATOR.len()).position(|window| window == SEPARATOR) {
        parts.push(&data[..at]);
        data = &data[at + SEPARATOR.len()..];
    }
    parts.push(data);
    parts
}

pub fn join<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Vec<u8> {
    let parts: Vec<Vec<u8>> = parts.into_iter().map(|part| part.as_ref().to_vec()).collect();
    parts.join(SEPARATOR)
}

/// Returns seeds for a target that reads its input through `Draws`.
#[cfg(not(feature = "tls"))]
pub fn random(count: u64, length: usize) -> Vec<Vec<u8>> {
    use quorate_raft::types::prng::Prng;
    let seed = |mut prng: Prng| (0..length).map(|_| prng.below(256) as u8).collect();
    (0..count).map(Prng::new).map(seed).collect()
}

/// Returns the recorded encodings of every peer message and log command, each with the name of its
/// decoder.
pub fn wire_samples() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let files = [
        include_str!("../../tests/compat/wire/v1.txt"),
        include_str!("../../tests/compat/wire/v2.txt"),
    ];
    files.into_iter().flat_map(str::lines).filter_map(|line| {
        let mut words = line.strip_prefix("sample ")?.split([' ', '(']).skip(1);
        let (hex, decoder) = (words.next()?, words.next()?);
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
        Some((decoder, (0..hex.len()).step_by(2).map(byte).collect()))
    })
}

/// Runs a future that waits for nothing but its next poll.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}
