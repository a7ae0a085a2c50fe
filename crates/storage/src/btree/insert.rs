//! Inserting or replacing one entry, and the resulting node splits.
//!
//! The path from the root is made writable on the way down (`make_mut`), and its counts are updated
//! on the way up. A node that overflows passes its right parts to its parent as `Sibling`s. At the
//! right edge of the tree, a full node is left untouched and the new entry starts a new node, so
//! ascending keys fill their pages completely.
//!
//! Page reads, the only thing that can fail, all happen on the way down, before any count changes.

use super::lookup::{ValueMode, item};
use super::node::{Child, Item, Node, Root, make_mut};
use super::page::{ChildRecord, HEADER_BYTES, PAGE_BYTES, Slotted, floor};
use super::pager::Pager;
use super::trail::Trail;
use crate::types::StorageError;
use std::sync::Arc;

/// Minimum number of children in each half of a split inner node, however long the keys are. This
/// guarantees that each level has fewer nodes than the one below.
const CHILDREN_MIN: usize = 2;

/// A node that was split off, and the lower bound of its keys.
pub(super) struct Sibling {
    pub separator: Vec<u8>,
    pub node: Arc<Node>,
}

struct Put<'a> {
    pager: &'a Pager,
    key: &'a [u8],
    value: &'a [u8],
    live: bool,
    trail: &'a Trail,
    mode: ValueMode,
    old: Option<Item>,
    /// Net change in the tree's page count caused by this put, including any nodes created by
    /// splits.
    grown: i64,
}

/// Returns the replaced item, with its value as `mode` asks.
pub(super) fn put(
    pager: &Pager,
    root: &mut Root,
    key: &[u8],
    value: &[u8],
    live: bool,
    trail: &Trail,
    mode: ValueMode,
) -> Result<Option<Item>, StorageError> {
    let mut op = Put { pager, key, value, live, trail, mode, old: None, grown: 0 };
    let Some(mut node) = pager.root(root)? else {
        let mut body = Slotted::with_capacity(
            (HEADER_BYTES + Slotted::cost_of(key.len(), value.len())).next_multiple_of(64),
        );
        body.push(key, value, live);
        let pages = root.pages + i64::from(body.pages());
        let child = Child::Mem(Arc::new(Node::dirty(0, body, Vec::new(), &pager.counters)));
        *root = Root { child: Some(child), level: 0, entries: 1, live: u64::from(live), pages };
        return Ok(None);
    };

    // Drop the `Arc` in `root`. Otherwise the node would look shared and be copied needlessly.
    root.child = None;
    let siblings = match op.put_at(&mut node, true) {
        Ok(siblings) => siblings,
        Err(error) => {
            // Reading a page failed. No entry or count had changed yet, so the tree is intact: put
            // its root back. Later operations fail only if they need the same page.
            root.child = Some(Child::Mem(node));
            return Err(error);
        }
    };

    if siblings.is_empty() {
        root.child = Some(Child::Mem(node));
    } else {
        let parent = parent_of(pager, node, siblings.into_iter());
        op.grown += i64::from(parent.body.pages());
        root.level = parent.level;
        root.child = Some(Child::Mem(parent));
    }

    root.pages += op.grown;
    let (entries, live) = op.deltas();
    root.entries = root.entries.wrapping_add_signed(entries);
    root.live = root.live.wrapping_add_signed(live);
    Ok(op.old)
}

