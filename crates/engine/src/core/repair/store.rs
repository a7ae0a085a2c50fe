//! Repairs damaged pages of the store, and ends the quarantine of their groups.
//!
//! The member asks every other replica to rebuild each damaged leaf from its own entries
//! (`quorate_storage::btree::Store::rebuild_leaf`). That costs one page, but it works only if a peer
//! still has exactly the entries that the leaf had. If none does, or the page is an inner node that
//! the store could not rebuild by itself, the group needs a snapshot (`resync`).
//!
//! A group whose damage was found by a reader or by the scrubber keeps working meanwhile. Only a
//! group in which applying has failed is quarantined (`apply/quarantine.rs`).

use super::{Subject, retry_ms};
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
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
pub struct StoreRepair {
    groups: BTreeMap<GroupId, GroupDamage>,
    pages_repaired: u64,
}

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
        self.groups.keys().copied().collect()
    }

    pub fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    pub fn damaged_pages(&self) -> u64 {
        self.groups.values().map(|damage| damage.pages.len() as u64).sum()
    }

    pub fn is_damaged(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// Returns when the group's damage was found, or `None` if it has none.
    pub fn damaged_since_ms(&self, group: GroupId) -> Option<u64> {
        self.groups.get(&group)?.since_ms
    }

    /// Returns when the group was quarantined, that is, stopped applying entries because of a
    /// damaged page. Returns `None` if it is not quarantined.
    pub fn quarantined_since_ms(&self, group: GroupId) -> Option<u64> {
        Some(self.groups.get(&group)?.quarantine?.since_ms)
    }

    /// Returns whether only a snapshot can repair the group, given the `peers` that are reachable.
    pub fn needs_snapshot(&self, group: GroupId, peers: &[NodeId]) -> bool {
        let Some(damage) = self.groups.get(&group) else { return false };
        let is_hopeless = |page: &Page| {
            page.leaf.is_none()
                || !page.is_writing && peers.iter().all(|id| page.refused_by.contains(id))
        };
        damage.quarantine.is_some_and(|quarantine| !quarantine.can_reopen)
            || damage.pages.values().any(is_hopeless)
    }

    pub fn pages_repaired(&self) -> u64 {
        self.pages_repaired
    }

    /// Forgets the group's damaged pages, because a snapshot has replaced its trees.
    pub fn on_trees_replaced(&mut self, group: GroupId, out: &mut Decisions) {
        if let Some(damage) = self.groups.get_mut(&group) {
            probe("repair/trees-replaced");
            damage.pages.clear();
            out.on_store_worker(StoreRepairJob::Examine);
        }
    }

    fn page_of(&mut self, leaf: &LostLeaf) -> Option<(u64, &mut Page)> {
        let mut pages = self.groups.get_mut(&leaf.group)?.pages.iter_mut();
        pages.find(|(_, page)| page.leaf.as_ref() == Some(leaf)).map(|(at, page)| (*at, page))
    }

    /// Takes over the store worker's list of damaged pages. Each damaged group then needs a `review`.
    pub fn on_examined(
        &mut self,
        found: Examination,
        is_hosted: impl Fn(GroupId) -> bool,
        out: &mut Decisions,
    ) {
        for DamagedPage { group, offset, .. } in found.repaired {
            self.pages_repaired += 1;
            out.report_repair(RepairEvent::PageRepaired(group, offset));
        }

        let mut before = BTreeMap::new();
        for (group, damage) in &mut self.groups {
            before.insert(*group, std::mem::take(&mut damage.pages));
        }

        for DamagedPage { group, offset, leaf, .. } in found.damaged {
            if !is_hosted(group) {
                probe("repair/page-of-departed-group-ignored");
                continue;
            }

            let known = before.get_mut(&group).and_then(|pages| pages.remove(&offset));
            let page = known.filter(|page| page.leaf == leaf).unwrap_or_else(|| {
                out.report_repair(RepairEvent::PageDamaged(group, offset));
                Page { leaf, refused_by: BTreeSet::new(), ask_at_ms: 0, is_writing: false }
            });
            self.groups.entry(group).or_default().pages.insert(offset, page);
        }
    }

    pub fn on_quarantined(
        &mut self,
        facts: &Facts,
        group: GroupId,
        can_reopen: bool,
        out: &mut Decisions,
    ) {
        let since_ms = self.quarantined_since_ms(group).unwrap_or_else(|| {
            out.report_repair(RepairEvent::Quarantined(group));
            facts.now_ms
        });

        // Give the store worker time to locate the damaged page before the first attempt to reopen
        // the group from its last checkpoint.
        let reopen_at_ms = facts.now_ms + retry_ms(facts);
        self.groups.entry(group).or_default().quarantine =
            Some(Quarantine { since_ms, can_reopen, reopen_at_ms });
        out.on_store_worker(StoreRepairJob::Examine);
    }

    /// Ends the group's quarantine.
    pub fn on_released(&mut self, facts: &Facts, subject: Subject<'_>, out: &mut Decisions) {
        let group = subject.state.id();
        if self.groups.get_mut(&group).and_then(|damage| damage.quarantine.take()).is_some() {
            out.report_repair(RepairEvent::Released(group));
            self.review(facts, subject, out);
            out.push(Decision::ReviewResync(group));
        }
    }

    /// Takes the next step in repairing the group's pages.
    pub fn review(&mut self, facts: &Facts, subject: Subject<'_>, out: &mut Decisions) {
        let group = subject.state.id();
        let now_ms = facts.now_ms;
        let Some(damage) = self.groups.get_mut(&group) else { return };
        if damage.pages.is_empty() && damage.quarantine.is_none() {
            return self.forget(group);
        }
        damage.since_ms.get_or_insert(now_ms);

        let remind_at_ms = damage.remind_at_ms.get_or_insert(now_ms + REMINDER_MS);
        if now_ms >= *remind_at_ms && !subject.is_fetching {
            *remind_at_ms = now_ms + REMINDER_MS;
            out.report_repair(RepairEvent::StillDamaged(group));
            // Check again which pages are damaged, because ordinary writes may have replaced them.
            out.on_store_worker(StoreRepairJob::Examine);
        }

        // Try to reopen a quarantined group even while some of its pages are still damaged, because
        // applying its entries may not need those pages.
        if let Some(quarantine) = &mut damage.quarantine
            && quarantine.can_reopen
            && now_ms >= quarantine.reopen_at_ms
            && !subject.is_fetching
        {
            probe("repair/reopening-requested");
            quarantine.reopen_at_ms = now_ms + 4 * retry_ms(facts);
            out.on_apply_worker(ApplyRepairJob::Reopen(group));
        }

        let peers = facts.other_replicas(subject.state);
        for leaf in damage.take_due_leaves(facts, peers.len()) {
            probe("repair/leaf-requested");
            for &peer in &peers {
                out.send_repair(peer, RepairMessage::LeafRequest(leaf.clone()));
            }
        }
    }

    /// Handles a peer's copy of a leaf, or its reply that it cannot rebuild one.
    pub fn on_leaf(
        &mut self,
        from: NodeId,
        leaf: LostLeaf,
        image: Option<Bytes>,
        out: &mut Decisions,
    ) {
        let Some((_, page)) = self.page_of(&leaf) else { return };
        match image {
            Some(_) if page.is_writing => {}
            Some(image) => {
                probe("repair/leaf-arrived");
                page.is_writing = true;
                out.on_store_worker(StoreRepairJob::Replace(leaf, image));
            }
            None => {
                probe("repair/leaf-refused-by-peer");
                page.refused_by.insert(from);
                out.push(Decision::ReviewResync(leaf.group));
            }
        }
    }

    pub fn on_leaf_replaced(
        &mut self,
        facts: &Facts,
        subject: Subject<'_>,
        leaf: &LostLeaf,
        is_written: bool,
        out: &mut Decisions,
    ) {
        let Some((offset, page)) = self.page_of(leaf) else { return };
        page.is_writing = false;
        if !is_written {
            probe("repair/leaf-not-written");
            return out.on_store_worker(StoreRepairJob::Examine);
        }

        let damage = self.groups.get_mut(&leaf.group).expect("the page was just found");
        damage.pages.remove(&offset);
        if let Some(quarantine) = &mut damage.quarantine {
            quarantine.reopen_at_ms = facts.now_ms;
        }

        self.pages_repaired += 1;
        out.report_repair(RepairEvent::PageRepaired(leaf.group, offset));
        self.review(facts, subject, out);
    }
}

