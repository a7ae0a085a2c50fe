//! Checks what the continuous backup held at earlier moments, as if the cluster and the backup
//! process had both been lost then.

use super::super::Operator;
use super::TOLERANCE_US;
use super::bucket::Objects;
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use quorate::api::proto::quorate::KeyspacePhase;
use quorate::continuous::Location;
use quorate::continuous::{HistoryListing, Status};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;

/// The longest interval between two listings of the keyspaces.
const POLL_US: u64 = 750 * MS;

#[derive(Default)]
pub struct Moment {
    pub at_us: u64,
    pub objects: Objects,
    /// Since when the backup must have been up to date.
    pub steady_us: Option<u64>,
    /// When the process was asked to stop, if it has just exited with status 0.
    pub complete_us: Option<u64>,
    /// Until when an outage of the object store may postpone a base snapshot.
    pub backoff_until_us: u64,
    /// The latest metrics of the running process.
    pub status: Option<Status>,
}

/// Checks that one of the `covered` ranges contains the given one, unless that is empty.
fn check_covers(covered: &[(u64, u64)], (from_us, to_us): (u64, u64), why: &str) -> Checked {
    ensure!(
        from_us > to_us || covered.iter().any(|it| it.0 <= from_us && to_us <= it.1),
        "backup-coverage",
        "the backup must cover {from_us} to {to_us} us, because {why}, but it covers {covered:?}"
    );
    Ok(())
}

pub fn check_report(is_true: bool, what: std::fmt::Arguments<'_>) -> Checked {
    ensure!(is_true, "backup-report", "{what}");
    Ok(())
}

pub fn check_at_most(
    what: &str,
    (found, most): (usize, usize),
    listed: &[HistoryListing],
) -> Checked {
    ensure!(
        found <= most,
        "backup-growth",
        "the backup has {found} {what}, instead of at most {most}: {listed:?}"
    );
    Ok(())
}

impl Operator {
    /// Call this once the backup process has stopped, while the cluster still runs.
    pub(in crate::servers::operator) async fn audit_backup(&mut self) -> Checked {
        let mut moments = std::mem::take(&mut self.backup.moments);
        let half_pruned = lock(&self.backup.bucket.half_pruned).take();
        let sampled_us = match &half_pruned {
            Some((at_us, _)) => *at_us,
            None => moments[self.client.draw(moments.len() as u64) as usize].at_us,
        };
        moments.extend(half_pruned.map(|(at_us, objects)| Moment {
            at_us,
            objects,
            ..Moment::default()
        }));
        moments.sort_by_key(|it| it.at_us);
        let mut promised = Vec::new();
        for moment in &moments {
            let trial = self.trial(moment.objects.clone(), format!("at {} us", moment.at_us)).await;
            self.check_moment(moment, &trial, &promised)?;
            if let Some(from_us) = moment.complete_us {
                self.restore_newest(&trial, from_us).await?;
            }
            if moment.at_us == sampled_us {
                self.restore_samples(&trial, 1).await?;
            }
            promised = trial.covered;
        }
        let objects = self.backup.moment().objects;
        let trial = self.trial(objects.clone(), "at the end".into()).await;
        self.restore_samples(&trial, 2).await?;
        self.lose_newest_segment().await?;
        self.lose_all_bases(objects.clone()).await?;
        self.end_during_outage(&objects, &trial).await?;
        // A suspended keyspace cannot be watched, but must be backed up like any other.
        let named = self.with_history(|history| {
            history.keyspaces[1..].iter().find(|it| it.deleted.is_none()).map(|it| it.name.clone())
        });
        let suspended = named.filter(|_| self.chance(2));
        if let Some(name) = &suspended {
            self.set_phase(name, KeyspacePhase::Suspended).await;
        }
        self.expire_everything(objects.clone(), &trial).await?;
        if let Some(name) = &suspended {
            self.set_phase(name, KeyspacePhase::Serving).await;
            self.check_cluster("a suspension").await?;
        }
        self.damage_object(objects, &trial).await
    }

