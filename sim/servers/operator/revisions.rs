//! Checks that no revision has two contents across a recovery.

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
    pub fn check_next(&self, step: &str, name: &str, revision: i64) -> Checked {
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
