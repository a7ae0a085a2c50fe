//! Checks that a source still has the revisions that a follower has stored, before it reads on.

use super::Stop;
use super::revisions::{Destination, WATCH_IDLE_TIMEOUT, record};
use super::watch::Watch;
use crate::proto::mvccpb::Event;
use prost::Message;
use quorate_engine::io::yield_now;
use quorate_raft::probes::probe;
use ring::digest::{Context, SHA256};
use std::borrow::Borrow;
use std::ops::RangeInclusive;

pub enum Comparison {
    Same,
    Differs,
    Compacted,
}

/// Returns the digest of one revision. Continuous backups store it, so it must not change.
pub fn digest(events: impl IntoIterator<Item: Borrow<Event>>) -> u64 {
    let mut digest = Context::new(&SHA256);
    for event in events {
        digest.update(&event.borrow().encode_length_delimited_to_vec());
    }
    u64::from_be_bytes(*digest.finish().as_ref().first_chunk().expect("32 bytes"))
}

/// Reads the `stored` revisions from a watch that begins with them, and compares them with `expected`,
/// the wrapping sum of their digests.
///
/// If they are the same, this calls `on_match`, and then passes the later revisions that have arrived
/// with them to `to`. The watch then continues exactly where `to` ends.
pub async fn resume(
    to: &impl Destination,
    watch: &mut Watch,
    mut stored: RangeInclusive<i64>,
    expected: u64,
    on_match: impl FnOnce(),
) -> Result<Comparison, Stop> {
    let source = to.source();
    let (first, last) = (*stored.start(), *stored.end());

    let mut found = 0_u64;
    let mut newer = Vec::new();
    while !stored.is_empty() {
        let Some(batch) = source.client.with_timeout(WATCH_IDLE_TIMEOUT, watch.next()).await?
        else {
            probe("backup/comparison-compacted");
            return Ok(Comparison::Compacted);
        };
        for changes in batch {
            match stored.next() {
                Some(next) if next == changes.revision => {
                    found = found.wrapping_add(digest(changes.into_events()))
                }
                Some(_) => {
                    probe("backup/comparison-skips-revision");
                    return Ok(Comparison::Compacted);
                }
                None => newer.push(changes),
            }
        }
        yield_now().await;
    }

    if found == expected {
        to.position(|position| position.revision = last);
        on_match();
        record(to, newer).await?;
        return Ok(Comparison::Same);
    }

    // A compaction that has just reached the first revision may have removed its deletions.
    let is_compacted = source.is_compact_revision(first).await?;
    Ok(if is_compacted { Comparison::Compacted } else { Comparison::Differs })
}
