//! A record of what the operator's clusters have held, and when. Restored data is checked against
//! it.
//!
//! Each keyspace has one writer, and each write is conditional on the one before, so the content of
//! every revision is known. No value is written twice. A restore that mixes data from two clusters
//! therefore matches no revision of either, and is detected.

use crate::checkers::invariants::control::control;
use bytes::Bytes;
use quorate::backup::RestoreReport;
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// A key that every write puts, so that its version is the number of writes to the keyspace.
pub const COUNT: &str = "count";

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

/// A key, its value and its mod revision.
pub type Row = (Bytes, Bytes, i64);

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
    /// Each write's value, and when it was sent and acknowledged. The first write creates revision
    /// 2.
    pub writes: Vec<(Bytes, Span)>,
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
            writes: Vec::new(),
        }
    }

    fn rows(&self, writes: usize) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for (number, (value, _)) in self.writes[..writes].iter().enumerate() {
            let (put, deleted) = keys_of(number);
            for key in [put, COUNT.into()] {
                rows.insert(key.clone(), (key, value.clone(), number as i64 + 2));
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
        let writes = observed.revision as usize - 1;
        if !(least..=most).contains(&writes) {
            return Err(format!(
                "the keyspace's revision was between {} and {} at that time",
                least + 1,
                most + 1
            ));
        }
        if observed.rows != self.rows(writes) {
            return Err(format!("the keyspace held {:?} at that revision", self.rows(writes)));
        }
        if (observed.quota_bytes, observed.replicas) != (self.quota_bytes, self.replicas) {
            return Err(format!(
                "the keyspace had a quota of {} bytes and {} replicas",
                self.quota_bytes, self.replicas
            ));
        }
        let has_auth = |holds: fn(&Span, Window) -> bool| {
            self.auth_enabled.is_some_and(|span| holds(&span, window))
        };
        if !(has_auth(Span::is_certain)..=has_auth(Span::is_possible)).contains(&observed.has_auth)
        {
            return Err(format!("auth was enabled at {:?}", self.auth_enabled));
        }
        let initial = |(value, _): &(Bytes, Span)| (value.clone(), Span::INITIAL);
        Ok(Keyspace {
            quota_bytes: self.quota_bytes,
            replicas: self.replicas,
            auth_enabled: observed.has_auth.then_some(Span::INITIAL),
            writes: self.writes[..writes].iter().map(initial).collect(),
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
}

impl History {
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
            Err(format!(
                "{observed:?}\n  matches no state of the keyspace during {window:?}: \
                 {objections:?}"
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
    };
    let history = [History { began_us: 0, ended_us: None, keyspaces: vec![keyspace.clone()] }];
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
    ] {
        control("operator-state", |corrupt| if corrupt { check(&wrong) } else { check(&[at(3)]) });
    }
}
