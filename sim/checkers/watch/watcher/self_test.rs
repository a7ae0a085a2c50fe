//! Checker self-tests for the watch stream protocol: headers, IDs, creation and cancellation.

use super::{Asked, Watch, Watcher};
use crate::checkers::invariants::control::control;
use crate::checkers::model::Model;
use crate::checkers::watch::expected_events::WatchChecker;
use crate::plan::Plan;
use quorate::kv::mvcc::watch::{Filters, WatchOut, WatchRefusal};
use quorate::kv::types::KeyRange;
use quorate_dst::kit::raft::Checked;

const ID: i64 = 7;

/// Returns a watcher with one unanswered create request.
fn asking() -> Watcher {
    let checker = WatchChecker::new(KeyRange::single("a"), Filters::default(), true, false, 0);
    let mut watcher = Watcher::new(&Plan::new(1), 0);
    watcher.watches = vec![Some(Watch { checker, ..Watch::default() })];
    watcher.creating = [(Asked::Watch(0), None)].into();
    watcher
}

fn receive(watcher: &mut Watcher, out: WatchOut) -> Checked {
    watcher.receive(&Model::default(), &out, &mut Vec::new()).map(drop)
}

/// Returns a watcher with one established watch.
fn watching() -> Watcher {
    let mut watcher = asking();
    receive(&mut watcher, WatchOut::Created { watch_id: ID, revision: 5 })
        .expect("the watch is created as requested");
    watcher
}

pub fn self_check() {
    let progress = |revision| WatchOut::Progress { watch_id: -1, revision };
    control("watch-header", |corrupt| {
        receive(&mut watching(), progress(if corrupt { 4 } else { 5 }))
    });
    control("watch-refused", |corrupt| {
        let mut watcher = asking();
        let other = if corrupt { WatchRefusal::DuplicateId } else { WatchRefusal::EmptyRange };
        watcher.creating = [(Asked::Nonsense(0), Some(other))].into();
        receive(&mut watcher, WatchOut::Refused { reason: WatchRefusal::EmptyRange, revision: 5 })
    });
    control("watch-created", |corrupt| {
        let mut watcher = asking();
        if corrupt {
            watcher.creating.clear();
        }
        receive(&mut watcher, WatchOut::Created { watch_id: ID, revision: 5 })
    });
    let events = |watch_id, prev_kv| WatchOut::Events {
        watch_id,
        revision: 5,
        batches: vec![],
        prev_kv,
        fragment: false,
    };
    control("watch-flags", |corrupt| receive(&mut watching(), events(ID, !corrupt)));
    control("watch-id", |corrupt| receive(&mut watching(), events(ID + i64::from(corrupt), true)));
    control("watch-canceled", |corrupt| {
        let mut watcher = watching();
        watcher.by_id(ID).expect("the watch exists").cancelling = !corrupt;
        let canceled = WatchOut::Canceled { watch_id: ID, compact_revision: None, revision: 5 };
        receive(&mut watcher, canceled)
    });
}
