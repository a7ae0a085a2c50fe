//! Collects the revisions between each keyspace's base snapshot and the state to restore.

use super::Error;
use super::format::{Change, Entry, SegmentName};
use super::history::History;
use super::prepared::{Part, Spool};
use super::store::Location;
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// By keyspace ID and chain: the position of the keyspace's part, and the revision that it has reached.
pub(super) type Wanted = BTreeMap<(u64, u64), (usize, i64)>;

pub(super) struct Collector<'a> {
    location: &'a Location,
    history: &'a History,
    parts: Vec<Part>,
    wanted: Wanted,
    spool: Spool,
    /// The error of the first damaged segment.
    unreadable: Option<Error>,
}

impl<'a> Collector<'a> {
    pub fn new(
        location: &'a Location,
        history: &'a History,
        parts: Vec<Part>,
        wanted: Wanted,
    ) -> Result<Collector<'a>, Error> {
        let spool = Spool::create(location)?;
        Ok(Collector { location, history, parts, wanted, spool, unreadable: None })
    }

    /// Takes each keyspace's next revisions from `segments`. Returns whether there were any.
    pub async fn read(&mut self, segments: &[(SegmentName, u64)]) -> Result<bool, Error> {
        let mut has_advanced = false;

        for (name, _) in segments {
            // A damaged segment is an error only if it held a revision that no other segment has.
            let segment = match self.history.read(self.location, *name).await {
                Err(error @ Error::Damaged(_)) => {
                    probe("backup/damaged-segment-skipped");
                    self.unreadable.get_or_insert(error);
                    continue;
                }
                segment => segment?,
            };

            let mut batches = BTreeMap::<usize, Vec<Change>>::new();
            for record in segment.records {
                // If two backup processes ran concurrently, a revision may be recorded twice. Skip
                // duplicates by accepting only each keyspace's next revision.
                if let Some(Entry::Change(mut change)) = record.entry
                    && let Some((part, reached)) =
                        self.wanted.get_mut(&(record.keyspace, change.chain))
                    && change.revision == *reached + 1
                    && change.revision <= self.parts[*part].target.revision
                {
                    *reached += 1;
                    self.parts[*part].audit.take_origin(&mut change);
                    batches.entry(*part).or_default().push(change);
                }
            }

            for (part, changes) in batches {
                self.parts[part].extents.push(self.spool.append(changes)?);
                has_advanced = true;
            }
        }
        Ok(has_advanced)
    }

    /// Looks for missing revisions in all segments, if a second process may have recorded them. It
    /// numbers its segments by itself, so they can be anywhere.
    pub async fn read_concurrent_runs(&mut self) -> Result<(), Error> {
        if !self.history.has_concurrent_runs(0) {
            return Ok(());
        }
        let segments = self.history.segments();

        loop {
            let mut has_advanced = false;
            for segment in &segments {
                if self.first_missing().is_none() {
                    return Ok(());
                }
                has_advanced |= self.read(&[*segment]).await?;
            }

            if !has_advanced {
                return Ok(());
            }
        }
    }

    fn first_missing(&self) -> Option<(&Part, i64)> {
        let mut next =
            self.wanted.values().map(|(part, reached)| (&self.parts[*part], reached + 1));
        next.find(|(part, revision)| *revision <= part.target.revision)
    }

    /// Fails if a revision is missing.
    pub fn finish(self) -> Result<(Vec<Part>, Spool), Error> {
        let Some((part, revision)) = self.first_missing() else {
            return Ok((self.parts, self.spool));
        };

        probe("backup/missing-revision-refused");
        let name = &part.info.name;
        let cause = self.unreadable.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        Err(Error::Damaged(format!("revision {revision} of keyspace {name} is missing{cause}")))
    }
}
