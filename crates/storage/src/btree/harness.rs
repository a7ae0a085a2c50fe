//! The harness for fuzzing and for replaying the fuzz corpus. It opens a store made of arbitrary
//! bytes.
//!
//! An input is one byte of flags followed by the file's pages. Each page is encoded as two lengths
//! (u16) and the bytes at its start and end, with zeros implied in between.
//!
//! With the `RECOMPUTE_CHECKSUMS` flag, the harness first corrects the checksums, page numbers and
//! checkpoint numbers along every page reference. Otherwise the store would reject every mutated
//! page on those checks, and the code that runs after them would never be tested.

use super::catalogue;
use super::meta::{META_PAGES, Meta};
use super::page::{ChildRecord, LEVEL_MAX, PAGE_BYTES, PageRef, Slotted};
use super::{Buffered, Cursor, Store, StoreOptions, TreeKind, View};
use crate::io::mem_disk::{CrashMode, CrashPlan};
use crate::io::{Disk, File, MemDisk, OpenMode};
use crate::types::{GroupId, StorageError};
use bytes::Bytes;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

const RECOMPUTE_CHECKSUMS: u8 = 1;
/// Maximum number of pages in one input.
const PAGES_MAX: usize = 64;
/// Maximum number of entries that the harness reads from one cursor. A corrupt tree can reference
/// the same page many times, so even a small file can yield a huge number of entries.
const WALK_MAX: usize = 5_000;
/// Maximum number of page references that the harness follows while it corrects checksums. A
/// corrupt tree can reference the same page many times, so the file's size does not limit this
/// number.
const RECOMPUTED_MAX: usize = 1_000;
const OPTIONS: StoreOptions = StoreOptions { cache_bytes: 16 << 10 };

/// Encodes a store file as an input for `fuzz_open`.
pub fn fuzz_input(recompute_checksums: bool, file: &[u8]) -> Vec<u8> {
    let mut out = vec![if recompute_checksums { RECOMPUTE_CHECKSUMS } else { 0 }];
    for page in file.chunks(PAGE_BYTES).take(PAGES_MAX) {
        // Find the page's longest run of zeros. To keep the fuzz input small, only the bytes before
        // and after that run are encoded.
        let mut best = page.len()..page.len();
        let mut run = 0;
        for (i, byte) in page.iter().enumerate() {
            run = if *byte == 0 { run + 1 } else { 0 };
            if run > best.len() {
                best = i + 1 - run..i + 1;
            }
        }

        let (head, tail) = (&page[..best.start], &page[best.end..]);
        out.extend((head.len() as u16).to_le_bytes());
        out.extend((tail.len() as u16).to_le_bytes());
        out.extend_from_slice(head);
        out.extend_from_slice(tail);
    }
    out
}

fn unpack(data: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut rest = data.get(1..).unwrap_or_default();
    while let [h0, h1, t0, t1, bytes @ ..] = rest
        && file.len() < PAGES_MAX * PAGE_BYTES
    {
        let head = usize::from(u16::from_le_bytes([*h0, *h1])).min(PAGE_BYTES).min(bytes.len());
        let (head, bytes) = bytes.split_at(head);
        let tail = usize::from(u16::from_le_bytes([*t0, *t1]));
        let (tail, bytes) = bytes.split_at(tail.min(PAGE_BYTES - head.len()).min(bytes.len()));

        let mut page = vec![0; PAGE_BYTES];
        page[..head.len()].copy_from_slice(head);
        page[PAGE_BYTES - tail.len()..].copy_from_slice(tail);
        file.extend(page);
        rest = bytes;
    }
    file
}

/// The kind of page that a reference points to.
#[derive(Clone, Copy)]
enum Target {
    Node { level: u8, catalogue: bool },
    Index { chunks: u64 },
    Chunk,
}

fn recompute_checksums(file: &mut [u8]) {
    let mut left = RECOMPUTED_MAX;
    for page in 0..META_PAGES as usize {
        let at = page * PAGE_BYTES;
        let Some(bytes) = file.get_mut(at..at + PAGE_BYTES) else { return };
        Meta::recompute_checksums(bytes);
        let Ok(mut meta) = Meta::decode(bytes, page as u64) else { continue };

        let target = Target::Node { level: meta.catalogue_level, catalogue: true };
        meta.catalogue =
            meta.catalogue.map(|at| recompute_checksums_at(file, at, target, &mut left));
        let target = Target::Index { chunks: meta.chunks };
        meta.space = meta.space.map(|at| recompute_checksums_at(file, at, target, &mut left));
        file[at..at + PAGE_BYTES].copy_from_slice(&meta.encode());
    }
}

