//! Replays the fuzzing corpus of `store_open`, and generates its seed inputs.

use super::{Seed, check_corpus, corpus, mutations};
use bytes::Bytes;
use quorate::kv::types::{ClusterId, GroupId, Incarnation, NodeId};
use quorate_engine::io::MemDisk;
use quorate_storage::btree::{
    Store, StoreIdentity, StoreOptions, Tree, TreeKind, fuzz_input, fuzz_open,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const PAGE: usize = 4096;

/// Returns the contents of a store file after `rounds` calls of `change`, each followed by a
/// checkpoint.
fn file(rounds: u8, change: impl Fn(u8, &Store, &mut Vec<Tree>)) -> Vec<u8> {
    let (disk, path) = (MemDisk::new(1), Path::new("/db"));
    let identity =
        StoreIdentity { cluster: ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) };
    let options = StoreOptions { cache_bytes: 1 << 20 };
    let store = Store::create(Arc::new(disk.clone()), path, identity, options).expect("new");
    let mut trees = Vec::new();
    for round in 0..rounds {
        change(round, &store, &mut trees);
        let views: Vec<_> = trees.iter().map(|t: &Tree| (t.group(), t.kind(), t.view())).collect();
        let metas: BTreeMap<_, _> =
            views.iter().map(|(group, _, _)| (*group, Bytes::from(vec![round; 9]))).collect();
        let done = store.begin_checkpoint(views, metas).run().expect("a healthy disk");
        trees.iter_mut().for_each(|tree| tree.adopt(&done));
    }
    drop((trees, store));
    disk.contents(path).expect("the store's file")
}

fn put(tree: &mut Tree, n: u32, bytes: usize) {
    let key = format!("key-{n:05}");
    tree.put(key.as_bytes(), Bytes::from(vec![n as u8 | 1; bytes]), n.is_multiple_of(3))
        .expect("healthy");
}

fn seeds() -> Vec<Seed> {
    let empty = file(0, |_, _, _| {});
    let leaf = file(1, |_, store, trees| {
        trees.push(store.tree(GroupId(1), TreeKind(1)));
        (0..5).for_each(|n| put(&mut trees[0], n, 10));
    });
    let forest = file(3, |round, store, trees| {
        let group = GroupId(1 + u64::from(round));
        trees.push(store.tree(group, TreeKind(round)));
        trees.iter_mut().for_each(|tree| put(tree, u32::from(round), 20));
    });
    let inner = file(3, |round, store, trees| {
        if round == 0 {
            trees.push(store.tree(GroupId(1), TreeKind(1)));
            (0..160).for_each(|n| put(&mut trees[0], n * 7 % 160, 60));
        }
        put(&mut trees[0], u32::from(round) * 50, 61);
    });
    let big = file(2, |round, store, trees| {
        trees.push(store.tree(GroupId(1), TreeKind(round)));
        let zeros = Bytes::from(vec![0; 20_000]);
        trees[usize::from(round)].put(b"big", zeros, true).expect("healthy");
        put(&mut trees[usize::from(round)], 1, 5);
    });
    let loaded = file(1, |_, store, trees| {
        let mut loader = store.bulk_loader(GroupId(1), TreeKind(2));
        for n in 0..100u32 {
            loader.push(&n.to_be_bytes(), &[n as u8; 90], n % 2 == 0).expect("in order");
        }
        trees.push(loader.finish().expect("healthy"));
    });
    let buffered = file(1, |_, store, trees| {
        trees.extend([2, 6].map(|kind| store.tree(GroupId(1), TreeKind(kind))));
        (0..160).for_each(|n| put(&mut trees[0], n, 60));
        (0..160).step_by(9).for_each(|n| put(&mut trees[1], n, 20));
    });
    let mut seeds = vec![
        ("buffered-resealed", true, fuzz_input(true, &buffered)),
        ("nothing", false, Vec::new()),
        ("empty", true, fuzz_input(false, &empty)),
        ("leaf", true, fuzz_input(false, &leaf)),
        ("leaf-resealed", true, fuzz_input(true, &leaf)),
        ("forest", true, fuzz_input(false, &forest)),
        ("forest-resealed", true, fuzz_input(true, &forest)),
        ("inner-resealed", true, fuzz_input(true, &inner)),
        ("big-value", true, fuzz_input(false, &big)),
        ("loaded-resealed", true, fuzz_input(true, &loaded)),
    ];
    let mut torn = forest.clone();
    torn[100] ^= 1;
    seeds.push(("one-meta-torn", true, fuzz_input(false, &torn)));
    torn[PAGE + 100] ^= 1;
    seeds.push(("both-metas-torn", false, fuzz_input(false, &torn)));
    let mut rotten = leaf.clone();
    rotten[2 * PAGE + 20] ^= 1;
    seeds.push(("rot", false, fuzz_input(false, &rotten)));
    let mut short = forest;
    short.truncate(3 * PAGE);
    seeds.push(("cut-short", false, fuzz_input(false, &short)));
    seeds
}

#[test]
fn the_corpus_replays_and_has_the_current_seeds() {
    check_corpus("store_open", seeds(), fuzz_open);
}

#[test]
fn a_store_of_an_earlier_format_is_whole() {
    for name in ["forest-of-format-2", "buffered-of-format-3"] {
        assert!(
            fuzz_open(&std::fs::read(corpus("store_open").join(name)).expect("committed")),
            "{name}"
        );
    }
}

#[test]
fn mutated_seeds_are_opened_or_refused() {
    let (mut clean, mut tried) = (0, 0);
    for (_, _, bytes) in seeds() {
        let step = (bytes.len() / 400).max(1);
        for changed in mutations(&bytes, step) {
            tried += 1;
            clean += usize::from(fuzz_open(&changed));
        }
    }
    assert!(clean * 20 > tried, "only {clean} of {tried} are clean: nothing is made right");
}

#[test]
fn backups_of_the_corpus_are_read_to_their_end() {
    let corpus = corpus("backup_read");
    for name in ["by-etcd", "by-quorate"] {
        let bytes = std::fs::read(corpus.join(name)).expect("it is committed");
        assert!(quorate::bbolt::fuzz_read(&bytes), "{name} is whole");
    }
}
