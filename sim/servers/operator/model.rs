//! A record of what the operator's clusters have held, and when. Restored data is checked against
//! it.
//!
//! Each keyspace has one writer, and each write is conditional on the one before, so the content of
//! every revision is known. No value is written twice. A restore that mixes data from two clusters
//! therefore matches no revision of either, and is detected.

use super::revisions::UsedRevisions;
use crate::checkers::invariants::control::control;
use bytes::Bytes;
use quorate::backup::RestoreReport;
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::{Checked, Violation};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// A key that every write puts, so that its version is the number of writes to the keyspace.
pub const COUNT: &str = "count";
/// The limit that the operator sets on some keyspaces. No writer reaches it.
pub const KEYS_MAX: u64 = 100_000;

/// Returns the lease to which a keyspace's `number`-th write attaches its keys, or 0 for none.
pub fn lease_of(number: usize) -> i64 {
    if number % 4 == 1 { 1 + i64::from(number.ilog2() / 2) } else { 0 }
}

/// Returns the TTL of a lease, which is longer than any run.
pub fn ttl_of(lease: i64) -> i64 {
    100_000 + lease
}

/// A period of time in which a cluster must have had a given state. The state must include every
/// write that was acknowledged before `from_us`, and no write that was sent after `to_us`.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub from_us: u64,
    pub to_us: u64,
}

/// The period in which a request may have taken effect: from when it was first sent until it was
/// acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub sent_us: u64,
    pub acked_us: Option<u64>,
}

impl Span {
    /// The `Span` of data that a cluster held from its start. Such data counts as sent and
    /// acknowledged at time 0.
    pub const INITIAL: Span = Span { sent_us: 0, acked_us: Some(0) };

    pub fn sent(now_us: u64) -> Span {
        Span { sent_us: now_us, acked_us: None }
    }
    fn is_certain(&self, window: Window) -> bool {
        self.acked_us.is_some_and(|acked| acked <= window.from_us)
    }
    fn is_possible(&self, window: Window) -> bool {
        self.sent_us <= window.to_us
    }
}

/// A key, its value, its mod revision and its lease.
pub type Row = (Bytes, Bytes, i64, i64);

/// A keyspace as a client has read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub name: String,
    pub quota_bytes: u64,
    /// The replica count, where 0 means every member.
    pub replicas: u64,
    pub has_auth: bool,
    pub revision: i64,
    pub rows: Vec<Row>,
    pub keys_max: Option<u64>,
    /// The granted TTL of each lease, by its ID. It may omit leases without keys.
    pub leases: BTreeMap<i64, i64>,
    /// The compact revision, if the store was read directly.
    pub compacted: Option<i64>,
}

/// One keyspace from its creation to its deletion. Its name may be used again.
#[derive(Clone, Debug)]
pub struct Keyspace {
    pub name: String,
    pub quota_bytes: u64,
    pub replicas: u64,
    pub created: Span,
    pub deleted: Option<Span>,
    pub auth_enabled: Option<Span>,
    /// When the limit `KEYS_MAX` was set.
    pub limited: Option<Span>,
    /// The highest revision at which a compaction was requested.
    pub compacted: i64,
    /// Each write's value, and when it was sent and acknowledged. The first write creates revision
    /// 2.
    pub writes: Vec<(Bytes, Span)>,
    /// For each recovery, the number of writes that it kept, and the revision to which it skipped.
    pub skips: Vec<(usize, i64)>,
    pub used: UsedRevisions,
}

/// Returns the keys that a keyspace's `number`-th write changes, as (key to put, key to delete if
/// any). Every write also puts the key `COUNT`.
pub fn keys_of(number: usize) -> (Bytes, Option<Bytes>) {
    let key = |number| Bytes::from(format!("key-{number:04}"));
    (key(number), (number % 3 == 2).then(|| key(number - 2)))
}

impl Keyspace {
    pub fn new(name: &str, created: Span) -> Keyspace {
        Keyspace {
            name: name.to_string(),
            quota_bytes: 0,
            replicas: 0,
            created,
            deleted: None,
            auth_enabled: None,
            limited: None,
            compacted: 0,
            writes: Vec::new(),
            skips: Vec::new(),
            used: UsedRevisions::default(),
        }
    }

    /// Returns the revision that the keyspace has just before its write number `writes`.
    pub fn revision_after(&self, writes: usize) -> i64 {
        let (kept, target) = self.skips.iter().rfind(|it| it.0 <= writes).unwrap_or(&(0, 1));
        target + (writes - kept) as i64
    }

    /// Returns the number of writes up to `revision`. It is too high for a skipped revision.
    pub fn writes_at(&self, revision: i64) -> usize {
        let (kept, target) = self.skips.iter().rfind(|it| it.1 <= revision).unwrap_or(&(0, 1));
        kept + (revision - target) as usize
    }

