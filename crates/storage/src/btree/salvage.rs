//! Reads what is left of a tree with damaged pages.

use super::node::Node;
use super::pager::unless_damaged;
use super::view::View;
use crate::types::StorageError;
use bytes::Bytes;
use quorate_raft::probes::probe;

/// A range of keys whose entries were in a damaged node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    /// The lowest key that the range may have held.
    pub from: Bytes,
    /// The first key after the range, or `None` if the range extends to the end of the tree.
    pub to: Option<Bytes>,
    /// Number of entries that the range held.
    pub entries: u64,
}

impl LostRange {
    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.from[..] <= *key && self.to.as_ref().is_none_or(|to| *key < to[..])
    }

    /// Returns the part of this range that is also in `other`, unless that is empty.
    fn within(&self, other: &LostRange) -> Option<LostRange> {
        let from = (&self.from).max(&other.from).clone();
        let to = self.to.iter().chain(&other.to).min().cloned();
        let common = LostRange { from, to, entries: self.entries };
        if common.contains(&common.from) { Some(common) } else { None }
    }
}

type Visitor<'a> = dyn FnMut(Bytes, Bytes) -> Result<(), StorageError> + 'a;

impl View {
    /// Calls `visit` with the key and value of every entry that can be read, in key order. Returns
    /// the ranges that cannot be read. The view's overwrite buffer is ignored.
    pub fn scan_intact(&self, visit: &mut Visitor<'_>) -> Result<Vec<LostRange>, StorageError> {
        self.scan_combined(&[], None, visit)
    }

    /// Like `scan_intact`, but stops before the key `end`, and reads damaged ranges from `copies`.
    /// A copy may lack entries. Below `end`, it must have none that this tree did not have. A range
    /// is returned as lost unless all of its entries were found.
    pub fn scan_combined(
        &self,
        copies: &[View],
        end: Option<Bytes>,
        visit: &mut Visitor<'_>,
    ) -> Result<Vec<LostRange>, StorageError> {
        self.scan_range(
            LostRange { from: Bytes::new(), to: end, entries: self.len() },
            copies,
            visit,
        )
    }

    fn scan_range(
        &self,
        range: LostRange,
        copies: &[View],
        visit: &mut Visitor<'_>,
    ) -> Result<Vec<LostRange>, StorageError> {
        match unless_damaged(self.root_node())? {
            Some(Some(root)) => self.scan_node(&root, &range, copies, visit),
            Some(None) => Ok(Vec::new()),
            None => fill(range, copies, visit),
        }
    }

    fn scan_node(
        &self,
        node: &Node,
        range: &LostRange,
        copies: &[View],
        visit: &mut Visitor<'_>,
    ) -> Result<Vec<LostRange>, StorageError> {
        let body = &node.body;
        let mut lost = Vec::new();
        for i in 0..body.len() {
            if node.is_leaf() {
                if range.contains(body.key(i)) {
                    visit(body.key_shared(i), body.value_shared(i))?;
                }
                continue;
            }

            let to = (i + 1 < body.len()).then(|| body.key_shared(i + 1));
            let child = LostRange { from: body.key_shared(i), to, entries: body.record(i).entries };
            let Some(range) = child.within(range) else { continue };
            lost.extend(match unless_damaged(self.pager().child_on_walk(node, i, &mut 0))? {
                Some(child) => self.scan_node(&child, &range, copies, visit)?,
                None => fill(range, copies, visit)?,
            });
        }
        Ok(lost)
    }
}

/// Visits the entries that `copies` have in `gap`. Returns the gap if some entries are still missing.
fn fill(
    mut gap: LostRange,
    copies: &[View],
    visit: &mut Visitor<'_>,
) -> Result<Vec<LostRange>, StorageError> {
    if let [copy, others @ ..] = copies {
        probe("restore/salvage-fills-range");
        copy.scan_range(gap.clone(), others, &mut |key, value| {
            gap.entries = gap.entries.saturating_sub(1);
            visit(key, value)
        })?;
    }
    Ok(if gap.entries > 0 { vec![gap] } else { Vec::new() })
}
