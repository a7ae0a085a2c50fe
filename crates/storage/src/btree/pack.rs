//! Merges leaves that removals have left partly empty.
//!
//! In a tree that only grows at the end, inserts never refill such leaves. The tree of MVCC records
//! is such a tree, so without merging it would not shrink after a compaction. Only adjacent dirty
//! leaves are merged. They are already in memory and the next checkpoint must write them anyway, so
//! merging reads nothing and reduces what is written.

use super::insert::separator;
use super::node::{Child, Counters, Node, Root, make_mut};
use super::page::{HEADER_BYTES, Slotted};
use super::pager::Pager;
use std::ops::Range;
use std::sync::Arc;

/// Merges partly empty dirty leaves that hold keys between `from` and `to`.
pub(super) fn pack(pager: &Pager, root: &mut Root, from: &[u8], to: &[u8]) {
    if let Some(Child::Mem(node)) = &mut root.child {
        pack_below(pager, node, from, to, &mut root.pages);
    }
}

/// Merges the partly empty, unwritten leaves in the subtree `slot` that hold keys between `from`
/// and `to`. Adds the change in the tree's page count to `grown`.
fn pack_below(pager: &Pager, slot: &mut Arc<Node>, from: &[u8], to: &[u8], grown: &mut i64) {
    if slot.is_leaf() || slot.written().is_some() {
        return;
    }

    let range = slot.body.child_for(from)..slot.body.child_for(to) + 1;
    let is_dirty = |child: Option<&Arc<Node>>| child.is_some_and(|child| child.written().is_none());
    if slot.level > 1 {
        for i in range.filter(|&i| is_dirty(slot.child_in_memory(i))).collect::<Vec<_>>() {
            let child = make_mut(slot).children[i].as_mut().expect("a dirty child is in memory");
            pack_below(pager, child, from, to, grown);
        }
        return;
    }

    // Merge each group of adjacent dirty leaves. Go from right to left, because merging removes
    // children and so changes the positions of the children to their right.
    let mut end = range.end;
    while end > range.start {
        let run =
            (range.start..end).rev().take_while(|&i| is_dirty(slot.child_in_memory(i))).count();
        if run > 1 {
            pack_run(pager, slot, end - run..end, grown);
        }
        end -= run.max(1);
    }
}

/// Repacks a run of adjacent leaves if their entries fit in fewer leaves.
fn pack_run(pager: &Pager, slot: &mut Arc<Node>, run: Range<usize>, grown: &mut i64) {
    let leaves: Vec<_> =
        run.clone().map(|i| slot.child_in_memory(i).expect("it is dirty").clone()).collect();
    let max = pager.shape.max_bytes(0);
    let held: usize = leaves.iter().map(|leaf| leaf.body.used_bytes() - HEADER_BYTES).sum();
    if held > (leaves.len() - 1) * (max - HEADER_BYTES) {
        return;
    }

    let packed = filled(&leaves, max, &pager.counters);

    let old = &slot.body;
    let mut body = Slotted::with_capacity(old.used_bytes());
    let keep = |body: &mut Slotted, range: Range<usize>| {
        range.for_each(|i| body.push(old.key(i), old.value(i), false));
    };
    // The first packed leaf keeps the key of the run's first leaf. Its record is set below.
    keep(&mut body, 0..run.start + 1);
    for pair in packed.windows(2) {
        let (left, right) = (&pair[0].body, &pair[1].body);
        let key = separator(left.key(left.len() - 1), right.key(0));
        body.push(&key, &pair[1].record().encode(), false);
    }
    keep(&mut body, run.end..old.len());

    // Give up if the new separator keys do not fit in the parent, or if the number of leaves would
    // not drop. Also give up if the parent would be left with a single child, because it may be the
    // root, which must have at least two.
    let fits = body.used_bytes() <= old.used_bytes().max(pager.shape.max_bytes(1));
    if !fits || packed.len() == leaves.len() || body.len() < 2 {
        return;
    }

    body.set_record(run.start, &packed[0].record());
    let pages = |leaves: &[Arc<Node>]| -> i64 {
        leaves.iter().map(|leaf| i64::from(leaf.body.pages())).sum()
    };
    *grown += pages(&packed) - pages(&leaves) + i64::from(body.pages()) - i64::from(old.pages());

    let node = make_mut(slot);
    node.body = body;
    node.children.splice(run, packed.into_iter().map(Some));
    node.update_dirty_bytes();
}

/// Copies the entries of `leaves` into as few new leaves as possible.
fn filled(leaves: &[Arc<Node>], max: usize, counters: &Arc<Counters>) -> Vec<Arc<Node>> {
    let mut packed = Vec::new();
    let mut part: Vec<(&Slotted, usize)> = Vec::new();
    let mut used = HEADER_BYTES;
    let mut close = |part: &mut Vec<(&Slotted, usize)>, used: usize| {
        let mut body = Slotted::with_capacity(used);
        part.drain(..).for_each(|(from, i)| body.push(from.key(i), from.value(i), from.is_live(i)));
        packed.push(Arc::new(Node::dirty(0, body, Vec::new(), counters)));
    };

    for body in leaves.iter().map(|leaf| &leaf.body) {
        for i in 0..body.len() {
            let cost = body.entry_cost(i);
            if used + cost > max && !part.is_empty() {
                close(&mut part, used);
                used = HEADER_BYTES;
            }
            part.push((body, i));
            used += cost;
        }
    }
    close(&mut part, used);
    packed
}