/// Recomputes the checksums of the extent at `at` and of everything that it references. Returns
/// `at` with the new checksum.
fn recompute_checksums_at(
    file: &mut [u8],
    at: PageRef,
    target: Target,
    left: &mut usize,
) -> PageRef {
    let pages = (file.len() / PAGE_BYTES) as u64;
    let end = at.page.saturating_add(u64::from(at.pages));
    if *left == 0 || at.page < META_PAGES || at.pages == 0 || end > pages {
        return at;
    }
    *left -= 1;

    let range = at.page as usize * PAGE_BYTES..end as usize * PAGE_BYTES;
    let extent = &mut file[range.clone()];
    extent[8..16].copy_from_slice(&at.page.to_le_bytes());
    extent[16..24].copy_from_slice(&at.checkpoint.to_le_bytes());

    let mut references: Vec<(usize, PageRef, Target)> = Vec::new();
    match target {
        Target::Node { level, catalogue } => {
            let copy = Bytes::copy_from_slice(extent);
            if let Ok(body) = Slotted::from_page(copy, level, at.page, at.checkpoint) {
                for i in 0..body.len() {
                    let below = if level > 0 {
                        Some((body.record(i).page, Target::Node { level: level - 1, catalogue }))
                    } else if catalogue {
                        catalogue::reference(body.key(i), body.value(i))
                            .map(|(page, level)| (page, Target::Node { level, catalogue: false }))
                    } else {
                        None
                    };
                    let at = body.value_offset(i);
                    references.extend(below.map(|(page, target)| (at, page, target)));
                }
            }
        }
        Target::Index { chunks } => {
            let slots = extent[super::page::HEADER_BYTES..].chunks_exact(PageRef::BYTES);
            for (i, slot) in slots.enumerate().take(chunks.min(1000) as usize) {
                let offset = super::page::HEADER_BYTES + i * PageRef::BYTES;
                references.push((offset, PageRef::decode(slot), Target::Chunk));
            }
        }
        Target::Chunk => {}
    }

    for (offset, page, target) in references {
        let page = recompute_checksums_at(file, page, target, left);
        let slot = range.start + offset;
        page.encode(&mut file[slot..slot + PageRef::BYTES]);
    }
    PageRef { crc: crc32fast::hash(&file[range]), ..at }
}

/// Opens the store file that `data` encodes, and returns true if it is a valid store.
///
/// # Panics
///
/// Panics if the store opens but reading it fails with an error other than corruption. If `verify`
/// finds no problem, also panics unless the store can be changed, checkpoints the changes and
/// reopens with them.
pub fn fuzz_open(data: &[u8]) -> bool {
    let mut bytes = unpack(data);
    if data.first().is_some_and(|flags| flags & RECOMPUTE_CHECKSUMS != 0) {
        recompute_checksums(&mut bytes);
    }

    let path = Path::new("/db");
    let disk = MemDisk::new(1);
    let file: Arc<dyn File> = disk.open(path, OpenMode::CreateNew).expect("a new name");
    file.write_at(&[&bytes], 0).and_then(|()| file.sync_data()).expect("free space");
    disk.sync_dir(Path::new("/")).expect("a healthy disk");
    drop(file);

    let open = || Store::open(Arc::new(disk.clone()), path, OPTIONS);
    let store = match open() {
        Ok(store) => store,
        Err(error) => return damage(&error),
    };

    let report = store.verify().expect("a healthy disk");
    let mut trees: Vec<_> =
        store.trees().into_iter().map(|(group, kind)| store.tree(group, kind)).collect();
    for tree in &trees {
        if let Err(error) = walk(&tree.view()) {
            assert!(!report.is_clean(), "verify has missed that {error}");
            damage(&error);
        }
    }
    if !report.is_clean() {
        return false;
    }

    // Test the overwrite buffer too. The file does not say which trees are buffers, so treat each
    // pair of adjacent trees as a main tree and its buffer. Open the store a second time for this,
    // so that the changes are discarded.
    let other = Store::open_to_read(Arc::new(disk.clone()), path, OPTIONS).expect("it has opened");
    for pair in other.trees().windows(2).take(4) {
        let [tree, buffer] = [pair[0], pair[1]].map(|(group, kind)| other.tree(group, kind));
        sweep(Buffered::new(tree, buffer));
    }
    drop(other);

    let metas = store.group_metas();
    for tree in &mut trees {
        let mut cursor = tree.view().cursor();
        cursor.seek_first().expect("verified");
        for at in 0..40 {
            let Some((key, _, live)) = cursor.next().expect("verified") else { break };
            match at % 3 {
                0 => tree.put(&key, Bytes::from_static(b"changed"), !live),
                1 => tree.remove(&key),
                _ => tree.get(&key),
            }
            .expect("verified");
        }
        tree.put(b"a new key", Bytes::from(vec![5; 100]), true).expect("verified");
    }

    for _ in 0..3 {
        let views = trees.iter().map(|tree| (tree.group(), tree.kind(), tree.view())).collect();
        match store.begin_checkpoint(views, metas.clone()).run() {
            Ok(done) => trees.iter_mut().for_each(|tree| tree.adopt(&done)),
            // The checkpoint can find corruption although `verify` found none. It reads the
            // previous checkpoint's free-space map, which `verify` does not check.
            Err(error) => return damage(&error),
        }
        let report = store.verify().expect("a healthy disk");
        assert!(report.is_clean(), "a checkpoint has damaged a clean store: {report:?}");
    }

    let lens: Vec<u64> = trees.iter().map(|tree| tree.len()).collect();
    drop((trees, store));
    disk.crash_with(CrashPlan { mode: CrashMode::None, torn: false });
    let store = open().expect("a store after a checkpoint");
    let found: Vec<u64> =
        store.trees().into_iter().map(|(group, kind)| store.tree(group, kind).len()).collect();
    assert_eq!((found, store.group_metas()), (lens, metas), "a checkpoint was not durable");
    true
}

