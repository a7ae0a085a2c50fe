//! Reads the WAL back from the device in small steps, to find damage before a restart needs the
//! data.

use super::Wal;
use super::image::{Found, Image};
use super::record::DecodedRecord;
use super::segment::Header;
use crate::io::reread::{Source, is_medium_error};
use crate::io::{Link, SECTOR_BYTES};
use crate::types::{LogIndex, StorageError};
use quorate_raft::probes::probe;
use std::path::PathBuf;

/// The progress of one pass over the WAL. It holds at most one segment in memory.
#[derive(Debug, Default)]
pub struct WalScrub {
    sequence: u64,
    /// Sequence number of the last segment to check, which is the one that was newest when the pass
    /// began. Without this limit, a pass might never catch up with the writes.
    last: Option<u64>,
    state: Option<State>,
}

#[derive(Debug)]
struct State {
    /// The start and end of the unused space in the middle of the segment, at the time when the
    /// scrubber reached it. Batches lie before this range, and the second copies of their metadata
    /// after it. The bytes outside the range never change.
    unused: (usize, usize),
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Reading { bytes: Vec<u8>, at: usize },
    Checking(Image),
}

/// The result of `Wal::scrub_step`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalScrubStep {
    /// Bytes read from the disk.
    pub bytes: u64,
    /// A segment that this step found damaged. It will be emptied and deleted.
    pub retired: Option<PathBuf>,
    /// Whether the pass is complete. It is not while a deleted segment waits to be restored.
    pub is_done: bool,
}

impl Wal {
    /// Scrubs about `budget` more bytes of the WAL, continuing from the position in `scrub`.
    /// Damaged entries are recorded for `take_new_damage`.
    pub fn scrub_step(
        &mut self,
        scrub: &mut WalScrub,
        budget: usize,
    ) -> Result<WalScrubStep, StorageError> {
        self.check_usable()?;
        if scrub.sequence < self.live.oldest() {
            if scrub.state.is_some() {
                probe("scrub/released-segment-skipped");
            }
            scrub.sequence = self.live.oldest();
            scrub.state = None;
        }

        let mut step = WalScrubStep::default();
        let last = *scrub.last.get_or_insert(self.live.newest());
        if scrub.sequence > last {
            step.is_done = self.segments.iter().all(|segment| segment.file.link() == Link::Intact);
            if !step.is_done {
                probe("scrub/waits-for-deleted-segment");
            }
            return Ok(step);
        }

        let segment = self.segment(scrub.sequence);
        let State { unused, phase } = scrub.state.take().unwrap_or_else(|| State {
            unused: (segment.end as usize, segment.back as usize),
            phase: Phase::Reading { bytes: vec![0; segment.length as usize], at: 0 },
        });

        let mut is_damaged = false;
        let next = match phase {
            Phase::Reading { mut bytes, at } if at < bytes.len() => {
                // Skip the unused middle of the segment, and go on at the start of a sector.
                let at =
                    if at >= unused.0 { at.max(unused.1 - unused.1 % SECTOR_BYTES) } else { at };
                let end = (at + budget.max(1).next_multiple_of(SECTOR_BYTES)).min(bytes.len());
                step.bytes = (end - at) as u64;

                let part = &mut bytes[at..end];
                match Source::Device.read_around_errors(&*segment.file, part, at as u64) {
                    Err(error) if is_medium_error(&error) => {
                        probe("scrub/segment-unreadable");
                        is_damaged = true;
                        None
                    }
                    unreadable => {
                        is_damaged = !unreadable?.is_empty();
                        Some(Phase::Reading { bytes, at: end })
                    }
                }
            }
            Phase::Reading { bytes, .. } => {
                match Header::read(&*segment.file, &segment.path, segment.sequence) {
                    Ok(header) if header.length == segment.length => {
                        Some(Phase::Checking(Image::new(&header, bytes)))
                    }
                    _ => {
                        probe("scrub/segment-header-damaged");
                        is_damaged = true;
                        None
                    }
                }
            }
            Phase::Checking(mut image) => {
                let until = unused.0.min(image.end + budget.max(1));
                let mut is_valid = true;
                while is_valid && image.end < until {
                    match image.next_batch() {
                        Ok(found) => {
                            is_damaged |= self.record_damaged(&image, &found, scrub.sequence)
                        }
                        Err(_) => is_valid = false,
                    }
                }

                if !is_valid {
                    probe("scrub/batch-unreadable");
                }
                is_damaged |= !is_valid || image.first_healed.is_some();
                (is_valid && image.end < unused.0).then_some(Phase::Checking(image))
            }
        };

        // Copying a retired segment forward reads every entry that is still needed, so it finds any
        // damaged entries that this pass could not reach.
        if is_damaged && !self.segment(scrub.sequence).is_damaged {
            probe("scrub/segment-retired");
            self.retire(scrub.sequence);
            step.retired = Some(self.segment(scrub.sequence).path.clone());
        }

        scrub.state = next.map(|phase| State { unused, phase });
        if scrub.state.is_none() {
            scrub.sequence += 1;
        }
        Ok(step)
    }

    /// Records those damaged entries of the batch `found` that are still part of a Raft log.
    ///
    /// Returns true if the page cache still has a good copy of one. That entry needs no peer, because
    /// retiring the segment copies it forward.
    fn record_damaged(&mut self, image: &Image, found: &Found, sequence: u64) -> bool {
        if found.damaged.is_empty() && found.rescued.is_empty() {
            return false;
        }

        let mut is_cached = false;
        for (_, record) in found.batch.records(&image.bytes) {
            let (DecodedRecord::Append { group, run } | DecodedRecord::Copied { group, run }) =
                record
            else {
                continue;
            };
            for (at, index) in run.slots(sequence).zip((run.first.0..).map(LogIndex)) {
                let is_live =
                    self.groups.get(&group).is_some_and(|log| log.slot(index) == Some(at));
                if is_live && (found.is_damaged(at) || found.best_copy(at) != at) {
                    probe("scrub/entry-damaged");
                    match self.read(group, index, index, 0) {
                        Ok(_) => is_cached = true,
                        Err(_) => self.record_damage(group, index, at),
                    }
                }
            }
        }

        if is_cached {
            probe("scrub/entry-intact-in-cache");
        }
        is_cached
    }
}
