//! This member's replicas, each in one state.
//!
//! ```text
//!                 ┌────── Loading ◄────── Evicted
//!                 ▼                          ▲
//!   created ──► Loaded ──────────────────────┘
//!               ▲ │  ▲ │
//!               │ ▼  │ ▼
//!              Lent  Quarantined
//! ```
//!
//! A loan or a load that hangs or fails leads to `Quarantined` too, and one that returns late leads back.
//! A group can be removed in any state in which no thread works on it.

use super::batch::AppliedEntry;
use super::group::GroupState;
use super::quarantine::Quarantine;
use crate::StateMachine;
use crate::cluster::state::ClusterState;
use crate::types::{GroupId, LogIndex};
use quorate_storage::btree::Tree;
use quorate_storage::types::group_map::GroupMap;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug)]
pub(super) enum Group<M: StateMachine> {
    Loaded(Box<GroupState<M>>),
    /// A `Loan` has the state.
    Lent,
    /// The state is only in the store's newest checkpoint.
    Evicted,
    /// A `Load` opens that.
    Loading,
    Quarantined(Box<Quarantined<M>>),
}

/// What remains of a group whose state machine was dropped.
#[derive(Debug)]
pub(super) struct Quarantined<M: StateMachine> {
    pub quarantine: Quarantine,
    /// An empty state that stands in for the group's real state, if the real state could not be
    /// opened at startup. Like the empty state of a new replica, it is never served to clients.
    pub placeholder: Option<Box<GroupState<M>>>,
    pub deferred: Vec<AppliedEntry<M>>,
    pub replay: Option<Replay<M>>,
}

/// A state that is being rebuilt from the last checkpoint and the log.
#[derive(Debug)]
pub(super) struct Replay<M: StateMachine> {
    pub state: Box<GroupState<M>>,
    /// For the root group, the cluster's state and its tree.
    pub root: Option<(Arc<ClusterState>, Tree)>,
}

#[derive(Debug)]
pub(super) struct Groups<M: StateMachine> {
    all: GroupMap<Group<M>>,
    // The rest follows from `all`. It keeps a checkpoint from walking over the evicted groups.
    in_memory: BTreeSet<GroupId>,
    quarantined: BTreeSet<GroupId>,
    lent: usize,
    loading: usize,
}

impl<M: StateMachine> Groups<M> {
    pub fn new() -> Groups<M> {
        Groups {
            all: GroupMap::default(),
            in_memory: BTreeSet::new(),
            quarantined: BTreeSet::new(),
            lent: 0,
            loading: 0,
        }
    }

    /// Gives the group a new state, and returns its old one.
    pub fn set(&mut self, group: GroupId, state: Group<M>) -> Option<Group<M>> {
        let old = self.remove(group);
        self.lent += usize::from(matches!(state, Group::Lent));
        self.loading += usize::from(matches!(state, Group::Loading));
        match state {
            Group::Loaded(_) | Group::Lent => _ = self.in_memory.insert(group),
            Group::Quarantined(_) => _ = self.quarantined.insert(group),
            Group::Evicted | Group::Loading => {}
        }

        self.all.insert(group, state);
        old
    }

    pub fn remove(&mut self, group: GroupId) -> Option<Group<M>> {
        let old = self.all.remove(&group)?;
        self.lent -= usize::from(matches!(old, Group::Lent));
        self.loading -= usize::from(matches!(old, Group::Loading));
        self.in_memory.remove(&group);
        self.quarantined.remove(&group);
        Some(old)
    }

    /// Takes a loaded group's state. This and `put_back` run for every batch, and touch no index.
    pub fn lend(&mut self, group: GroupId) -> Option<Box<GroupState<M>>> {
        let place = self.all.get_mut(&group)?;
        match std::mem::replace(place, Group::Lent) {
            Group::Loaded(state) => {
                self.lent += 1;
                Some(state)
            }
            other => {
                *place = other;
                None
            }
        }
    }

    pub fn put_back(&mut self, state: Box<GroupState<M>>) {
        let place = self.all.get_mut(&state.group).expect("a lent group stays");
        assert!(matches!(place, Group::Lent), "a loan ends once");
        *place = Group::Loaded(state);
        self.lent -= 1;
    }

    pub fn assert_none_is_lent(&self) {
        assert!(
            self.lent + self.loading == 0,
            "a step that concerns all groups runs while one is lent"
        );
    }

    pub fn get(&self, group: GroupId) -> Option<&Group<M>> {
        self.all.get(&group)
    }

    /// Returns the groups from `first` on, in ascending order.
    pub fn iter_from(&self, first: GroupId) -> impl Iterator<Item = (GroupId, &Group<M>)> {
        self.all.iter_from(first).map(|(group, state)| (*group, state))
    }

    pub fn iter(&self) -> impl Iterator<Item = (GroupId, &Group<M>)> {
        self.iter_from(GroupId::default())
    }

    pub fn loaded(&self, group: GroupId) -> Option<&GroupState<M>> {
        match self.all.get(&group)? {
            Group::Loaded(state) => Some(state),
            _ => None,
        }
    }

    pub fn loaded_mut(&mut self, group: GroupId) -> Option<&mut GroupState<M>> {
        match self.all.get_mut(&group)? {
            Group::Loaded(state) => Some(state),
            _ => None,
        }
    }

    pub fn all_loaded(&self) -> impl Iterator<Item = &GroupState<M>> {
        self.in_memory.iter().filter_map(|group| self.loaded(*group))
    }

    pub fn all_loaded_mut(&mut self) -> impl Iterator<Item = &mut GroupState<M>> {
        self.all.iter_mut().filter_map(|(_, group)| match group {
            Group::Loaded(state) => Some(&mut **state),
            _ => None,
        })
    }

    pub fn loaded_count(&self) -> usize {
        self.in_memory.len() - self.lent
    }

    /// Returns the groups that are loaded or lent.
    pub fn in_memory(&self) -> &BTreeSet<GroupId> {
        &self.in_memory
    }

    /// A group counts as evicted until its load has ended.
    pub fn is_evicted(&self, group: GroupId) -> bool {
        matches!(self.get(group), Some(Group::Evicted | Group::Loading))
    }

    pub fn quarantined(&self, group: GroupId) -> Option<&Quarantined<M>> {
        match self.all.get(&group)? {
            Group::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    pub fn quarantined_mut(&mut self, group: GroupId) -> Option<&mut Quarantined<M>> {
        match self.all.get_mut(&group)? {
            Group::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    pub fn all_quarantined(&self) -> &BTreeSet<GroupId> {
        &self.quarantined
    }

    /// Returns the index of the state that the readers of a loaded or quarantined group have.
    pub fn published(&self, group: GroupId) -> Option<LogIndex> {
        match self.get(group)? {
            Group::Loaded(state) => Some(state.meta.applied),
            Group::Quarantined(quarantined) => Some(quarantined.quarantine.published),
            Group::Lent | Group::Evicted | Group::Loading => None,
        }
    }
}
