//! Repairs damaged pages of the store, and ends the quarantine of their groups.
//!
//! The member asks every other replica to rebuild each damaged leaf from its own entries
//! (`quorate_storage::btree::Store::rebuild_leaf`). That costs one page, but it works only if a peer
//! still has exactly the entries that the leaf had. If none does, or the page is an inner node that
//! the store could not rebuild by itself, the group needs a snapshot (`resync`).
//!
//! A group whose damage was found by a reader or by the scrubber keeps working meanwhile. Only a
//! group in which applying has failed is quarantined (`apply/quarantine.rs`).

use super::Core;
use crate::StateMachine;
use crate::repair::{ApplyRepairJob, REMINDER_MS, RepairEvent, RepairMessage, StoreRepairJob};
use crate::types::{GroupId, NodeId};
use bytes::Bytes;
use quorate_raft::buggify;
use quorate_raft::probes::probe;
use quorate_storage::btree::{DamagedPage, Examination, LostLeaf};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of leaves of one group that are requested at a time.
const LEAVES_AT_ONCE: usize = 8;

#[derive(Debug, Default)]
pub(super) struct StoreRepair(BTreeMap<GroupId, GroupDamage>);

#[derive(Debug, Default)]
struct GroupDamage {
    /// The damaged pages, by their offsets in the store file.
    pages: BTreeMap<u64, Page>,
    quarantine: Option<Quarantine>,
    remind_at_ms: Option<u64>,
    since_ms: Option<u64>,
}

#[derive(Debug)]
struct Page {
    leaf: Option<LostLeaf>,
    /// The peers that could not rebuild this page, a B-tree leaf, from their own data.
    refused_by: BTreeSet<NodeId>,
    ask_at_ms: u64,
    is_writing: bool,
}

#[derive(Clone, Copy, Debug)]
struct Quarantine {
    since_ms: u64,
    can_reopen: bool,
    reopen_at_ms: u64,
}

impl StoreRepair {
    pub fn groups(&self) -> Vec<GroupId> {
        self.0.keys().copied().collect()
    }

    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    pub fn damaged_pages(&self) -> u64 {
        self.0.values().map(|damage| damage.pages.len() as u64).sum()
    }

    pub fn is_damaged(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    /// Returns when the group's damage was found, or `None` if it has none.
    pub fn damaged_since_ms(&self, group: GroupId) -> Option<u64> {
        self.0.get(&group)?.since_ms
    }

    /// Returns when the group was quarantined, that is, stopped applying entries because of a
    /// damaged page. Returns `None` if it is not quarantined.
    pub fn quarantined_since_ms(&self, group: GroupId) -> Option<u64> {
        Some(self.0.get(&group)?.quarantine?.since_ms)
    }

    /// Returns whether only a snapshot can repair the group, given the `peers` that are reachable.
    pub fn needs_snapshot(&self, group: GroupId, peers: &[NodeId]) -> bool {
        let Some(damage) = self.0.get(&group) else { return false };
        let is_hopeless = |page: &Page| {
            page.leaf.is_none()
                || !page.is_writing && peers.iter().all(|id| page.refused_by.contains(id))
        };
        damage.quarantine.is_some_and(|quarantine| !quarantine.can_reopen)
            || damage.pages.values().any(is_hopeless)
    }

    /// Forgets the group's damaged pages, because a snapshot has replaced its trees.
    pub fn trees_replaced(&mut self, group: GroupId) {
        self.0.entry(group).and_modify(|damage| damage.pages.clear());
    }

    fn page_of(&mut self, leaf: &LostLeaf) -> Option<(u64, &mut Page)> {
        let mut pages = self.0.get_mut(&leaf.group)?.pages.iter_mut();
        pages.find(|(_, page)| page.leaf.as_ref() == Some(leaf)).map(|(at, page)| (*at, page))
    }
}

impl<M: StateMachine> Core<M> {
    pub(super) fn pages_examined(&mut self, Examination { damaged, repaired, .. }: Examination) {
        for DamagedPage { group, offset, .. } in repaired {
            self.repair.totals.pages_repaired += 1;
            self.report_repair(RepairEvent::PageRepaired(group, offset));
        }
        let take_pages = |(group, damage): (&GroupId, &mut GroupDamage)| {
            (*group, std::mem::take(&mut damage.pages))
        };
        let mut before: BTreeMap<_, _> = self.repair.store.0.iter_mut().map(take_pages).collect();
        for DamagedPage { group, offset, leaf, .. } in damaged {
            if !self.groups.contains_key(&group) {
                probe("repair/page-of-departed-group-ignored");
                continue;
            }
            let known = before.get_mut(&group).and_then(|pages| pages.remove(&offset));
            let page = known.filter(|page| page.leaf == leaf).unwrap_or_else(|| {
                self.report_repair(RepairEvent::PageDamaged(group, offset));
                Page { leaf, refused_by: BTreeSet::new(), ask_at_ms: 0, is_writing: false }
            });
            self.repair.store.0.entry(group).or_default().pages.insert(offset, page);
        }
        self.repair.store.groups().into_iter().for_each(|group| self.review_store(group));
    }

