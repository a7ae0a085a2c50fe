//! Restores from copies of the continuous backup: as it is, and with a damaged object.

use super::super::Operator;
use super::super::model::{KEYS_MAX, Observed, Window, check_state};
use super::super::refusals::is_usable;
use super::super::restore::observe_store;
use super::audit::Trial;
use super::audit::check_report;
use super::bucket::{Bucket, Objects};
use super::{TOLERANCE_US, location};
use crate::isolation::lock;
use crate::plan::MS;
use quorate::backup::restore_source;
use quorate::continuous::{
    self, Error, HistoryListing, MemoryStore, Options, Report, Selection, Target,
};
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use quorate_engine::io::{Disk, MemDisk};
use std::sync::Arc;

pub fn select(history: &HistoryListing, target: Target, allow_incomplete: bool) -> Selection {
    Selection {
        history: Some(history.name.clone()),
        target,
        allow_incomplete,
        ..Selection::default()
    }
}

fn at(ms: u64) -> Target {
    Target::Time { from_ms: ms, until_ms: ms }
}

impl Operator {
    pub(super) async fn trial(&self, objects: Objects, what: String) -> Trial {
        let location = location(Arc::new(MemoryStore(objects.into())), Arc::new(MemDisk::new(0)));
        let mut listed = continuous::list(&location).await.unwrap_or_default();
        // Put the current history last. A second process may have begun a newer one and left it.
        listed.sort_by_key(|it| it.covered.last().map(|range| range.1));
        let ranges = listed.iter().flat_map(|it| &it.covered);
        let covered = ranges.map(|it| (self.us_of(it.0), self.us_of(it.1))).collect();
        Trial { what: format!("the backup {what}"), location, listed, covered }
    }

    fn us_of(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_sub(self.backup.epoch_ms) * MS
    }

    /// Returns the period from which the state for the given time may come.
    fn window_at(&self, wall_ms: u64) -> Window {
        let at_us = self.us_of(wall_ms);
        Window { from_us: at_us.saturating_sub(TOLERANCE_US), to_us: at_us + 2 * MS }
    }

