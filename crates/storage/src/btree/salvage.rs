//! Reads what is left of a tree with damaged pages.

use super::node::Node;
use super::pager::unless_damaged;
use super::view::View;
use crate::types::StorageError;
use bytes::Bytes;

/// A range of keys whose entries were in a damaged node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
}

type Visitor<'a> = dyn FnMut(Bytes, Bytes) -> Result<(), StorageError> + 'a;

impl View {
    /// Calls `visit` with the key and value of every entry that can be read, in key order. Returns
    /// the ranges that cannot be read. The view's overwrite buffer is ignored.
    pub fn scan_intact(&self, visit: &mut Visitor<'_>) -> Result<Vec<LostRange>, StorageError> {
        let whole = LostRange { from: Bytes::new(), to: None, entries: self.len() };
        let mut lost = Vec::new();
        match unless_damaged(self.root_node())? {
            Some(Some(root)) => self.scan_node(&root, &whole, visit, &mut lost)?,
            Some(None) => {}
            None => lost.push(whole),
        }
        Ok(lost)
    }

    fn scan_node(
        &self,
        node: &Node,
        range: &LostRange,
        visit: &mut Visitor<'_>,
        lost: &mut Vec<LostRange>,
    ) -> Result<(), StorageError> {
        let body = &node.body;
        for i in 0..body.len() {
            if node.is_leaf() {
                visit(body.key_shared(i), body.value_shared(i))?;
                continue;
            }
            let range = LostRange {
                from: if i == 0 { range.from.clone() } else { body.key_shared(i) },
                to: if i + 1 == body.len() {
                    range.to.clone()
                } else {
                    Some(body.key_shared(i + 1))
                },
                entries: body.record(i).entries,
            };
            match unless_damaged(self.pager().child_on_walk(node, i, &mut 0))? {
                Some(child) => self.scan_node(&child, &range, visit, lost)?,
                None => lost.push(range),
            }
        }
        Ok(())
    }
}
