//! Checks exactly what `--keep=0` leaves of a copy of the continuous backup.

use super::super::Operator;
use super::audit::Trial;
use super::audit::check_at_most;
use super::bucket::{Bucket, Objects};
use crate::isolation::lock;
use quorate::continuous::{HistoryListing, Options};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::sync::Arc;
use std::time::Duration;

/// The start of the history name of another cluster that shares the location.
const OTHER_CLUSTER: &str = "1-";

fn has_newest_state_of(pruned: &HistoryListing, whole: &HistoryListing) -> bool {
    let revisions = |history: &HistoryListing| {
        Vec::from_iter(history.keyspaces.iter().map(|(it, _)| (it.name.clone(), it.revision)))
    };
    pruned.name == whole.name && pruned.problem.is_none() && revisions(pruned) == revisions(whole)
}

impl Operator {
    /// Only these may remain, and they must: the newest state of each history, and the whole
    /// backup of a cluster that ran at the same time.
    pub(super) async fn expire_everything(
        &mut self,
        mut objects: Objects,
        before: &Trial,
    ) -> Checked {
        let mut others = before.listed.clone();
        // Otherwise the next process may not continue the history that was written to last.
        let is_continued = self.backup.second_processes == 0 && self.backup.is_complete;
        let continued = before.listed.last().filter(|_| is_continued);
        if let Some(history) = continued.filter(|_| self.chance(3)) {
            let rename = |name: &str| {
                format!("{OTHER_CLUSTER}{}", name.split_once('-').expect("a history's name").1)
            };
            let copies = objects.clone().into_iter().filter(|it| it.0.starts_with(&history.name));
            objects.extend(copies.map(|(name, bytes)| (rename(&name), bytes)));
            others.push(HistoryListing { name: rename(&history.name), ..history.clone() });
        }
        let options =
            Options { keep: Duration::ZERO, snapshot_every: Duration::ZERO, ..Options::default() };
        if self.chance(2) {
            // The first attempt is killed after one of its deletes, which must change no outcome.
            let bucket = Arc::new(Bucket::new(&self.backup.client, objects));
            self.backup.run_once(bucket.clone(), options.clone()).await?;
            objects = lock(&bucket.half_pruned).take().map_or_else(|| bucket.contents(), |it| it.1);
        }
        if self.chance(2) {
            objects = self.expire_with_failing_reads(objects, before, options.clone()).await;
        }
        let (Trial { listed, .. }, objects) =
            self.continue_copy(objects, options, "with --keep=0".into()).await?;
        let current = listed.last().expect("its newest state was restored");
        let is_new = continued.is_some_and(|it| it.name != current.name);
        check_at_most("new histories", (usize::from(is_new), 0), &listed)?;

        others.retain(|other| other.name != current.name);
        let is_left = |other: &HistoryListing| match other.name.starts_with(OTHER_CLUSTER) {
            true => listed.contains(other),
            false => listed.iter().any(|it| has_newest_state_of(it, other)),
        };
        ensure!(
            others.iter().all(is_left),
            "backup-coverage",
            "pruning must keep the newest states of {others:?}, but left {listed:?}"
        );
        check_at_most("histories", (listed.len(), 1 + others.len()), &listed)?;
        let is_kept = |name: &str| others.iter().any(|it| name.starts_with(&it.name));
        let bases = objects.keys().filter(|it| it.ends_with(".base.gz") && !is_kept(it)).count();
        let what = format!("base snapshots in {:?}", objects.keys());
        check_at_most(&what, (bases, current.keyspaces.len()), &listed)
    }

    /// Makes an attempt that cannot read some objects of the earlier histories, and returns what it leaves.
    async fn expire_with_failing_reads(
        &mut self,
        objects: Objects,
        before: &Trial,
        options: Options,
    ) -> Objects {
        let Some(newest) = before.listed.last() else { return objects };
        let earlier = objects.keys().filter(|name| !name.starts_with(&newest.name));
        let unreadable = earlier.filter(|_| self.chance(2)).cloned().collect();
        let bucket = Arc::new(Bucket::new(&self.backup.client, objects));
        *lock(&bucket.unreadable) = unreadable;

        // The attempt may fail. The next one is checked, and must find all that has to remain.
        _ = self.backup.run_once(bucket.clone(), options).await;
        bucket.contents()
    }
}
