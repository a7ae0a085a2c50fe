//! What the clients of both clusters have seen, and its checks. No model follows the two logs: a source
//! may as well be etcd, so only the clients' view counts.

use crate::checkers::invariants::control::control;
use crate::checkers::linearizability::Record;
use bytes::Bytes;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::kv::types::migration::Stage;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Default)]
pub struct History {
    pub record: Record,
    pub calls: u64,
    /// The events of each revision that some watcher has received.
    revisions: BTreeMap<i64, Vec<Event>>,
    /// The key and value of each acknowledged put, by revision.
    puts: BTreeMap<i64, (Bytes, Bytes)>,
    /// The newest revision that any response has had, and the newest that the follower has
    /// acknowledged for a write.
    pub newest: i64,
    pub acknowledged_by_follower: i64,
    /// The newest revision that each side has served from a history of its own.
    pub newest_of: [i64; 3],
    /// The highest revision that a client or a promotion may have compacted at.
    pub compacted: i64,
    /// The revisions that each requested promotion would skip.
    pub promotions: Vec<Range<i64>>,
    /// For each key with a lease, until when the lease is promised to last.
    promised_us: BTreeMap<Bytes, u64>,
    /// For each such key, when its deletion was first seen, and in which revision.
    expired: BTreeMap<Bytes, (u64, i64)>,
    /// The roles that were requested, and whether the follower must have each.
    pub roles: BTreeMap<String, bool>,
    /// The revisions that a promotion has skipped. What the source did in them is lost.
    pub lost: Range<i64>,
    /// The last revision that all sides share, once an operator's accident has split the history.
    last_shared: Option<i64>,
}

impl History {
    /// Records that the sides may differ after `revision`. Everything up to it is still checked.
    pub fn split_after(&mut self, revision: i64) {
        self.last_shared = Some(self.last_shared.map_or(revision, |it| it.min(revision)));
        self.expired.retain(|_, (_, deleted_in)| *deleted_in <= revision);
    }

    fn is_shared(&self, revision: i64) -> bool {
        self.last_shared.is_none_or(|last| revision <= last)
    }

