//! Bulk loading: building a tree from sorted entries, in bounded memory.

use super::catalogue::TreeKind;
use super::insert::separator;
use super::loose::LoosePages;
use super::node::{Root, stored_root};
use super::page::{ChildRecord, HEADER_BYTES, PageRef, Slotted};
use super::store::Store;
use super::tree::Tree;
use super::writer::RunWriter;
use crate::types::{GroupId, StorageError};
use std::sync::Arc;

/// The node that is being filled at one level of the tree.
#[derive(Debug)]
struct Level {
    body: Slotted,
    /// Lower bound of this node's keys. The parent node stores it as the key of this child.
    separator: Vec<u8>,
    entries: u64,
    live: u64,
}

/// Builds a tree from entries in ascending key order. It writes nodes as they fill up, and keeps
/// only the rightmost node of each level in memory.
///
/// The pages belong to no checkpoint until one includes the tree. If the loader or its tree is
/// dropped before that, or the process crashes, they are free again.
#[derive(Debug)]
pub struct BulkLoader {
    store: Store,
    group: GroupId,
    kind: TreeKind,
    levels: Vec<Level>,
    last_key: Vec<u8>,
    entries: u64,
    live: u64,
    pages: i64,
    writer: RunWriter,
    loose: Arc<LoosePages>,
}

impl Store {
    /// Returns a loader that builds a replacement for a tree from sorted entries. Use the `Tree`
    /// that the loader returns instead of the one from `Store::tree`.
    pub fn bulk_loader(&self, group: GroupId, kind: TreeKind) -> BulkLoader {
        BulkLoader::new(self.clone(), group, kind)
    }

    /// Copies a tree, which may belong to another store, into this store with fully packed pages.
    pub fn copy(&self, from: &Tree) -> Result<Tree, StorageError> {
        let mut loader = self.bulk_loader(from.group(), from.kind());
        let mut cursor = from.view().cursor();
        cursor.seek_first()?;
        while let Some((key, value, live)) = cursor.next()? {
            loader.push(&key, &value, live)?;
        }
        loader.finish()
    }
}

impl BulkLoader {
    fn new(store: Store, group: GroupId, kind: TreeKind) -> BulkLoader {
        let checkpoint = store.checkpoint() + 1;
        let loose = LoosePages::new(&store);
        BulkLoader {
            store,
            group,
            kind,
            levels: Vec::new(),
            last_key: Vec::new(),
            entries: 0,
            live: 0,
            pages: 0,
            writer: RunWriter::new(checkpoint, true),
            loose,
        }
    }

    /// Appends an entry. Returns a corruption error if `key` is not greater than the previous key,
    /// since that means the source is damaged.
    pub fn push(&mut self, key: &[u8], value: &[u8], live: bool) -> Result<(), StorageError> {
        if self.entries > 0 && key <= &self.last_key[..] {
            let path = self.store.path();
            let found = format!("key {} out of order", self.entries);
            return Err(StorageError::corrupt(path, 0, "entries in ascending order", found));
        }

        let max = self.store.pager().shape.leaf_bytes;
        let cost = Slotted::cost_of(key.len(), value.len());
        let full = |level: &Level| level.body.len() > 0 && level.body.used_bytes() + cost > max;
        if self.levels.is_empty() {
            self.levels.push(Level::new(Vec::new(), max));
        } else if full(&self.levels[0]) {
            let next = separator(&self.last_key, key);
            self.close(0, next)?;
        }

        let leaf = &mut self.levels[0];
        leaf.body.push(key, value, live);
        leaf.entries += 1;
        leaf.live += u64::from(live);

        self.entries += 1;
        self.live += u64::from(live);
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        Ok(())
    }

    /// Writes the current node of `level`, adds it to its parent, and starts a new node whose keys
    /// begin at `next`.
    fn close(&mut self, level: usize, next: Vec<u8>) -> Result<(), StorageError> {
        let shape = self.store.pager().shape;
        let fresh = Level::new(next, shape.max_bytes(level as u8));
        let full = std::mem::replace(&mut self.levels[level], fresh);
        let record = self.write(level, &full)?;
        self.add_child(level + 1, full.separator, record)
    }

    fn add_child(
        &mut self,
        level: usize,
        separator: Vec<u8>,
        record: ChildRecord,
    ) -> Result<(), StorageError> {
        let max = self.store.pager().shape.inner_bytes;
        if level == self.levels.len() {
            self.levels.push(Level::new(Vec::new(), max));
        }

        let cost = Slotted::cost_of(separator.len(), ChildRecord::BYTES);
        let body = &self.levels[level].body;
        // An inner node gets at least two children, however long their keys are, so that each level
        // has fewer nodes than the one below.
        if body.len() >= 2 && body.used_bytes() + cost > max {
            self.close(level, separator.clone())?;
        }

        // An inner node's first key is stored as empty.
        let inner = &mut self.levels[level];
        let key: &[u8] = if inner.body.len() == 0 { b"" } else { &separator };
        inner.body.push(key, &record.encode(), false);
        inner.entries += record.entries;
        inner.live += record.live;
        Ok(())
    }

    fn write(&mut self, level: usize, full: &Level) -> Result<ChildRecord, StorageError> {
        let page = self.writer.node(&self.store.0, level as u8, &full.body, |_| None)?;
        self.pages += i64::from(page.pages);
        self.loose.add(page);
        Ok(ChildRecord { page, entries: full.entries, live: full.live })
    }

    /// Writes the remaining nodes and returns the tree. It becomes durable only with the next
    /// checkpoint that includes it.
    pub fn finish(mut self) -> Result<Tree, StorageError> {
        let mut root = Root::default();
        let mut level = 0;
        while level < self.levels.len() {
            let top = level + 1 == self.levels.len();
            let full = std::mem::replace(&mut self.levels[level], Level::new(Vec::new(), 0));

            // The root must have at least two children, so an only child becomes the root.
            if top && level > 0 && full.body.len() == 1 {
                let page = full.body.record(0).page;
                root = self.root(page, level - 1);
                break;
            }

            if full.body.len() > 0 {
                let record = self.write(level, &full)?;
                if top {
                    root = self.root(record.page, level);
                    break;
                }
                self.add_child(level + 1, full.separator, record)?;
            }
            level += 1;
        }

        self.writer.flush(&self.store.0)?;
        self.loose.finish(root.page_and_level().into_iter().collect());
        let BulkLoader { store, group, kind, loose, .. } = self;
        Ok(Tree::new(store, group, kind, root, vec![loose]))
    }

    fn root(&self, page: PageRef, level: usize) -> Root {
        stored_root(page, level as u8, (self.entries, self.live), self.pages)
    }
}

impl Level {
    fn new(separator: Vec<u8>, bytes: usize) -> Level {
        Level {
            body: Slotted::with_capacity(bytes.max(HEADER_BYTES)),
            separator,
            entries: 0,
            live: 0,
        }
    }
}
