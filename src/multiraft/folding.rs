//! Something for each group, of which only what is in use takes its full size.
//!
//! What a group at rest knows can be said in a few numbers: it is *folded* into them. Whoever asks for it gets it
//! unfolded and cannot tell; it stays so until the next `fold`. Groups are always gone through in ascending order.

use crate::types::GroupId;
use crate::types::map::Map;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Index;

/// What can be folded.
pub trait Unfold {
    type Folded: Debug;
    fn unfold(group: GroupId, folded: &Self::Folded) -> Self;
}

/// At least one of the two; `whole` is the newer.
#[derive(Debug)]
struct Entry<T: Unfold> {
    whole: OnceCell<Box<T>>,
    folded: Option<Box<T::Folded>>,
}

impl<T: Unfold> Entry<T> {
    #[cold]
    fn unfolded(&self, group: GroupId) -> T {
        T::unfold(group, self.folded.as_ref().expect("what is not whole is folded"))
    }

    fn whole(&self, group: GroupId, unfolded: &RefCell<BTreeSet<GroupId>>) -> &T {
        self.whole.get_or_init(|| {
            unfolded.borrow_mut().insert(group);
            Box::new(self.unfolded(group))
        })
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Folding<T: Unfold> {
    entries: Map<GroupId, Entry<T>>,
    ascending: Vec<GroupId>,
    unfolded: RefCell<BTreeSet<GroupId>>,
}

impl<T: Unfold> Default for Folding<T> {
    fn default() -> Folding<T> {
        Folding { entries: Map::default(), ascending: Vec::new(), unfolded: RefCell::default() }
    }
}

impl<T: Unfold> Folding<T> {
    pub fn insert(&mut self, group: GroupId, value: T) {
        let Err(at) = self.ascending.binary_search(&group) else {
            panic!("group {group} was added twice")
        };
        self.ascending.insert(at, group);
        self.unfolded.get_mut().insert(group);
        self.entries.insert(group, Entry { whole: Box::new(value).into(), folded: None });
    }

    pub fn remove(&mut self, group: &GroupId) -> Option<T> {
        let mut entry = self.entries.remove(group)?;
        self.ascending.retain(|other| other != group);
        self.unfolded.get_mut().remove(group);
        Some(entry.whole.take().map_or_else(|| entry.unfolded(*group), |whole| *whole))
    }

    pub fn contains_key(&self, group: &GroupId) -> bool {
        self.entries.contains_key(group)
    }

    pub fn keys(&self) -> std::slice::Iter<'_, GroupId> {
        self.ascending.iter()
    }

    pub fn get(&self, group: &GroupId) -> Option<&T> {
        Some(self.entries.get(group)?.whole(*group, &self.unfolded))
    }

    pub fn get_mut(&mut self, group: &GroupId) -> Option<&mut T> {
        let entry = self.entries.get_mut(group)?;
        entry.whole(*group, &self.unfolded);
        entry.whole.get_mut().map(Box::as_mut)
    }

    /// For whoever looks at many: what is folded stays so.
    pub fn peek<R>(&self, group: GroupId, look: impl FnOnce(&T) -> R) -> Option<R> {
        let entry = self.entries.get(&group)?;
        Some(match entry.whole.get() {
            Some(whole) => look(whole),
            None => look(&entry.unfolded(group)),
        })
    }

    /// Those that are not folded, among them all that have anything under way.
    pub fn unfolded(&self) -> impl Iterator<Item = (&GroupId, &T)> {
        self.keys().filter_map(|group| Some((group, &**self.entries[group].whole.get()?)))
    }

    /// Folds those of which `fold` makes something. It is not asked about those that are folded already.
    pub fn fold(&mut self, mut fold: impl FnMut(GroupId, &T) -> Option<T::Folded>) {
        self.unfolded.get_mut().retain(|group| {
            let entry = self.entries.get_mut(group).expect("who is removed is forgotten");
            entry.folded = fold(*group, entry.whole.get().expect("it is unfolded")).map(Box::new);
            if entry.folded.is_some() {
                entry.whole.take();
            }
            entry.folded.is_none()
        });
    }
}

impl<T: Unfold> Index<&GroupId> for Folding<T> {
    type Output = T;
    fn index(&self, group: &GroupId) -> &T {
        self.get(group).expect("a group of this member")
    }
}