    /// Checks the events that a watcher of all keys has received for `revision`. It expected `next`.
    pub fn events(&mut self, now_us: u64, next: i64, revision: i64, events: Vec<Event>) -> Checked {
        if !self.is_shared(next) {
            return Ok(());
        }

        ensure!(
            revision == next,
            "migration-events",
            "a watcher expected revision {next}, and got {revision}"
        );
        let first = self.revisions.entry(revision).or_insert_with(|| events.clone());
        ensure!(
            *first == events,
            "migration-events",
            "revision {revision} was {first:?}, and now is {events:?}"
        );
        self.check_put(revision)?;
        let deleted = events.into_iter().filter(|it| it.r#type == 1).filter_map(|it| it.kv);
        for KeyValue { key, .. } in deleted.filter(|it| it.key.starts_with(b"lease/")) {
            let first = self.expired.entry(key.clone()).or_insert((now_us, revision));
            if self.lost.contains(&first.1) {
                *first = (now_us, revision);
            }
            self.check_lease(&key)?;
        }
        Ok(())
    }

    /// Checks that a watcher which expected `next` was rightly canceled for a compaction.
    pub fn canceled(&mut self, next: i64, compacted: i64) -> Checked {
        // A watcher can see a promotion before the monitor does.
        if let Some(skipped) = self.promotions.iter().find(|it| it.end == compacted) {
            self.lost = skipped.clone();
            self.compacted = self.compacted.max(compacted);
        }

        ensure!(
            next < compacted && compacted <= self.compacted || !self.is_shared(compacted),
            "migration-events",
            "a watcher at revision {next} was canceled for a compaction at {compacted}; the newest is at {}",
            self.compacted
        );
        Ok(())
    }

    pub fn put(&mut self, revision: i64, key: Bytes, value: Bytes) -> Checked {
        if !self.is_shared(revision) {
            return Ok(());
        }

        let other = self.puts.insert(revision, (key, value));
        ensure!(
            other.is_none(),
            "migration-events",
            "two puts were acknowledged at revision {revision}"
        );
        self.check_put(revision)
    }

    fn check_put(&self, revision: i64) -> Checked {
        let Some((put, events)) = self.puts.get(&revision).zip(self.revisions.get(&revision))
        else {
            return Ok(());
        };
        let kvs = Vec::from_iter(
            events.iter().flat_map(|it| &it.kv).map(|it| (it.key.clone(), it.value.clone())),
        );
        ensure!(
            kvs == [put.clone()],
            "migration-events",
            "revision {revision} is the put {put:?}, but has the events {events:?}"
        );
        Ok(())
    }

    /// Records that the lease of `key` was granted or renewed, and must last until `until_us`.
    pub fn promise(&mut self, key: &Bytes, until_us: u64) -> Checked {
        let promised_us = self.promised_us.entry(key.clone()).or_default();
        *promised_us = until_us.max(*promised_us);
        self.check_lease(key)
    }

    fn check_lease(&self, key: &Bytes) -> Checked {
        let expired = self.expired.get(key).filter(|it| !self.lost.contains(&it.1));
        let Some((until_us, (at_us, _))) = self.promised_us.get(key).zip(expired) else {
            return Ok(());
        };
        ensure!(
            at_us >= until_us,
            "migration-lease",
            "key {key:?} was deleted by {at_us} µs, but its lease had until {until_us} µs"
        );
        Ok(())
    }
}

pub fn check_fenced(source_revision: i64, last_revision: i64) -> Checked {
    ensure!(
        source_revision == last_revision,
        "both-writable",
        "the follower took over at revision {last_revision}, but the source is at {source_revision}"
    );
    Ok(())
}

pub fn check_takeover<T: PartialEq + std::fmt::Debug>(
    what: &str,
    expected: T,
    found: T,
) -> Checked {
    ensure!(
        expected == found,
        "fence-order",
        "a takeover's {what}: expected {expected:?}, and found {found:?}"
    );
    Ok(())
}

pub fn check_one_primary(primaries: usize) -> Checked {
    ensure!(primaries <= 1, "two-primaries", "two followers of one source have both taken over");
    Ok(())
}

pub fn check_aborted(stage: &Stage) -> Checked {
    ensure!(!stage.is_fenced(), "fence-abandoned", "an abort has succeeded in stage {stage:?}");
    Ok(())
}

pub fn check_guarded(is_fenced: bool) -> Checked {
    ensure!(is_fenced, "source-unguarded", "the follower reports a fence that the source lacks");
    Ok(())
}

pub fn check_equal<T: PartialEq + std::fmt::Debug>(what: &str, theirs: T, own: T) -> Checked {
    ensure!(
        theirs == own,
        "migration-state",
        "{what}: expected {theirs:?}, and the follower has {own:?}"
    );
    Ok(())
}

pub fn check_diverged(has_diverged: bool, is_restored: bool, why: &str) -> Checked {
    ensure!(
        has_diverged == is_restored,
        "migration-diverged",
        "the source was restored: {is_restored}; the follower says: {why:?}"
    );
    Ok(())
}

pub fn self_check() {
    let event = |r#type, key: &'static str| {
        vec![Event {
            r#type,
            kv: Some(KeyValue { key: key.into(), ..Default::default() }),
            prev_kv: None,
        }]
    };
    control("migration-events", |corrupt| {
        let mut history = History::default();
        history.events(0, 2, 2, event(0, "a"))?;
        history.events(0, 2, 2, event(0, if corrupt { "b" } else { "a" }))
    });
    control("migration-events", |corrupt| {
        let mut history = History::default();
        history.events(0, 2, 2, event(0, "a"))?;
        history.split_after(1 + i64::from(corrupt));
        history.events(0, 2, 2, event(0, "b"))
    });
    control("migration-lease", |corrupt| {
        let mut history = History::default();
        history.promise(&"lease/1".into(), 10)?;
        history.events(10 - u64::from(corrupt), 2, 2, event(1, "lease/1"))
    });
    control("fence-order", |corrupt| check_takeover("revision", 7, 7 - i64::from(corrupt)));
    control("two-primaries", |corrupt| check_one_primary(1 + usize::from(corrupt)));
    control("fence-abandoned", |is_fenced| {
        check_aborted(&Stage::Following { is_fenced, copy: None })
    });
    control("source-unguarded", |corrupt| check_guarded(!corrupt));
    control("both-writable", |corrupt| check_fenced(7 + i64::from(corrupt), 7));
    control("migration-state", |corrupt| check_equal("keys", false, corrupt));
    control("migration-diverged", |corrupt| check_diverged(corrupt, false, ""));
}