    fn rows(&self, writes: usize) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for (number, (value, _)) in self.writes[..writes].iter().enumerate() {
            let (put, deleted) = keys_of(number);
            for key in [put, COUNT.into()] {
                let revision = self.revision_after(number) + 1;
                rows.insert(key.clone(), (key, value.clone(), revision, lease_of(number)));
            }
            deleted.and_then(|key| rows.remove(&key));
        }
        rows.into_values().collect()
    }

    fn exists_certainly(&self, window: Window) -> bool {
        self.created.is_certain(window) && !self.deleted.is_some_and(|it| it.is_possible(window))
    }

    /// Checks that this keyspace had the state `observed` at some time during `window`. Returns a
    /// record of that state, for a cluster that is restored from it.
    fn match_state(&self, window: Window, observed: &Observed) -> Result<Keyspace, String> {
        if !self.created.is_possible(window) || self.deleted.is_some_and(|it| it.is_certain(window))
        {
            return Err("the keyspace did not exist at that time".to_string());
        }
        let count = |holds: fn(&Span, Window) -> bool| {
            self.writes.iter().take_while(|(_, span)| holds(span, window)).count()
        };
        let (least, most) = (count(Span::is_certain), count(Span::is_possible));
        let writes = self.writes_at(observed.revision);
        if !(least..=most).contains(&writes) {
            return Err(format!(
                "the keyspace's revision was between {} and {} at that time",
                self.revision_after(least),
                self.revision_after(most)
            ));
        }
        if observed.rows != self.rows(writes) {
            let rows = contrast(("found", &observed.rows), ("expected", &self.rows(writes)));
            return Err(format!("the keyspace held other keys at that revision{rows}"));
        }
        if (observed.quota_bytes, observed.replicas) != (self.quota_bytes, self.replicas) {
            return Err(format!(
                "the keyspace had a quota of {} bytes and {} replicas",
                self.quota_bytes, self.replicas
            ));
        }
        let fits = |change: Option<Span>, is_seen: bool| match is_seen {
            true => change.is_some_and(|span| span.is_possible(window)),
            false => !change.is_some_and(|span| span.is_certain(window)),
        };
        if !fits(self.auth_enabled, observed.has_auth) {
            return Err(format!("auth was enabled at {:?}", self.auth_enabled));
        }
        if !fits(self.limited, observed.keys_max.is_some())
            || observed.keys_max.is_some_and(|it| it != KEYS_MAX)
        {
            return Err(format!("the keys were limited to {KEYS_MAX} at {:?}", self.limited));
        }
        let mut leases = observed.rows.iter().map(|row| row.3).filter(|lease| *lease != 0);
        if let Some(lease) = leases.find(|it| observed.leases.get(it) != Some(&ttl_of(*it))) {
            return Err(format!("lease {lease} had a TTL of {} s", ttl_of(lease)));
        }
        // Below cluster version 6, a recovery compacts the history.
        let is_skip = self.skips.iter().any(|skip| Some(skip.1) == observed.compacted);
        if observed.compacted > Some(self.compacted) && !is_skip {
            return Err(format!(
                "the history was compacted at most at revision {}",
                self.compacted
            ));
        }
        let initial = |(value, _): &(Bytes, Span)| (value.clone(), Span::INITIAL);
        Ok(Keyspace {
            quota_bytes: self.quota_bytes,
            replicas: self.replicas,
            auth_enabled: observed.has_auth.then_some(Span::INITIAL),
            limited: observed.keys_max.map(|_| Span::INITIAL),
            compacted: self.compacted,
            writes: self.writes[..writes].iter().map(initial).collect(),
            skips: self.skips.iter().copied().filter(|it| it.1 <= observed.revision).collect(),
            used: self.used.clone(),
            ..Keyspace::new(&self.name, Span::INITIAL)
        })
    }
}

/// The record of one cluster's keyspaces and writes. It covers the time from the cluster's
/// bootstrap or restore until the loss of all its disks.
#[derive(Clone, Debug)]
pub struct History {
    pub began_us: u64,
    pub ended_us: Option<u64>,
    pub keyspaces: Vec<Keyspace>,
    /// Whether no client has read the cluster since its recovery, so that its skips are unknown.
    pub may_have_skipped: bool,
}

impl History {
    /// Records the revisions to which a recovery has skipped, from the first read after it.
    pub fn note_skips(&mut self, step: &str, observed: &[Observed]) -> Checked {
        for Observed { name, revision, rows, .. } in observed {
            let mut keyspaces = self.keyspaces.iter_mut();
            let Some(keyspace) = keyspaces.rfind(|it| it.name == *name) else { continue };
            keyspace.used.check_next(step, name, *revision)?;

            // Every write puts this key. `check_state` reports a state that the keyspace never had.
            let last_write = rows.iter().find(|row| row.0 == COUNT).map_or(1, |row| row.2);
            let writes = keyspace.writes_at(last_write);
            if *revision > keyspace.revision_after(writes) {
                keyspace.skips.push((writes, *revision));
            }
        }
        Ok(())
    }

