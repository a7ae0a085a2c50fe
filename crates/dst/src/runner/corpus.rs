//! The corpus of seeds that reached new protocol states. Long runs spend every second run on a
//! variant of such a seed, with one random stream reseeded.
//!
//! Which variants are chosen depends on the earlier runs, but a variant's name is enough to replay
//! it anywhere.

use crate::plan::Seed;
use std::collections::VecDeque;

/// Names of the random streams that may be reseeded to derive a variant from a seed. When only one
/// of them is reseeded, the variant's run stays similar to the original run.
const STREAMS: [&str; 6] = ["nemesis", "client-", "net-", "crashes", "noise", "plan-limits"];
/// Number of seeds that must finish before any is added to the corpus, because at first every
/// protocol state is new.
const WARM_UP: u64 = 200;
const KEPT_MAX: usize = 256;
/// Maximum number of variants to run of one seed. A seed gets two for each protocol state that it
/// was the first to reach.
const TRIES_MAX: u64 = 12;

#[derive(Default)]
pub struct Corpus {
    finished: u64,
    turn: bool,
    drawn: u64,
    kept: VecDeque<(Seed, u64)>,
}

impl Corpus {
    /// Records that `seed` has finished. `fresh` is the number of protocol states that it reached
    /// and no earlier seed had. If there are any, the seed may be kept so that variants of it are
    /// run.
    pub fn finished(&mut self, seed: &Seed, fresh: u64) {
        self.finished += 1;
        if self.finished > WARM_UP && fresh > 0 && seed.reseeded.len() < 4 {
            self.kept.push_back((seed.clone(), (2 * fresh).min(TRIES_MAX)));
            if self.kept.len() > KEPT_MAX {
                self.kept.pop_front();
            }
        }
    }

    /// Returns a seed from the corpus with one random stream reseeded. Returns `None` on every
    /// second call, and when the corpus is empty.
    pub fn next(&mut self) -> Option<Seed> {
        self.turn = !self.turn;
        if self.turn {
            return None;
        }
        let (mut seed, tries) = self.kept.pop_front()?;
        if tries > 1 {
            self.kept.push_back((seed.clone(), tries - 1));
        }
        self.drawn += 1;
        let stream = STREAMS[(self.drawn % STREAMS.len() as u64) as usize];
        // Replace any earlier reseeding of this stream instead of stacking another on top.
        seed.reseeded.retain(|(name, _)| name != stream);
        seed.reseeded.push((stream.to_owned(), self.drawn));
        Some(seed)
    }
}