    fn any_of<'a, T>(&self, all: &'a [T]) -> Option<&'a T> {
        all.get(self.client.draw(all.len().max(1) as u64) as usize)
    }

    /// Picks a number in an inclusive range, half of the time at one of its ends.
    fn within(&self, (first, last): (u64, u64)) -> u64 {
        match self.client.draw(4) {
            0 => first,
            1 => last,
            _ => first + self.client.draw(last.saturating_sub(first) + 1),
        }
    }

    /// Restores the selected state. Returns `None` if that is refused, unless it `must` succeed.
    pub(super) async fn try_restore(
        &self,
        trial: &Trial,
        selection: &Selection,
        must: bool,
    ) -> Result<Option<(String, Report, Vec<Observed>)>, Violation> {
        let (what, disk) =
            (format!("a restore of {selection:?} from {}", trial.what), MemDisk::new(1));
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let restored = continuous::prepare(&trial.location, selection).await.and_then(|mut it| {
            restore_source(&shared, &mut it, &Default::default(), &self.restore_config(0, None))?;
            Ok(it.report)
        });
        is_usable(&what, restored.is_ok() || !must, &(&restored, &trial.listed))?;
        let Ok(report) = restored else { return Ok(None) };
        let observed = observe_store(&disk);
        let is_reported = |it: &Observed| {
            let name = selection.keyspace.as_ref().unwrap_or(&it.name);
            report
                .keyspaces
                .iter()
                .any(|other| (&other.name, other.revision) == (name, it.revision))
        };
        ensure!(
            observed.len() == report.keyspaces.len() && observed.iter().all(is_reported),
            "operator-state",
            "{what} reported {report:?}, but yielded {observed:?}"
        );
        Ok(Some((what, report, observed)))
    }

    /// Checks one keyspace of a restore, whatever became of the others.
    fn check_keyspace(&self, what: &str, window: Window, observed: &Observed) -> Checked {
        let histories = lock(&self.histories);
        let all: Vec<String> =
            histories.iter().flat_map(|it| &it.keyspaces).map(|it| it.name.clone()).collect();
        check_state(what, &histories, window, std::slice::from_ref(observed), &all).map(drop)
    }

    /// Checks that the newest state has everything that was acknowledged before `from_us`.
    pub(super) async fn restore_newest(&self, trial: &Trial, from_us: u64) -> Checked {
        let history = trial.listed.last().map(|it| it.name.clone());
        let cluster = history.as_ref().and_then(|it| Some(it.split_once('-')?.0.to_string()));
        let (selection, must) = match cluster.filter(|_| self.chance(2)) {
            Some(id) => {
                let newest =
                    trial.listed.iter().map(|it| &it.name).filter(|it| it.starts_with(&id)).max();
                (
                    Selection { cluster_id: Some(id), ..Selection::default() },
                    newest == history.as_ref(),
                )
            }
            None => (Selection { history, ..Selection::default() }, true),
        };
        let Some((what, _, observed)) = self.try_restore(trial, &selection, must).await? else {
            return Ok(());
        };
        let window = Window { from_us, to_us: self.now_us() };
        check_state(&what, &lock(&self.histories), window, &observed, &[]).map(drop)
    }

    /// Verifies each history of an undamaged backup, and restores it to `times` covered times, to
    /// a revision, and to a time that is not covered.
    pub(super) async fn restore_samples(&self, trial: &Trial, times: usize) -> Checked {
        for history in &trial.listed {
            let verified =
                continuous::verify(&trial.location, &select(history, Target::Latest, true)).await;
            let is_empty = history.bases.is_empty() && matches!(verified, Err(Error::Refused(_)));
            check_report(
                verified.is_ok() || is_empty,
                format_args!("{} fails verification: {verified:?}; {history:?}", trial.what),
            )?;
            for _ in 0..times {
                let Some(range) = self.any_of(&history.covered) else { break };
                self.restore_to_time(trial, history, self.within(*range), true).await?;
            }
            self.restore_to_revision(trial, history).await?;
            if let Some(range) = self.any_of(&history.covered) {
                self.restore_incomplete(trial, history, range.1 + self.within((1, 4_000))).await?;
            }
        }
        Ok(())
    }

    async fn restore_to_time(
        &self,
        trial: &Trial,
        history: &HistoryListing,
        ms: u64,
        must: bool,
    ) -> Checked {
        let selection = select(history, at(ms), false);
        let Some((what, _, all)) = self.try_restore(trial, &selection, must).await? else {
            return Ok(());
        };
        check_state(&what, &lock(&self.histories), self.window_at(ms), &all, &[])?;
        let Some(one) = self.any_of(&all).filter(|_| self.chance(3)) else { return Ok(()) };
        let selection = Selection { keyspace: Some(one.name.clone()), ..selection };
        let Some((what, _, mut alone)) = self.try_restore(trial, &selection, must).await? else {
            return Ok(());
        };
        let Observed { revision, rows, .. } = alone.remove(0);
        self.check_keyspace(
            &what,
            self.window_at(ms),
            &Observed { revision, rows, ..one.clone() },
        )?;
        // A keyspace's newest state remains even if it has been deleted since.
        let newest = Selection { target: Target::Latest, allow_incomplete: true, ..selection };
        let Some((what, report, _)) = self.try_restore(trial, &newest, must).await? else {
            return Ok(());
        };
        // An idle process may cover a later time than the second process that stored the same state.
        let is_same = self.backup.second_processes > 0 && report.keyspaces[0].revision == revision;
        check_report(
            !must || is_same || self.us_of(report.time_ms) >= self.window_at(ms).from_us,
            format_args!("{what} is older than {ms}: {report:?}"),
        )
    }

    async fn restore_to_revision(&self, trial: &Trial, history: &HistoryListing) -> Checked {
        let Some(base) = self.any_of(&history.bases) else { return Ok(()) };
        let revision = self.within((base.first_revision as u64, base.last_revision as u64)) as i64;
        let selection = select(history, Target::Revision(revision), true);
        let Some((what, report, all)) = self.try_restore(trial, &selection, true).await? else {
            return Ok(());
        };
        ensure!(all[0].revision == revision, "operator-state", "{what} yielded {report:?}");
        let range =
            history.covered.iter().find(|it| it.0 < report.time_ms && report.time_ms < it.1);
        if let Some(range) = range.filter(|_| report.warnings.is_empty()) {
            let mut window = self.window_at(report.time_ms);
            // A revision from a gap is reported with the time of the last poll before the gap. A
            // second process may cover that gap.
            if (range.1 - report.time_ms) * MS <= TOLERANCE_US || self.backup.second_processes > 0 {
                window.to_us = self.now_us();
            }
            check_state(&what, &lock(&self.histories), window, &all, &[])?;
        }
        self.check_keyspace(&what, Window { from_us: 0, to_us: self.now_us() }, &all[0])
    }

    /// Checks that a time which is not covered needs `--allow-incomplete`, and that each keyspace
    /// is then as new as the report says.
    async fn restore_incomplete(
        &self,
        trial: &Trial,
        history: &HistoryListing,
        ms: u64,
    ) -> Checked {
        if history.covered.iter().any(|it| (it.0..=it.1).contains(&ms)) {
            return Ok(());
        }
        let strict = self.try_restore(trial, &select(history, at(ms), false), false).await?;
        check_report(
            strict.is_none(),
            format_args!("{strict:?} succeeded outside {:?}", history.covered),
        )?;
        let Some((what, report, all)) =
            self.try_restore(trial, &select(history, at(ms), true), false).await?
        else {
            return Ok(());
        };
        check_report(
            !report.warnings.is_empty(),
            format_args!("{what} gave no warning: {report:?}"),
        )?;
        for observed in &all {
            let reported_ms = report
                .keyspaces
                .iter()
                .find(|it| it.name == observed.name)
                .map_or(ms, |it| it.time_ms);
            let window =
                Window { from_us: self.window_at(reported_ms).from_us, ..self.window_at(ms) };
            // A keyspace's limits are only as new as the default keyspace, which lists them.
            let from_us = self.window_at(report.keyspaces[0].time_ms).from_us;
            let checked = self.check_keyspace(&what, window, observed);
            if checked.is_err() && from_us < window.from_us && observed.keys_max.is_none() {
                let limited = Observed { keys_max: Some(KEYS_MAX), ..observed.clone() };
                self.check_keyspace(&what, window, &limited)?;
                self.check_limit_is_later(&what, &observed.name, from_us)?;
            } else {
                checked?;
            }
        }
        Ok(())
    }

    /// Checks that the keyspace's limit may have been set after `from_us`.
    fn check_limit_is_later(&self, what: &str, name: &str, from_us: u64) -> Checked {
        let histories = lock(&self.histories);
        let keyspaces = histories.iter().flat_map(|it| &it.keyspaces).filter(|it| it.name == name);
        let mut limits = keyspaces.filter_map(|it| it.limited);
        ensure!(
            limits.any(|it| it.acked_us.is_none_or(|us| us > from_us)),
            "operator-state",
            "{what} lacks the limit of keyspace {name}, which was set before {from_us} us"
        );
        Ok(())
    }

    /// Runs `backup run --once` on a copy, and checks that the copy is then up to date.
    pub(super) async fn continue_copy(
        &mut self,
        objects: Objects,
        options: Options,
        what: String,
    ) -> Result<(Trial, Objects), Violation> {
        let (store, from_us) = (Arc::new(MemoryStore(objects.into())), self.now_us());
        self.backup.run_once(store.clone(), options).await?;
        let objects = lock(&store.0).clone();
        let trial = self.trial(objects.clone(), format!("{what}, after --once")).await;
        self.restore_newest(&trial, from_us).await?;
        Ok((trial, objects))
    }

    /// Checks that a heartbeat reveals the loss of the segment before it, and that a segment which
    /// is merely newer than a listing does not count as lost.
    pub(super) async fn lose_newest_segment(&self) -> Checked {
        let latest = lock(&self.backup.bucket.at_heartbeat).take();
        let Some((heartbeat, mut objects)) = latest else { return Ok(()) };
        let (history, file) = heartbeat.split_once('/').expect("an object is in a history");
        objects.retain(|name, _| name.starts_with(history));
        let is_own = |name: &&String| name.split('.').nth(1) == file.split('.').next();
        let segments: Vec<String> = objects.keys().filter(is_own).cloned().collect();
        let [.., _, newest] = &segments[..] else { return Ok(()) };
        // No listing is older than the segment and newer than the pruning that it allowed.
        if !objects.keys().any(|name| name.ends_with(".horizon")) {
            let bucket = Bucket::new(&self.backup.client, objects.clone());
            *lock(&bucket.unlisted) = Some(newest.clone());
            let listed =
                continuous::list(&location(Arc::new(bucket), Arc::new(MemDisk::new(0)))).await;
            check_report(
                listed.as_ref().is_ok_and(|all| all[0].problem.is_none()),
                format_args!("a listing from just before {newest} yields {listed:?}"),
            )?;
        }
        objects.remove(newest);
        let trial = self.trial(objects, format!("without {newest}")).await;
        let selection = Selection { allow_incomplete: true, ..Selection::default() };
        let restored = self.try_restore(&trial, &selection, false).await?.map(|it| it.1);
        // The newest state may be that of a second process.
        check_report(
            self.backup.second_processes > 0
                || restored.is_none() && trial.listed[0].problem.is_some(),
            format_args!("{} is listed as {:?} and yields {restored:?}", trial.what, trial.listed),
        )
    }

    /// Drops what was written after one keyspace's outage began, as if the process had been killed
    /// then. The newest state lacks that keyspace's later writes, so it must need `--allow-incomplete`.
    pub(super) async fn end_during_outage(&self, objects: &Objects, intact: &Trial) -> Checked {
        for (history, outage) in
            intact.listed.iter().flat_map(|it| it.outages.iter().map(move |outage| (it, outage)))
        {
            // A segment's name has its sequence number, its process and then its start time.
            let is_earlier = |name: &str| {
                let from_ms =
                    name.split('.').nth(2).and_then(|it| u64::from_str_radix(it, 16).ok());
                name.ends_with(".changes.gz") && from_ms <= Some(outage.from_ms)
            };
            let mut objects = objects.clone();
            objects.retain(|name, _| {
                name.starts_with(&history.name) && (name.ends_with(".base.gz") || is_earlier(name))
            });
            let trial = self.trial(objects, format!("until {}", outage.from_ms)).await;
            let Some([(_, None), named @ ..]) = trial.listed.first().map(|it| &it.keyspaces[..])
            else {
                continue;
            };
            if named.iter().any(|(_, problem)| problem.is_some()) {
                let restored =
                    self.try_restore(&trial, &Selection::default(), false).await?.map(|it| it.1);
                check_report(
                    restored.is_none(),
                    format_args!("{} yields {restored:?}", trial.what),
                )?;
            }
        }
        Ok(())
    }

    /// Checks that nothing is restored from a location that has lost all base snapshots.
    pub(super) async fn lose_all_bases(&self, mut objects: Objects) -> Checked {
        objects.retain(|name, _| !name.ends_with(".base.gz"));
        let trial = self.trial(objects, "without base snapshots".to_owned()).await;
        let selection = Selection { allow_incomplete: true, ..Selection::default() };
        let restored = self.try_restore(&trial, &selection, false).await?.map(|it| it.1);
        check_report(restored.is_none(), format_args!("{} yields {restored:?}", trial.what))
    }

    /// Deletes or corrupts one object. Each restore must then be right or fail, and may fail only
    /// if `verify` does. The next backup process must make up for a deleted object.
    pub(super) async fn damage_object(&mut self, mut objects: Objects, intact: &Trial) -> Checked {
        let Some(history) = intact.listed.last() else { return Ok(()) };
        let suffix = [".base.gz", ".changes.gz", ".gz"][self.client.draw(3) as usize];
        let names: Vec<String> = objects
            .keys()
            .filter(|it| it.starts_with(&history.name) && it.ends_with(suffix))
            .cloned()
            .collect();
        let name = &names[self.within((0, names.len() as u64 - 1)) as usize];
        let (mut bytes, is_deleted) =
            (objects.remove(name).expect("it was listed").to_vec(), !self.chance(3));
        if !is_deleted {
            let offset = self.client.draw(bytes.len() as u64) as usize;
            match self.any_of(&names).and_then(|it| objects.get(it)).filter(|_| self.chance(2)) {
                // Only a segment records its own name.
                Some(other) if name.ends_with(".changes.gz") => bytes = other.to_vec(),
                _ if self.chance(2) => bytes.truncate(offset),
                _ => bytes[offset] ^= 1,
            }
            objects.insert(name.clone(), bytes.into());
        }
        let what = format!("with {name} {}", if is_deleted { "deleted" } else { "corrupted" });
        let trial = self.trial(objects.clone(), what.clone()).await;
        let verified =
            continuous::verify(&trial.location, &select(history, Target::Latest, true)).await;
        for _ in 0..4 {
            let Some(range) = self.any_of(&history.covered) else { break };
            let ms = self.within(*range);
            // Nothing refers to the first or last object of a process, so its loss may only
            // shorten the listed times.
            let is_listed = trial.covered.iter().any(|it| (it.0..=it.1).contains(&self.us_of(ms)));
            self.restore_to_time(&trial, history, ms, verified.is_ok() && is_listed).await?;
        }
        let newest = select(history, Target::Latest, true);
        if let Some((what, report, all)) =
            self.try_restore(&trial, &newest, verified.is_ok()).await?
        {
            let window =
                Window { to_us: self.now_us(), ..self.window_at(report.keyspaces[0].time_ms) };
            self.check_keyspace(&what, window, &all[0])?;
        }
        if is_deleted {
            self.continue_copy(objects, Options::default(), what).await?;
        }
        Ok(())
    }
}
