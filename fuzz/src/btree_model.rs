//! A B-tree against a `BTreeMap`, with old views, checkpoints and power failures. The input is a
//! sequence of choices.

use crate::input::{Draws, random};
use crate::store::{create_store, open_store};
use bytes::Bytes;
use quorate_raft::types::GroupId;
use quorate_storage::btree::{CheckpointJob, Item, Step, Store, Tree, TreeKind, View};
use quorate_storage::io::mem_disk::MemDisk;
use std::collections::BTreeMap;
use std::ops::Bound;

const GROUP: GroupId = GroupId::ROOT;
const KIND: TreeKind = TreeKind(1);
const OLD_VIEWS_MAX: usize = 3;
const HEALTHY: &str = "a healthy disk";

type Model = BTreeMap<Bytes, (Bytes, bool)>;

pub fn run(data: &[u8]) -> bool {
    let (draws, disk) = (&mut Draws::new(data), MemDisk::new(data.len() as u64));
    let (mut store, mut durable) = (create_store(&disk), Model::new());
    while !draws.is_empty() {
        let unfinished = run_until_crash(&store, &mut durable, draws);
        drop(store);
        disk.crash();
        store = open_store(&disk);
        let found = contents(&store.tree(GROUP, KIND).view());
        assert!(found == durable || unfinished.is_some_and(|model| found == model));
        durable = found;
        let report = store.verify().expect(HEALTHY);
        assert!(report.is_clean(), "{report:?}");
    }
    true
}

/// Returns the contents of the checkpoint that the crash interrupts, if there is one.
fn run_until_crash(store: &Store, durable: &mut Model, draws: &mut Draws<'_>) -> Option<Model> {
    let (mut tree, mut model) = (store.tree(GROUP, KIND), durable.clone());
    let mut old_views: Vec<(View, Model)> = Vec::new();
    let mut checkpoint: Option<(CheckpointJob, Model)> = None;
    while !draws.is_empty() {
        match draws.below(32) {
            0..=13 => change(&mut tree, &mut model, draws),
            14..=17 => check_reads(&tree.view(), &model, &key(draws.below(256))),
            18 | 19 => {
                let (from, to) = (draws.below(256), draws.below(256));
                tree.pack(&key(from.min(to)), &key(from.max(to)));
            }
            20 if checkpoint.is_none() => _ = tree.spill().expect(HEALTHY),
            21 => store.enforce_cache_limit(),
            22 | 23 if old_views.len() < OLD_VIEWS_MAX => {
                old_views.push((tree.view(), model.clone()))
            }
            22 | 23 => {
                let (view, model) = old_views.remove(0);
                assert!(contents(&view) == model, "an old view has changed");
            }
            24 if draws.chance(1, 2) => break,
            _ => {
                let (job, saved) = checkpoint.get_or_insert_with(|| {
                    let views = vec![(GROUP, KIND, tree.view())];
                    (store.begin_checkpoint(views, BTreeMap::new()), model.clone())
                });
                if let Step::Done(done) = job.step().expect(HEALTHY) {
                    tree.adopt(&done);
                    *durable = std::mem::take(saved);
                    checkpoint = None;
                }
            }
        }
        assert_eq!(tree.len(), model.len() as u64);
    }
    assert!(contents(&tree.view()) == model);
    checkpoint.map(|(_, saved)| saved)
}

/// Returns key number `number`. A long common prefix makes a tree deep with few keys.
fn key(number: u64) -> Bytes {
    let prefix = "k".repeat([1, 40, 900, 1_500][number as usize / 64 % 4]);
    format!("{prefix}{number:03}").into()
}

/// Puts or removes a run of consecutive keys.
fn change(tree: &mut Tree, model: &mut Model, draws: &mut Draws<'_>) {
    let (first, count) = (draws.below(256), [1, 1, 4, 24][draws.below(4) as usize]);
    let length = [0, 9, 300, 2_500, 5_000, 9_000].get(draws.below(9) as usize);
    let live = draws.chance(3, 4);
    for key in (first..first + count).map(key) {
        let (found, expected) = match length {
            Some(&length) => {
                let value = Bytes::from(vec![first as u8; length]);
                (tree.put(&key, value.clone(), live), model.insert(key, (value, live)))
            }
            None => (tree.remove(&key), model.remove(&key)),
        };
        assert!(found.expect(HEALTHY).map(pair) == expected);
    }
}

fn pair(item: Item) -> (Bytes, bool) {
    (item.value, item.live)
}

fn check_reads(view: &View, model: &Model, key: &Bytes) {
    assert!(view.get(key).expect(HEALTHY).map(pair).as_ref() == model.get(key));
    let live = view.count_live(Bound::Included(key), Bound::Unbounded).expect(HEALTHY);
    assert_eq!(live, model.range(key.clone()..).filter(|(_, item)| item.1).count() as u64);
    let mut cursor = view.cursor();
    cursor.seek(key).expect(HEALTHY);
    for expected in model.range(..key.clone()).rev().take(4) {
        assert_eq!(cursor.prev().expect(HEALTHY).map(|entry| entry.0).as_ref(), Some(expected.0));
    }
}

fn contents(view: &View) -> Model {
    let mut cursor = view.cursor();
    cursor.seek_first().expect(HEALTHY);
    let entries = std::iter::from_fn(|| cursor.next().expect(HEALTHY));
    entries.map(|(key, value, live)| (key, (value, live))).collect()
}

pub fn seeds() -> Vec<Vec<u8>> {
    random(8, 400)
}
