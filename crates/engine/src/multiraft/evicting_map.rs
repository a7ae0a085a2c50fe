//! A per-group map that keeps the values of idle groups in a compact form.
//!
//! The state of a quiesced group can be reduced to a few numbers, such as its term and log indexes.
//! `evict` replaces the group's full value with that compact form, and the next access rebuilds
//! (loads) the full value. Iteration is always in ascending order of group ID.

use crate::types::GroupId;
use quorate_storage::types::group_map::GroupMap;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Index;

/// A value that can be rebuilt from a compact form.
pub trait Evictable {
    /// The compact form that is kept while the value is evicted.
    type Evicted: Debug;
    /// Rebuilds the full value from its compact form.
    fn load(group: GroupId, evicted: &Self::Evicted) -> Self;
}

/// One group's value, in its full form (`whole`) or its compact form (`evicted`). Loading sets
/// `whole` without clearing `evicted`, so `whole` takes precedence when both are set.
#[derive(Debug)]
struct Entry<T: Evictable> {
    whole: OnceCell<Box<T>>,
    evicted: Option<Box<T::Evicted>>,
}

impl<T: Evictable> Entry<T> {
    #[cold]
    fn loaded(&self, group: GroupId) -> T {
        T::load(group, self.evicted.as_ref().expect("a value is loaded or evicted"))
    }

    #[inline]
    fn whole(&self, group: GroupId, loaded: &RefCell<BTreeSet<GroupId>>) -> &T {
        self.whole.get_or_init(|| {
            loaded.borrow_mut().insert(group);
            Box::new(self.loaded(group))
        })
    }
}

/// A map from groups to values, which evicts values to a compact form and loads them on access.
#[derive(Debug)]
pub struct EvictingMap<T: Evictable> {
    entries: GroupMap<Entry<T>>,
    ascending: Vec<GroupId>,
    loaded: RefCell<BTreeSet<GroupId>>,
}

impl<T: Evictable> Default for EvictingMap<T> {
    fn default() -> EvictingMap<T> {
        EvictingMap {
            entries: GroupMap::default(),
            ascending: Vec::new(),
            loaded: RefCell::default(),
        }
    }
}

impl<T: Evictable> EvictingMap<T> {
    /// Inserts a loaded value. Panics if the group is already present.
    pub fn insert(&mut self, group: GroupId, value: T) {
        let Err(at) = self.ascending.binary_search(&group) else {
            panic!("group {group} was added twice")
        };
        self.ascending.insert(at, group);
        self.loaded.get_mut().insert(group);
        self.entries.insert(group, Entry { whole: Box::new(value).into(), evicted: None });
    }

    /// Removes the group and returns its full value.
    pub fn remove(&mut self, group: &GroupId) -> Option<T> {
        let mut entry = self.entries.remove(group)?;
        self.ascending.retain(|other| other != group);
        self.loaded.get_mut().remove(group);
        Some(entry.whole.take().map_or_else(|| entry.loaded(*group), |whole| *whole))
    }

    /// Returns whether the group is present, without loading its value.
    #[inline]
    pub fn contains_key(&self, group: &GroupId) -> bool {
        self.entries.contains_key(group)
    }

    /// Returns all groups in ascending order, including evicted ones.
    pub fn keys(&self) -> std::slice::Iter<'_, GroupId> {
        self.ascending.iter()
    }

    /// Returns the group's value, loading it if it is evicted.
    #[inline]
    pub fn get(&self, group: &GroupId) -> Option<&T> {
        Some(self.entries.get(group)?.whole(*group, &self.loaded))
    }

    /// Returns the group's value mutably, loading it if it is evicted.
    #[inline]
    pub fn get_mut(&mut self, group: &GroupId) -> Option<&mut T> {
        let entry = self.entries.get_mut(group)?;
        entry.whole(*group, &self.loaded);
        entry.whole.get_mut().map(Box::as_mut)
    }

    /// Calls `look` on the group's value, but leaves an evicted value evicted. Use it to scan many
    /// groups.
    pub fn peek<R>(&self, group: GroupId, look: impl FnOnce(&T) -> R) -> Option<R> {
        let entry = self.entries.get(&group)?;
        Some(match entry.whole.get() {
            Some(whole) => look(whole),
            None => look(&entry.loaded(group)),
        })
    }

    /// Returns the groups that are not evicted, with their values. Only idle groups are evicted, so
    /// this includes every group with work in progress.
    pub fn loaded(&self) -> impl Iterator<Item = (&GroupId, &T)> {
        self.keys().filter_map(|group| Some((group, &**self.entries[group].whole.get()?)))
    }

    /// Calls `evict` on each loaded value, and evicts those for which it returns a compact form.
    pub fn evict(&mut self, mut evict: impl FnMut(GroupId, &T) -> Option<T::Evicted>) {
        self.loaded.get_mut().retain(|group| {
            let entry = self.entries.get_mut(group).expect("every loaded group has an entry");
            entry.evicted =
                evict(*group, entry.whole.get().expect("the value is loaded")).map(Box::new);
            if entry.evicted.is_some() {
                entry.whole.take();
            }
            entry.evicted.is_none()
        });
    }
}

impl<T: Evictable> Index<&GroupId> for EvictingMap<T> {
    type Output = T;
    #[inline]
    fn index(&self, group: &GroupId) -> &T {
        self.get(group).expect("a group of this member")
    }
}