/// Exercises a tree with an overwrite buffer, by overwriting keys so that buffered values are moved
/// into the main tree.
fn sweep(mut both: Buffered) {
    both.buffer_bytes = 0;
    walk(&both.view()).expect("verified");

    let is_sound = both.verify().is_ok();
    let mut cursor = both.view().cursor();
    cursor.seek_first().expect("verified");
    for _ in 0..40 {
        let Some((key, _, live)) = cursor.next().expect("verified") else { break };
        if let Err(error) = both.put(&key, Bytes::from_static(b"changed"), true, live) {
            assert!(!is_sound, "verify has missed that {error}");
            damage(&error);
            return;
        }
        let found = both.get(&key).expect("verified").expect("it was put");
        assert!(!is_sound || found.value == "changed", "an older value hides the new one");
    }
}

/// Asserts that `error` reports corruption, the only error that a damaged file may cause. Returns
/// false.
fn damage(error: &StorageError) -> bool {
    assert!(matches!(error, StorageError::Corrupt { .. }), "not damage: {error}");
    false
}

/// Exercises the cursor, lookups and counts of a view.
fn walk(view: &View) -> Result<(), StorageError> {
    let mut cursor: Cursor = view.cursor();
    cursor.seek_first()?;
    let mut middle = Bytes::new();
    for at in 0..WALK_MAX {
        let Some((key, _, _)) = cursor.next()? else { break };
        if at % 16 == 0 {
            view.get(&key)?;
            middle = key;
        }
    }

    cursor.seek_last()?;
    for _ in 0..WALK_MAX {
        if cursor.prev()?.is_none() {
            break;
        }
    }

    cursor.seek(&middle)?;
    cursor.next()?;
    view.count_live(Bound::Excluded(&middle), Bound::Unbounded)?;
    view.count_live(Bound::Unbounded, Bound::Included(&middle))?;
    Ok(())
}

// The harness recurses once per tree level, so a small `LEVEL_MAX` keeps its stack small.
const _: () = assert!(LEVEL_MAX < 64 && ChildRecord::BYTES >= PageRef::BYTES);

impl Store {
    /// Returns the file offsets of the nodes from a tree's root to the leaf for `key`, in the newest
    /// checkpoint, so that a test can damage them.
    pub fn path_to(&self, group: GroupId, kind: TreeKind, key: &[u8]) -> Vec<u64> {
        let root = self.0.state().catalogue.trees.get(&(group, kind)).cloned().unwrap_or_default();
        let path = std::iter::successors(root.page_and_level(), |&(at, level)| {
            let below = level.checked_sub(1)?;
            let node = self.pager().load_once(&at, level).ok()?;
            Some((node.body.record(node.body.child_for(key)).page, below))
        });
        path.map(|(at, _)| at.offset()).collect()
    }
}
