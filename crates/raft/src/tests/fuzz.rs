//! Feeds random input to a replica and to its log.

use crate::harness::fuzz_replica;
use crate::log::tests::entry;
use crate::log::{Log, LogSlice};
use crate::types::prng::Prng;
use crate::types::{Entry, LogIndex, Term};

#[test]
fn random_messages_do_no_harm() {
    let input = |mut rng: Prng| (0..16_000).map(|_| rng.below(256) as u8).collect::<Vec<u8>>();
    let leaders = (0..400).filter(|seed| fuzz_replica(&input(Prng::new(*seed)))).count();
    assert!(leaders > 100, "random messages reached a leader in only {leaders} runs");
}

/// Any entries that `LogSlice::valid` accepts can be merged into a log, provided that the log has
/// the entry that precedes them.
#[test]
fn a_checked_slice_always_merges() {
    let mut rng = Prng::new(7);
    let mut merged = 0;
    for _ in 0..20_000 {
        let mut log = Log::new((LogIndex(0), Term(0)), LogIndex(0), &[], Vec::new(), 0);
        let mut term = 1;
        let own: Vec<Entry> = (1..=rng.below(6))
            .map(|index| {
                term += rng.below(2);
                entry(index, term)
            })
            .collect();
        log.append(own);
        let prev = LogIndex(rng.below(7));
        let prev_term = log.term(prev).unwrap_or(Term(rng.below(4)));
        let entries = (1..=rng.below(4))
            .map(|ahead| entry(prev.0 + ahead + rng.below(20) / 19, prev_term.0 + rng.below(3)))
            .collect();
        let Ok(slice) = LogSlice::valid(Term(9), (prev, prev_term), entries) else { continue };
        if log.matches(prev, prev_term) {
            let last = slice.last();
            let (new, _) = log.merge(slice, LogIndex(0));
            log.append(new);
            assert!(log.last() >= last);
            log.check();
            merged += 1;
        }
    }
    assert!(merged > 1000);
}