    pub(super) fn quarantined(&mut self, group: GroupId, can_reopen: bool) {
        if !self.groups.contains_key(&group) {
            return;
        }
        // Give the store worker time to locate the damaged page before the first attempt to reopen
        // the group from its last checkpoint.
        let reopen_at_ms = self.now_ms + self.repair_retry_ms();
        let since_ms = self.repair.store.quarantined_since_ms(group).unwrap_or_else(|| {
            self.report_repair(RepairEvent::Quarantined(group));
            self.now_ms
        });
        let quarantine = Quarantine { since_ms, can_reopen, reopen_at_ms };
        self.repair.store.0.entry(group).or_default().quarantine = Some(quarantine);
        self.on_store_worker(StoreRepairJob::Examine);
    }

    pub(super) fn released(&mut self, group: GroupId) {
        if self.repair.store.0.get_mut(&group).and_then(|damage| damage.quarantine.take()).is_some()
        {
            self.report_repair(RepairEvent::Released(group));
            self.review_store(group);
            self.review_resync(group);
        }
    }

    /// Takes the next step in repairing the group's pages.
    pub(super) fn review_store(&mut self, group: GroupId) {
        let (now, retry_ms, peers) =
            (self.now_ms, self.repair_retry_ms(), self.other_replicas(group));
        let is_fetching = self.groups[&group].fetch.is_some();
        let Some(damage) = self.repair.store.0.get_mut(&group) else { return };
        if damage.pages.is_empty() && damage.quarantine.is_none() {
            return self.repair.store.forget(group);
        }
        damage.since_ms.get_or_insert(now);
        let is_due = |page: &&mut Page| !page.is_writing && now >= page.ask_at_ms;
        let is_open = |page: &Page| page.leaf.is_some() && page.refused_by.len() < peers.len();
        // Ask last for the B-tree leaves that every peer has already failed to rebuild, so that
        // they do not delay the repair of other leaves.
        let (open, refused): (Vec<_>, Vec<_>) =
            damage.pages.values_mut().partition(|page| is_open(page));
        let mut leaves = Vec::new();
        for page in open.into_iter().chain(refused).take(LEAVES_AT_ONCE).filter(is_due) {
            page.ask_at_ms = now + if is_open(page) { retry_ms } else { 4 * retry_ms };
            leaves.extend(page.leaf.clone());
            if buggify::limit("one-leaf-per-request", false, true) {
                break;
            }
        }
        // Try to reopen a quarantined group even while some of its pages are still damaged, because
        // applying its entries may not need those pages.
        let is_due = |quarantine: &&mut Quarantine| {
            quarantine.can_reopen && now >= quarantine.reopen_at_ms && !is_fetching
        };
        let reopens = damage
            .quarantine
            .as_mut()
            .filter(is_due)
            .map(|quarantine| quarantine.reopen_at_ms = now + 4 * retry_ms);
        let remind_at_ms = damage.remind_at_ms.get_or_insert(now + REMINDER_MS);
        if now >= *remind_at_ms && !is_fetching {
            *remind_at_ms = now + REMINDER_MS;
            self.report_repair(RepairEvent::StillDamaged(group));
            // Check again which pages are damaged, because ordinary writes may have replaced them.
            self.on_store_worker(StoreRepairJob::Examine);
        }
        if reopens.is_some() {
            probe("repair/reopening-requested");
            self.on_apply_worker(ApplyRepairJob::Reopen(group));
        }
        for leaf in leaves {
            probe("repair/leaf-requested");
            for &peer in &peers {
                self.send_repair(peer, RepairMessage::LeafRequest(leaf.clone()));
            }
        }
    }

    pub(super) fn leaf_arrived(&mut self, from: NodeId, leaf: LostLeaf, image: Option<Bytes>) {
        let Some((_, page)) = self.repair.store.page_of(&leaf) else { return };
        match image {
            Some(_) if page.is_writing => {}
            Some(image) => {
                probe("repair/leaf-arrived");
                page.is_writing = true;
                self.on_store_worker(StoreRepairJob::Replace(leaf, image));
            }
            None => {
                probe("repair/leaf-refused-by-peer");
                page.refused_by.insert(from);
                self.review_resync(leaf.group);
            }
        }
    }

    pub(super) fn leaf_replaced(&mut self, leaf: &LostLeaf, is_written: bool) {
        let (group, now) = (leaf.group, self.now_ms);
        let Some((offset, page)) = self.repair.store.page_of(leaf) else { return };
        page.is_writing = false;
        if !is_written {
            probe("repair/leaf-not-written");
            return self.on_store_worker(StoreRepairJob::Examine);
        }
        let damage = self.repair.store.0.get_mut(&group).expect("the page was just found");
        damage.pages.remove(&offset);
        damage.quarantine.iter_mut().for_each(|quarantine| quarantine.reopen_at_ms = now);
        self.repair.totals.pages_repaired += 1;
        self.report_repair(RepairEvent::PageRepaired(group, offset));
        self.review_store(group);
    }
}