impl Put<'_> {
    /// Returns how the put changes the entry count and the live count of every ancestor.
    fn deltas(&self) -> (i64, i64) {
        let was_live = self.old.as_ref().is_some_and(|old| old.live);
        (i64::from(self.old.is_none()), i64::from(self.live) - i64::from(was_live))
    }

    /// Puts the entry into a subtree, and returns the nodes split off. `edge` is true if the
    /// subtree is at the right edge of the tree.
    fn put_at(&mut self, slot: &mut Arc<Node>, edge: bool) -> Result<Vec<Sibling>, StorageError> {
        if slot.is_leaf() {
            Ok(self.put_in_leaf(slot, edge))
        } else {
            self.put_in_inner(slot, edge)
        }
    }

    fn put_in_leaf(&mut self, slot: &mut Arc<Node>, edge: bool) -> Vec<Sibling> {
        let mut max = self.pager.shape.max_bytes(0);
        let body = &slot.body;
        let found = self.trail.follow(body, 0, self.key);
        let cost = Slotted::cost_of(self.key.len(), self.value.len());

        // An append leaves a full leaf untouched and starts a new one, unless more entries would
        // fill the leaf's pages better.
        let is_append = edge && found == Err(body.len());
        if is_append && body.used_bytes() + cost > max && wastes_space(body) {
            max = self.pager.shape.appended_leaf_bytes;
        }
        if is_append && body.used_bytes() + cost > max {
            let separator = separator(body.key(body.len() - 1), self.key);
            // The appends that have filled one leaf will fill the next.
            let mut body = Slotted::with_capacity(self.pager.shape.leaf_bytes);
            body.push(self.key, self.value, self.live);
            self.grown += i64::from(body.pages());
            let node = Arc::new(Node::dirty(0, body, Vec::new(), &self.pager.counters));
            return vec![Sibling { separator, node }];
        }

        let node = make_mut(slot);
        let before = node.body.pages();
        let fits = match found {
            Ok(i) => {
                self.old = Some(item(node, i, self.mode));
                node.body.try_replace(i, self.value, self.live, max)
            }
            Err(i) => node.body.try_insert(i, self.key, self.value, self.live, max),
        };
        let siblings = if fits { Vec::new() } else { self.split_leaf(node, found, max) };

        self.grown += grown(before, node, &siblings);
        node.update_dirty_bytes();
        siblings
    }

    fn split_leaf(&self, node: &mut Node, found: Result<usize, usize>, max: usize) -> Vec<Sibling> {
        let body = &node.body;
        let mut entries: Vec<(&[u8], &[u8], bool)> =
            (0..body.len()).map(|i| (body.key(i), body.value(i), body.is_live(i))).collect();
        let new = (self.key, self.value, self.live);
        match found {
            Ok(i) => entries[i] = new,
            Err(i) => entries.insert(i, new),
        }

        let costs: Vec<usize> = entries
            .iter()
            .map(|(key, value, _)| Slotted::cost_of(key.len(), value.len()))
            .collect();
        let cuts = leaf_cuts(&costs, max - HEADER_BYTES);

        let part = |from: usize, to: usize| {
            let bytes = HEADER_BYTES + costs[from..to].iter().sum::<usize>();
            // Give the new leaf some spare capacity for later inserts, within the node size limit.
            let mut part = Slotted::with_capacity((bytes + max / 4).min(max).max(bytes));
            for (key, value, live) in &entries[from..to] {
                part.push(key, value, *live);
            }
            part
        };

        // The first part stays in `node`, and each later part becomes a sibling.
        let mut siblings = Vec::with_capacity(cuts.len());
        let ends = cuts.iter().skip(1).copied().chain([entries.len()]);
        for (&from, to) in cuts.iter().zip(ends) {
            let separator = separator(entries[from - 1].0, entries[from].0);
            let node = Arc::new(Node::dirty(0, part(from, to), Vec::new(), &self.pager.counters));
            siblings.push(Sibling { separator, node });
        }
        node.body = part(0, cuts[0]);
        siblings
    }

    fn put_in_inner(
        &mut self,
        slot: &mut Arc<Node>,
        edge: bool,
    ) -> Result<Vec<Sibling>, StorageError> {
        let i = floor(self.trail.follow(&slot.body, slot.level, self.key));
        let edge = edge && i + 1 == slot.body.len();
        let node = self.pager.parent_mut(slot, i)?;
        let child = node.children[i].as_mut().expect("the child is in memory");
        let siblings = self.put_at(child, edge)?;

        if siblings.is_empty() {
            let (entries, live) = self.deltas();
            if (entries, live) != (0, 0) {
                let mut record = node.body.record(i);
                record.entries = record.entries.wrapping_add_signed(entries);
                record.live = record.live.wrapping_add_signed(live);
                node.body.set_record(i, &record);
            }
            return Ok(Vec::new());
        }

        // The child was split, so its totals must be counted again.
        let record = child.record();
        let before = node.body.pages();
        node.body.set_record(i, &record);
        let above = self.adopt_siblings(node, i, siblings, edge);
        self.grown += grown(before, node, &above);
        node.update_dirty_bytes();
        Ok(above)
    }

    /// Adds `siblings`, the nodes that were split off from child `i`, as children of `node`
    /// directly after child `i`. If they do not fit, splits `node` too and returns the nodes split
    /// off from it.
    fn adopt_siblings(
        &self,
        node: &mut Node,
        i: usize,
        siblings: Vec<Sibling>,
        edge: bool,
    ) -> Vec<Sibling> {
        let max = self.pager.shape.max_bytes(node.level);
        let cost: usize =
            siblings.iter().map(|s| Slotted::cost_of(s.separator.len(), ChildRecord::BYTES)).sum();
        let total = node.body.len() + siblings.len();
        let within = node.body.used_bytes() + cost <= max;
        let fits = within || total < 2 * CHILDREN_MIN;

        // At the right edge, leave the full node as it is and give the siblings a new parent.
        if !fits && edge {
            let mut siblings = siblings.into_iter();
            let Sibling { separator, node } = siblings.next().expect("a split has a sibling");
            return vec![Sibling { separator, node: parent_of(self.pager, node, siblings) }];
        }

        for (at, sibling) in (i + 1..).zip(siblings) {
            let record = sibling.node.record().encode();
            let limit = if within { max } else { usize::MAX };
            let inserted = node.body.try_insert(at, &sibling.separator, &record, false, limit);
            assert!(inserted, "a node without a limit is full");
            node.children.insert(at, Some(sibling.node));
        }
        if fits { Vec::new() } else { vec![split_inner(self.pager, node)] }
    }
}