impl GroupDamage {
    /// Returns the leaves that are to be requested now from the `peers` other replicas.
    fn take_due_leaves(&mut self, facts: &Facts, peers: usize) -> Vec<LostLeaf> {
        // The leaves that every peer has failed to rebuild come last, so that they delay no others.
        let is_open = |page: &Page| page.leaf.is_some() && page.refused_by.len() < peers;
        let (open, refused): (Vec<_>, Vec<_>) =
            self.pages.values_mut().partition(|page| is_open(page));

        let mut leaves = Vec::new();
        for page in open.into_iter().chain(refused).take(LEAVES_AT_ONCE) {
            if page.is_writing || facts.now_ms < page.ask_at_ms {
                continue;
            }

            let retries = if is_open(page) { 1 } else { 4 };
            page.ask_at_ms = facts.now_ms + retries * retry_ms(facts);
            leaves.extend(page.leaf.clone());
            if buggify::limit("one-leaf-per-request", false, true) {
                break;
            }
        }
        leaves
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::repair::Repair;
    use crate::core::testing::{MEMBERS, facts, root_led_by};
    use quorate_storage::btree::TreeKind;

    #[test]
    fn a_peer_that_is_connected_but_silent_does_not_hold_up_a_repair() {
        let leaf = LostLeaf {
            group: GroupId::ROOT,
            kind: TreeKind(1),
            from: Bytes::new(),
            entries: 6,
            page: 27,
            pages: 1,
            checkpoint: 25,
            crc: 0,
        };
        let refused_by = [MEMBERS[1]].into();
        let page = Page { leaf: Some(leaf), refused_by, ask_at_ms: 0, is_writing: false };
        let mut repair = Repair::new(1, Vec::new());
        repair.store.groups.entry(GroupId::ROOT).or_default().pages.insert(0, page);

        let mut facts = facts();
        let root = root_led_by(MEMBERS[1]);
        facts.host.silence.heard(MEMBERS[1]);
        assert_eq!(repair.need(&facts, &root).sources, MEMBERS[1..]);

        facts.host.silence.heard(MEMBERS[2]);
        assert_eq!(repair.need(&facts, &root).sources, [], "that peer may still rebuild the leaf");
    }

    #[test]
    fn only_a_snapshot_repairs_a_group_that_cannot_be_reopened() {
        let mut facts = facts();
        let mut out = Decisions::default();
        let mut store = StoreRepair::default();
        store.on_quarantined(&facts, GroupId::ROOT, true, &mut out);
        assert!(!store.needs_snapshot(GroupId::ROOT, &MEMBERS[1..]));

        facts.now_ms = 100;
        store.on_quarantined(&facts, GroupId::ROOT, false, &mut out);
        assert!(store.needs_snapshot(GroupId::ROOT, &MEMBERS[1..]));
        assert_eq!(store.quarantined_since_ms(GroupId::ROOT), Some(0));
    }
}
