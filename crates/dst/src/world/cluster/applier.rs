//! Helpers for tests that drive the applier of `TestCluster::idle_member` without its core.

use crate::world::live_member::STORE;
use quorate_engine::StateMachine;
use quorate_engine::apply::Applier;
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::io::MemDisk;
use quorate_engine::types::{Entry, EntryKind, GroupId, RequestId};
use quorate_storage::btree::CheckpointJob;

pub const GROUP: GroupId = GroupId(2);

/// Returns the log entry that follows the last one that `GROUP` has applied.
pub fn next_entry<M: StateMachine>(applier: &Applier<M>, command: impl Into<M::Command>) -> Entry {
    let meta = applier.meta(GROUP).expect("the group is loaded");
    let data = M::Extension::encode(RequestId { origin: 1, seq: meta.applied.0 }, &command.into());
    Entry { term: meta.term, index: meta.applied.next(), kind: EntryKind::Command, data }
}

/// Applies a command to `GROUP`, and returns its log entry.
pub fn apply<M: StateMachine>(applier: &mut Applier<M>, command: impl Into<M::Command>) -> Entry {
    let entry = next_entry(applier, command);
    applier.apply(GROUP, std::slice::from_ref(&entry)).expect("no faults").expect("no damage");
    entry
}

pub fn finish(applier: &mut Applier<impl StateMachine>, mut job: CheckpointJob) {
    applier.finish_checkpoint(&job.run().expect("no faults")).expect("no faults");
}

pub fn checkpoint(applier: &mut Applier<impl StateMachine>) {
    let job = applier.begin_checkpoint().expect("no faults");
    finish(applier, job);
}

/// Runs one eviction round, without readers. Returns whether `GROUP` is evicted afterwards.
pub fn round(applier: &mut Applier<impl StateMachine>) -> bool {
    // A round is always due at the end of time.
    applier.evict(u64::MAX, |_| true);
    applier.is_evicted(GROUP)
}

/// Checkpoints and evicts `GROUP`.
pub fn evict(applier: &mut Applier<impl StateMachine>) {
    checkpoint(applier);
    assert!(!round(applier), "the group was used since the previous round");
    assert!(round(applier) && !applier.is_evicted(GroupId::ROOT));
}

/// Lets a running member see damage. A change of the folio size empties the cache.
pub fn drop_page_cache(disk: &MemDisk) {
    [8192, 4096].into_iter().for_each(|bytes| disk.set_folio_bytes(bytes));
}

/// Damages every place in the store file that holds `bytes`. Returns a function that repairs them.
pub fn damage(disk: &MemDisk, bytes: &[u8]) -> impl Fn() + use<> {
    let (disk, file) = (disk.clone(), disk.contents(STORE).expect("a store"));
    let places: Vec<_> = (0..file.len()).filter(|at| file[*at..].starts_with(bytes)).collect();
    assert!(!places.is_empty(), "the file holds the bytes");
    let flip = move || {
        places.iter().for_each(|at| disk.flip_bit(STORE, *at as u64 * 8));
        drop_page_cache(&disk);
    };
    flip();
    flip
}