/// Returns a new parent for `first`, which has the lowest keys, and its siblings.
fn parent_of(
    pager: &Pager,
    first: Arc<Node>,
    siblings: impl ExactSizeIterator<Item = Sibling>,
) -> Arc<Node> {
    let level = first.level + 1;
    let mut body = Slotted::with_capacity(256);
    let mut children = Vec::with_capacity(siblings.len() + 1);

    body.push(b"", &first.record().encode(), false);
    children.push(Some(first));
    for sibling in siblings {
        body.push(&sibling.separator, &sibling.node.record().encode(), false);
        children.push(Some(sibling.node));
    }
    Arc::new(Node::dirty(level, body, children, &pager.counters))
}

/// Returns whether more than a sixteenth of the leaf's pages would be padding. Values of a few
/// kilobytes would otherwise leave a quarter of the file unused.
fn wastes_space(leaf: &Slotted) -> bool {
    let bytes = leaf.pages() as usize * PAGE_BYTES;
    bytes - leaf.used_bytes() > bytes / 16
}

/// Returns by how many pages a change has grown a node. `before` is the node's page count before
/// the change, and `siblings` are the nodes that the change split off from it.
fn grown(before: u32, node: &Node, siblings: &[Sibling]) -> i64 {
    let split: i64 = siblings.iter().map(|sibling| i64::from(sibling.node.body.pages())).sum();
    i64::from(node.body.pages()) - i64::from(before) + split
}

/// Moves the right half of an inner node into a new sibling.
fn split_inner(pager: &Pager, node: &mut Node) -> Sibling {
    let n = node.body.len();
    let costs: Vec<usize> = (0..n).map(|i| node.body.entry_cost(i)).collect();
    let total: usize = costs.iter().sum();
    let mut left: usize = costs[..CHILDREN_MIN].iter().sum();
    let mut cut = CHILDREN_MIN;
    while cut < n - CHILDREN_MIN && left + costs[cut] <= total / 2 {
        left += costs[cut];
        cut += 1;
    }

    let separator = node.body.key(cut).to_vec();
    let slack = pager.shape.inner_bytes / 4;
    let mut body = Slotted::with_capacity(HEADER_BYTES + (total - left) + slack);
    for i in cut..n {
        let key = if i == cut { b"" } else { node.body.key(i) };
        body.push(key, node.body.value(i), false);
    }

    let children = node.children.split_off(cut);
    node.body = node.body.extract(0, cut, slack);
    node.children.shrink_to(cut + cut / 2);
    let right = Arc::new(Node::dirty(node.level, body, children, &pager.counters));
    Sibling { separator, node: right }
}

/// Returns the positions at which to split entries of these sizes so that each part fits in
/// `budget` bytes. Splits into two balanced halves if possible, and greedily otherwise. An entry
/// larger than the budget gets its own part.
fn leaf_cuts(costs: &[usize], budget: usize) -> Vec<usize> {
    let total: usize = costs.iter().sum();
    let mut left = 0;
    let mut best = None;
    for (cut, cost) in costs.iter().enumerate() {
        let right = total - left;
        let left_fits = left <= budget || cut == 1;
        let right_fits = right <= budget || cut + 1 == costs.len();
        if cut > 0
            && left_fits
            && right_fits
            && best.is_none_or(|(_, skew)| left.abs_diff(right) < skew)
        {
            best = Some((cut, left.abs_diff(right)));
        }
        left += cost;
    }
    if let Some((cut, _)) = best {
        return vec![cut];
    }

    let mut cuts = Vec::new();
    let mut part = 0;
    for (i, cost) in costs.iter().enumerate() {
        if i > 0 && part + cost > budget {
            cuts.push(i);
            part = 0;
        }
        part += cost;
    }
    cuts
}

/// Returns the shortest prefix of `right` that is greater than `left`. Inner nodes store such
/// separators instead of whole keys.
pub(super) fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    debug_assert!(left < right, "keys ascend");
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..(common + 1).min(right.len())].to_vec()
}