    pub fn overlaps(&self, window: Window) -> bool {
        self.began_us <= window.to_us && self.ended_us.is_none_or(|ended| ended >= window.from_us)
    }

    /// Checks that this cluster had the state `observed` at some time during `window`. A keyspace
    /// may be absent from `observed` only if `missing` names it.
    ///
    /// Returns a record of each keyspace as of that state. If a new cluster is restored from that
    /// state, its `History` begins with these records.
    pub fn match_state(
        &self,
        window: Window,
        observed: &[Observed],
        missing: &[String],
    ) -> Result<Vec<Keyspace>, String> {
        let is_accounted_for =
            |name: &String| missing.contains(name) || observed.iter().any(|it| it.name == *name);
        let lost = |it: &&Keyspace| it.exists_certainly(window) && !is_accounted_for(&it.name);
        if let Some(lost) = self.keyspaces.iter().find(lost) {
            return Err(format!(
                "keyspace {} is missing, but was not reported as missing",
                lost.name
            ));
        }
        let match_state = |observed: &Observed| {
            let namesakes = self.keyspaces.iter().filter(|it| it.name == observed.name);
            let mut objections = Vec::new();
            for keyspace in namesakes {
                match keyspace.match_state(window, observed) {
                    Ok(initial) => return Ok(initial),
                    Err(objection) => objections.push(objection),
                }
            }
            // An objection shows the rows that differ.
            let rest = format!("{observed:?}").replace(&format!("rows: {:?}", observed.rows), "..");
            Err(format!(
                "{rest}\n  matches no state of the keyspace during {window:?}: {}",
                objections.join("\n  ")
            ))
        };
        observed.iter().map(match_state).collect()
    }
}

/// Checks that one of the clusters in `histories` had the state `observed` at some time during
/// `window`, and returns the keyspaces of that state. `step` names the operator's action in a
/// failure report.
pub fn check_state(
    step: &str,
    histories: &[History],
    window: Window,
    observed: &[Observed],
    missing: &[String],
) -> Result<Vec<Keyspace>, Violation> {
    let mut objections = Vec::new();
    for history in histories.iter().filter(|history| history.overlaps(window)) {
        match history.match_state(window, observed, missing) {
            Ok(keyspaces) => return Ok(keyspaces),
            Err(objection) => objections.push(objection),
        }
    }
    ensure!(
        false,
        "operator-state",
        "{step} matches no state of the cluster during {window:?}:\n  {}",
        objections.join("\n  ")
    );
    Ok(Vec::new())
}

/// The result of a successful restore. It must hold a state that the cluster had during `window`.
pub struct Restored {
    pub what: String,
    pub window: Window,
    pub report: RestoreReport,
}

/// Checker self-test, in which each corruption of a valid observation must be detected.
pub fn self_check() {
    let mut keyspace = Keyspace::new("a", Span::INITIAL);
    let write = |at| (Bytes::from(format!("{at}")), Span { sent_us: at, acked_us: Some(at + 1) });
    keyspace.writes = [10, 20, 30, 40].map(write).into();
    let at = |writes: usize| Observed {
        name: "a".to_string(),
        quota_bytes: 0,
        replicas: 0,
        has_auth: false,
        revision: writes as i64 + 1,
        rows: keyspace.rows(writes),
        keys_max: None,
        leases: [(1, ttl_of(1))].into(),
        compacted: None,
    };
    let history = [History {
        began_us: 0,
        ended_us: None,
        keyspaces: vec![keyspace.clone()],
        may_have_skipped: false,
    }];
    let check = |observed: &[Observed]| -> Checked {
        let window = Window { from_us: 25, to_us: 30 };
        check_state("a restore", &history, window, observed, &[]).map(drop)
    };
    for wrong in [
        vec![],
        vec![at(1)],
        vec![at(4)],
        vec![Observed { rows: at(2).rows, ..at(3) }],
        vec![Observed { quota_bytes: 1, ..at(3) }],
        vec![Observed { has_auth: true, ..at(3) }],
        vec![Observed { keys_max: Some(KEYS_MAX), ..at(3) }],
        vec![Observed { leases: [(1, 60)].into(), ..at(3) }],
        vec![Observed { compacted: Some(2), ..at(3) }],
    ] {
        control("operator-state", |corrupt| if corrupt { check(&wrong) } else { check(&[at(3)]) });
    }
}
