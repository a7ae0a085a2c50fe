//! Pages that a checkpoint has freed, but that an older checkpoint or a view may still need.
//!
//! A view keeps only the pages that it can reach. Pages that were written after it was created are
//! reused as usual, so a long-lived view makes the file grow by at most the size of its contents.

use super::page::PageRef;
use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// Oldest first.
    batches: VecDeque<Batch>,
}

/// The extents that one checkpoint has freed.
#[derive(Debug)]
struct Batch {
    freed_by: u64,
    extents: Vec<Extent>,
    /// The epoch of the views that need all of `extents`, once that has been determined.
    kept_for: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub page: u64,
    pub pages: u32,
    /// The checkpoint that wrote the extent, or a lower number if that is unknown.
    pub written_by: u64,
}

impl From<PageRef> for Extent {
    fn from(at: PageRef) -> Extent {
        Extent { page: at.page, pages: at.pages, written_by: at.checkpoint }
    }
}

impl Deferred {
    pub fn push(&mut self, freed_by: u64, extent: Extent) {
        match self.batches.back_mut() {
            Some(batch) if batch.freed_by == freed_by => batch.extents.push(extent),
            _ => self.batches.push_back(Batch { freed_by, extents: vec![extent], kept_for: None }),
        }
    }

    /// Returns the number of pages that were freed by checkpoints up to number `checkpoint`.
    pub fn pages_freed_up_to(&self, checkpoint: u64) -> u64 {
        let batches = self.batches.iter().take_while(|batch| batch.freed_by <= checkpoint);
        batches.flat_map(|batch| &batch.extents).map(|extent| u64::from(extent.pages)).sum()
    }

    /// Removes and returns the extents that were freed by checkpoints up to number `checkpoint`,
    /// and that no view needs. `epochs` are the epochs that have views, in ascending order.
    pub fn release(&mut self, checkpoint: u64, epochs: &[u64]) -> Vec<Extent> {
        let mut released = Vec::new();
        for batch in self.batches.iter_mut().take_while(|batch| batch.freed_by <= checkpoint) {
            // Of the views that are older than the batch, the newest can reach the most extents.
            let older = &epochs[..epochs.partition_point(|epoch| *epoch < batch.freed_by)];
            let Some(&epoch) = older.last() else {
                released.append(&mut batch.extents);
                continue;
            };

            // Those views cannot reach what a checkpoint after `epoch + 1` wrote (see `epoch`). The
            // batch needs another search only if that epoch has changed.
            if batch.kept_for.replace(epoch) != Some(epoch) {
                released.extend(batch.extents.extract_if(.., |it| it.written_by > epoch + 1));
            }
        }

        self.batches.retain(|batch| !batch.extents.is_empty());
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extent_is_kept_for_the_views_that_can_reach_it() {
        let mut deferred = Deferred::default();
        for written_by in 1..=8 {
            deferred.push(9, Extent { page: written_by, pages: 1, written_by });
        }
        assert_eq!([8, 9].map(|checkpoint| deferred.pages_freed_up_to(checkpoint)), [0, 8]);
        let mut release = |checkpoint, epochs: &[u64]| {
            Vec::from_iter(deferred.release(checkpoint, epochs).iter().map(|extent| extent.page))
        };
        assert!(release(8, &[]).is_empty());
        assert!(release(9, &[2, 8, 9]).is_empty());
        assert_eq!(release(9, &[2, 5, 9]), [7, 8]);
        assert_eq!(release(9, &[2, 9]), [4, 5, 6]);
        assert_eq!(release(9, &[9]), [1, 2, 3]);
    }
}
