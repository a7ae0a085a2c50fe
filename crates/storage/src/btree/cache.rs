//! A cache of clean B-tree nodes (those already written to the file), limited in bytes.
//!
//! The cache is sharded by page number to reduce lock contention, and each shard evicts with the
//! CLOCK (second-chance) algorithm. A lookup must match the whole page reference, so a page that
//! has been reused gives a miss and never a wrong node.

use super::node::Node;
use super::page::PageRef;
use crate::types::map::Map;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Number of shards. It is high enough that a few reader threads rarely contend, and low enough
/// that each shard of a small cache still holds several nodes.
const SHARDS: usize = 16;

/// B-tree nodes of up to this many bytes are cached however small the cache's limit is.
const ALWAYS_BYTES: usize = 16 << 10;
/// A placeholder page number that matches no node, because page 0 is a meta page.
const NO_PAGE: u64 = 0;

#[derive(Debug)]
struct Slot {
    at: PageRef,
    node: Arc<Node>,
    bytes: usize,
    used: bool,
}

#[derive(Debug, Default)]
struct Shard {
    by_page: Map<u64, usize>,
    slots: Vec<Slot>,
    hand: usize,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Cache {
    shards: Vec<Mutex<Shard>>,
    bytes: AtomicU64,
}

impl Cache {
    pub fn new() -> Cache {
        Cache { shards: (0..SHARDS).map(|_| Mutex::default()).collect(), bytes: AtomicU64::new(0) }
    }

    fn shard(&self, page: u64) -> &Mutex<Shard> {
        // Many nodes take two pages, so their page numbers alone would map to only every other
        // shard. Mix in higher bits to use all shards.
        &self.shards[((page ^ (page >> 4) ^ (page >> 9)) % SHARDS as u64) as usize]
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn get(&self, at: &PageRef) -> Option<Arc<Node>> {
        let mut shard = self.shard(at.page).lock().expect("no holder panics");
        let slot = *shard.by_page.get(&at.page)?;
        let slot = &mut shard.slots[slot];
        if slot.at != *at {
            return None;
        }

        slot.used = true;
        Some(Arc::clone(&slot.node))
    }

    pub fn remove(&self, at: &PageRef) {
        let mut shard = self.shard(at.page).lock().expect("no holder panics");
        if let Some(&index) = shard.by_page.get(&at.page) {
            self.bytes.fetch_sub(shard.take(index).bytes as u64, Ordering::Relaxed);
        }

        if shard.slots.len() < shard.slots.capacity() / 4 {
            shard.slots.shrink_to_fit();
            shard.by_page.shrink_to_fit();
        }
    }

    /// If the cache exceeds `limit`, evicts nodes until every shard is within its share of `limit`.
    pub fn shrink(&self, limit: usize) {
        if self.bytes() <= limit as u64 {
            return;
        }

        for shard in &self.shards {
            let mut dropped = Vec::new();
            let mut shard = shard.lock().expect("no holder panics");
            let before = shard.bytes;
            while shard.bytes > limit / SHARDS && !shard.slots.is_empty() {
                let victim = shard.victim(NO_PAGE);
                dropped.push(shard.take(victim));
            }
            self.bytes.fetch_sub((before - shard.bytes) as u64, Ordering::Relaxed);
        }
    }

    /// Caches a node that is already written to the file. `limit` is the size limit of the whole
    /// cache in bytes. Other nodes are evicted until this node's shard is within its share of that
    /// limit.
    pub fn insert(&self, at: PageRef, node: Arc<Node>, limit: usize) {
        let bytes = node.bytes();
        // Do not cache a node that is larger than one shard's share of `limit`. It would evict all
        // other nodes of the shard, and the shard would still be too large.
        if bytes > (limit / SHARDS).max(ALWAYS_BYTES) {
            return;
        }

        // Dropping a node may free megabytes, so do that after releasing the lock.
        let mut dropped = Vec::new();
        let mut shard = self.shard(at.page).lock().expect("no holder panics");
        let before = shard.bytes;
        if let Some(&old) = shard.by_page.get(&at.page) {
            dropped.push(shard.take(old));
        }

        let index = shard.slots.len();
        shard.slots.push(Slot { at, node, bytes, used: false });
        shard.by_page.insert(at.page, index);
        shard.bytes += bytes;

        while shard.bytes > limit / SHARDS && shard.slots.len() > 1 {
            let victim = shard.victim(at.page);
            dropped.push(shard.take(victim));
        }

        let after = shard.bytes;
        drop(shard);
        if after >= before {
            self.bytes.fetch_add((after - before) as u64, Ordering::Relaxed);
        } else {
            self.bytes.fetch_sub((before - after) as u64, Ordering::Relaxed);
        }
    }
}

impl Shard {
    /// Picks the next node to evict with the CLOCK algorithm, and returns its index in `slots`. The
    /// node at page `keep` is never picked.
    fn victim(&mut self, keep: u64) -> usize {
        loop {
            self.hand = if self.hand + 1 >= self.slots.len() { 0 } else { self.hand + 1 };
            let slot = &mut self.slots[self.hand];
            if slot.at.page == keep {
                continue;
            }
            if !std::mem::take(&mut slot.used) {
                return self.hand;
            }
        }
    }

    fn take(&mut self, index: usize) -> Slot {
        let slot = self.slots.swap_remove(index);
        self.by_page.remove(&slot.at.page);
        if let Some(moved) = self.slots.get(index) {
            self.by_page.insert(moved.at.page, index);
        }
        self.bytes -= slot.bytes;
        slot
    }
}