    /// `promised` is what the backup covered at the previous moment.
    fn check_moment(&self, moment: &Moment, trial: &Trial, promised: &[(u64, u64)]) -> Checked {
        let (Trial { listed, covered, what, .. }, backup) = (trial, &self.backup);
        let at_us = moment.at_us;
        check_report(
            listed.iter().all(|it| it.problem.is_none()),
            format_args!("{what} is listed as damaged: {listed:?}"),
        )?;
        let clusters = lock(&self.histories).iter().filter(|it| it.began_us <= at_us).count();
        check_at_most("histories", (listed.len(), clusters + backup.second_processes), listed)?;

        // The clock counts milliseconds, and pruning rounds up by two.
        let kept_us = (at_us + 4 * MS).saturating_sub(backup.options.keep.as_micros() as u64);
        for &(from_us, to_us) in promised {
            let settled = (from_us.max(kept_us), to_us.saturating_sub(TOLERANCE_US));
            check_covers(covered, settled, &format!("it did before {at_us} us"))?;
        }
        if let Some(status) = moment.status.as_ref().filter(|it| it.covered_ms > 0) {
            let claimed_us = (status.covered_ms - backup.epoch_ms) * MS;
            check_report(
                claimed_us < kept_us + TOLERANCE_US
                    || covered.iter().any(|it| claimed_us <= it.1 + TOLERANCE_US),
                format_args!("{what} covers {covered:?}, but its metrics claim {claimed_us} us"),
            )?;
        }
        let Some(steady_us) = moment.steady_us else { return Ok(()) };
        // While nothing changes, the process writes only once a second.
        let lag_us = backup.options.lag.as_micros() as u64;
        let written_us = at_us - lag_us.max(SECOND) - backup.delay_us;
        let (mut from_us, why) =
            (steady_us.max(kept_us), format!("nothing failed until {at_us} us"));
        for (sent_us, stored_us) in self.slow_creations() {
            check_covers(covered, (from_us, written_us.min(sent_us.saturating_sub(2 * MS))), &why)?;
            from_us = from_us.max(stored_us);
        }
        check_covers(covered, (from_us, written_us), &why)?;
        let Some(newest) = listed.last().filter(|_| steady_us <= written_us) else { return Ok(()) };
        let base_us =
            newest.bases.iter().map(|it| (it.from_ms - backup.epoch_ms) * MS).max().unwrap_or(0);
        let interval_ms = backup.options.snapshot_every.as_millis() as u64 + TOLERANCE_US / MS;
        check_at_most(
            "ms without a base snapshot",
            (
                (written_us.saturating_sub(base_us.max(moment.backoff_until_us)) / MS) as usize,
                interval_ms as usize,
            ),
            listed,
        )?;
        self.check_lag(moment, newest, at_us - lag_us - backup.delay_us)
    }

    /// Returns the periods in which a new keyspace may be skipped, because its first election left
    /// too little of the tolerance for a base snapshot.
    fn slow_creations(&self) -> Vec<(u64, u64)> {
        let histories = lock(&self.histories);
        let spans = histories.iter().flat_map(|it| &it.keyspaces).map(|it| it.created);
        let stored = spans.filter_map(|it| Some((it.sent_us, it.acked_us? + self.backup.delay_us)));
        stored.filter(|(sent_us, stored_us)| POLL_US + stored_us - sent_us > TOLERANCE_US).collect()
    }

    /// Checks that the backup has the writes that were acknowledged before `due_us`, and those
    /// that its metrics claim.
    fn check_lag(&self, moment: &Moment, newest: &HistoryListing, due_us: u64) -> Checked {
        let histories = lock(&self.histories);
        let running = histories.iter().rfind(|it| it.began_us < due_us).expect("a cluster ran");
        for keyspace in &running.keyspaces {
            let is_followed =
                keyspace.created.acked_us.is_some_and(|it| it + TOLERANCE_US < due_us);
            // A placed keyspace may have just moved, which ends the backup's watch.
            if !is_followed
                || keyspace.replicas > 0
                || keyspace.deleted.is_some_and(|it| it.sent_us <= moment.at_us)
            {
                continue;
            }
            let name = &keyspace.name;
            let stored =
                newest.keyspaces.iter().find(|it| it.0.name == *name).map_or(0, |it| it.0.revision);
            let acked = keyspace.writes.iter().filter_map(|it| it.1.acked_us);
            let due = keyspace.revision_after(acked.filter(|us| *us < due_us).count());
            ensure!(
                stored >= due,
                "backup-coverage",
                "at {} us the backup has revision {stored} of {name}, but {due} was acknowledged before {due_us} us",
                moment.at_us
            );
            let claimed =
                moment.status.iter().flat_map(|it| &it.keyspaces).find(|it| it.name == *name);
            check_report(
                claimed.is_some_and(|it| it.revision <= stored && it.problem.is_none()),
                format_args!(
                    "at {} us the backup has revision {stored}, but its metrics say {claimed:?}",
                    moment.at_us
                ),
            )?;
        }
        Ok(())
    }
}

/// Checker self-tests.
pub fn self_check() {
    control("backup-coverage", |corrupt| {
        check_covers(&[(0, 4), (6, 9)], (if corrupt { 3 } else { 6 }, 8), "it ran")
    });
    control("backup-report", |corrupt| check_report(!corrupt, format_args!("a listing")));
    control("backup-growth", |corrupt| {
        check_at_most("histories", (1 + usize::from(corrupt), 1), &[])
    });
}

/// A copy of the backup, with its listing.
pub struct Trial {
    pub what: String,
    pub location: Location,
    pub listed: Vec<HistoryListing>,
    /// The covered periods of all histories, in virtual microseconds.
    pub covered: Vec<(u64, u64)>,
}
