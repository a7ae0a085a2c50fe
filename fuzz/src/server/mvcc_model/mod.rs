//! A keyspace against the simulator's reference model, with its background work and restarts at
//! any point. The input is a sequence of choices.

mod commands;

use crate::input::{Draws, random};
use crate::server::fixture::{TERM, all_keys, apply, create_store, open_store};
use bytes::Bytes;
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::command::RangeRequest;
use quorate_engine::GroupId;
use quorate_engine::io::MemDisk;
use quorate_model::Model;
use quorate_storage::btree::Store;

const GROUP: GroupId = GroupId::ROOT;
const HEALTHY: &str = "a healthy disk";

pub fn run(data: &[u8]) -> bool {
    let (draws, disk) = (&mut Draws::new(data), MemDisk::new(1));
    let (mut store, mut model) = (create_store(&disk), Model::default());
    let mut keyspace = Keyspace::open(GROUP, &store).expect(HEALTHY);
    while !draws.is_empty() {
        match draws.below(32) {
            0 => keyspace.enable_compression(),
            1 => keyspace.convert_step(draws.between(1, 4) as usize).expect(HEALTHY),
            2..=4 => drop(keyspace.compact_step(draws.between(1, 4) as usize).expect(HEALTHY)),
            5 => keyspace.set_buffer_bytes([0, 1 << 12, u64::MAX][draws.below(3) as usize]),
            6 => checkpoint(&store, &mut keyspace),
            7 => {
                checkpoint(&store, &mut keyspace);
                let hash = keyspace.state_hash();
                store = open_store(&disk);
                keyspace = Keyspace::open(GROUP, &store).expect("an intact keyspace");
                assert_eq!(keyspace.state_hash(), hash);
            }
            _ => step(&mut keyspace, &mut model, draws),
        }
    }
    keyspace.verify().expect("an intact keyspace");
    check_history(&keyspace, &model);
    true
}

fn checkpoint(store: &Store, keyspace: &mut Keyspace) {
    let trees = keyspace.trees().expect(HEALTHY);
    let views = trees.into_iter().map(|(kind, view)| (GROUP, kind, view)).collect();
    let done = store.begin_checkpoint(views, [(GROUP, Bytes::new())].into()).run().expect(HEALTHY);
    quorate_engine::apply::adopt_checkpoint(keyspace, &done);
}

fn step(keyspace: &mut Keyspace, model: &mut Model, draws: &mut Draws<'_>) {
    let Some(command) = commands::command(draws, model.revision()) else { return };
    let before = model.revision();
    let applied = apply(keyspace, None, &command).expect(HEALTHY);
    let expected = model.apply_for(None, &command, keyspace.applied().0, TERM);
    assert_eq!(applied.reply, expected.reply, "{command:?}");
    assert_eq!(applied.revision, expected.revision, "{command:?}");
    let events = if expected.revision > before { model.events_at(expected.revision) } else { &[] };
    assert_eq!(applied.events, events, "{command:?}");
}

/// Compares every revision that is not compacted, and the leases.
fn check_history(keyspace: &Keyspace, model: &Model) {
    let (view, newest) = (keyspace.view(), model.revision());
    for revision in model.compacted().max(1)..=newest {
        let request = RangeRequest { range: all_keys(), revision, ..RangeRequest::default() };
        assert_eq!(view.range(&request).expect(HEALTHY), model.range_at(&request, newest));
    }
    assert_eq!(view.lease_count(), model.leases().len() as u64);
    for (id, ttl_seconds, keys) in model.leases() {
        let lease = view.lease(id, true).expect(HEALTHY).expect("the lease exists");
        assert_eq!((lease.ttl_seconds, lease.keys), (ttl_seconds, keys));
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    random(16, 600)
}
