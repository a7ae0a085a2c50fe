//! The seed of a run. It is a number, which may be followed by instructions to reseed some random
//! generators or to inject an extra crash.
//!
//! Each use of randomness has a name (its *purpose*) and its own generator (its *stream*), which is
//! derived from the number. For example, the stream `nemesis` chooses faults, and `noise` chooses
//! latencies. A seed is written in one of these forms:
//!
//! - `123` is seed 123.
//! - `123/nemesis:7` is seed 123, except that every stream whose purpose begins with `nemesis` also
//!   mixes 7 into its seed. This gives a replayable variation of an interesting run.
//! - `123@1.4711.0.4.23.Random` is seed 123 with an extra crash. The part after `@` is the *crash
//!   point*. Its numbers place the crash between two of a member's effects, such as writes and
//!   sends. Its last word decides which unsynced writes survive.

use super::debug_parser::Field;
use quorate_raft::types::prng::Prng;
use std::fmt;
use std::str::FromStr;

/// Derives a new seed from `key` (see `Seed::key`) and a position, such as a time or a sequence
/// number. Each decision can thus have its own seed, so adding or removing one changes no other.
pub fn at(key: u64, place: u64) -> u64 {
    let mixed =
        (key ^ place.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    mixed ^ (mixed >> 32)
}

/// The seed that determines a run. A seed can also request one extra crash, and `P` is the type
/// that says where in the run that crash happens. The default, `String`, leaves that description
/// unparsed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seed<P = String> {
    /// The number from which all of the run's random generators are derived.
    pub number: u64,
    /// The random generators to reseed, as pairs of a name prefix and a number. Each generator
    /// whose name begins with the prefix mixes the number into its seed.
    pub reseeded: Vec<(String, u64)>,
    /// Where in the run to inject one extra crash, if this seed requests one.
    pub point: Option<P>,
}

impl<P> Default for Seed<P> {
    fn default() -> Seed<P> {
        Seed::new(0)
    }
}

impl<P> Seed<P> {
    /// Creates a seed that consists only of `number`. A run with this seed reseeds no random
    /// generator, and gets no extra crash.
    pub fn new(number: u64) -> Seed<P> {
        Seed { number, reseeded: Vec::new(), point: None }
    }
    /// Returns whether the seed is only a number.
    pub fn is_plain(&self) -> bool {
        self.reseeded.is_empty() && self.point.is_none()
    }

    /// Returns the seed of the random generator named `purpose`.
    pub fn word(&self, purpose: &str) -> u64 {
        self.reseeded.iter().filter(|(part, _)| purpose.starts_with(part.as_str())).fold(
            self.number,
            |word, (_, variant)| {
                (word ^ variant.wrapping_mul(0xd6e8_feb8_6659_fd93))
                    .rotate_left(31)
                    .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            },
        )
    }
    /// Returns the random generator named `purpose`, which is independent of those with other
    /// names.
    pub fn stream(&self, purpose: &str) -> Prng {
        Prng::stream(self.word(purpose), purpose)
    }
    /// Returns the first number of the random generator named `purpose`. Pass this key to
    /// `seed::at` to derive a separate seed for each time or sequence number.
    pub fn key(&self, purpose: &str) -> u64 {
        self.stream(purpose).next_u64()
    }
}

impl<P: fmt::Display> fmt::Display for Seed<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)?;
        self.reseeded.iter().try_for_each(|(part, variant)| write!(f, "/{part}:{variant}"))?;
        self.point.iter().try_for_each(|point| write!(f, "@{point}"))
    }
}

impl<P: fmt::Display> fmt::Debug for Seed<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<P: FromStr> Field for Seed<P> {
    fn read(text: &str) -> Option<Seed<P>> {
        text.parse().ok()
    }
}

impl<P: FromStr> FromStr for Seed<P> {
    type Err = String;
    fn from_str(text: &str) -> Result<Seed<P>, String> {
        let wrong = || format!("{text:?} is not a seed: give a number, or 123/stream:7");
        let (text, point) = text.trim().split_once('@').unwrap_or((text.trim(), ""));
        let point = match point {
            "" => None,
            point => Some(point.parse().map_err(|_| wrong())?),
        };
        let mut parts = text.split('/');
        let number = parts.next().and_then(|n| n.parse().ok()).ok_or_else(wrong)?;
        let reseeded = parts
            .map(|part| {
                let (name, variant) = part.split_once(':').ok_or_else(wrong)?;
                Ok((name.to_owned(), variant.parse().map_err(|_| wrong())?))
            })
            .collect::<Result<_, String>>()?;
        Ok(Seed { number, reseeded, point })
    }
}
