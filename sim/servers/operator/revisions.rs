//! Checks that no revision has two contents across a recovery.

use super::model::{COUNT, History, Observed};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use bytes::Bytes;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The acknowledged write of each revision of a keyspace. The keyspace shares this record with all
/// keyspaces that are recovered from it, so it includes the writes that recoveries have dropped.
#[derive(Clone, Debug, Default)]
pub struct UsedRevisions(Arc<Mutex<BTreeMap<i64, Bytes>>>);

impl UsedRevisions {
    /// Records that a write of `value` to the keyspace `name` was acknowledged at `revision`.
    pub fn add(&self, name: &str, revision: i64, value: &Bytes) -> Checked {
        let first = lock(&self.0).entry(revision).or_insert_with(|| value.clone()).clone();
        ensure!(
            first == *value,
            "revision-reused",
            "revision {revision} of {name} was acknowledged for {first:?}, and then for {value:?}"
        );
        Ok(())
    }

    /// Checks a keyspace that serves at `revision` after a recovery, before it gets a write.
    fn check_next(&self, step: &str, name: &str, revision: i64) -> Checked {
        let dropped = lock(&self.0).get(&(revision + 1)).cloned();
        ensure!(
            dropped.is_none(),
            "revision-reused",
            "after {step}, {name} serves at revision {revision}, although the next one was \
             acknowledged for a write that is now lost"
        );
        Ok(())
    }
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
}

/// Checker self-test, in which a recovered keyspace uses the revision of a lost write.
pub fn self_check() {
    let lost = || {
        let used = UsedRevisions::default();
        used.add("a", 3, &"lost".into()).map(|()| used)
    };
    let continues_at = |corrupt| if corrupt { 2 } else { 1_000 };

    control("revision-reused", |corrupt| {
        lost()?.check_next("a restore", "a", continues_at(corrupt))
    });
    control("revision-reused", |corrupt| {
        lost()?.add("a", continues_at(corrupt) + 1, &"new".into())
    });
}
