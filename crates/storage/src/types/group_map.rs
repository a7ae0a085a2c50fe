//! An ordered map from Raft groups to values, in which a lookup is two array accesses.
//!
//! Group IDs are assigned in sequence, so their low bits rarely collide. A removed key keeps its place
//! for a while, which makes it cheap to take a value out and put it back.

use super::GroupId;

#[derive(Debug)]
pub struct GroupMap<T> {
    /// In ascending order.
    entries: Vec<(GroupId, Option<T>)>,
    /// Where the key with these low bits probably is. The length is 0 or a power of two.
    hints: Vec<u32>,
    len: usize,
}

impl<T> Default for GroupMap<T> {
    fn default() -> GroupMap<T> {
        GroupMap { entries: Vec::new(), hints: Vec::new(), len: 0 }
    }
}

impl<T> GroupMap<T> {
    #[inline]
    fn position(&self, group: &GroupId) -> Option<usize> {
        let hint = *self.hints.get(group.0 as usize & self.hints.len().wrapping_sub(1))? as usize;
        if self.entries[hint].0 == *group { Some(hint) } else { self.search(group) }
    }

    #[cold]
    fn search(&self, group: &GroupId) -> Option<usize> {
        self.entries.binary_search_by_key(group, |(key, _)| *key).ok()
    }

    #[cold]
    fn add_key(&mut self, group: GroupId) -> usize {
        let is_full = self.entries.len() >= self.hints.len();
        if is_full {
            self.entries.retain(|(_, value)| value.is_some());
            self.hints = vec![0; (2 * self.len + 1).next_power_of_two()];
        }

        let at = self.entries.partition_point(|(key, _)| *key < group);
        self.entries.insert(at, (group, None));

        // The insertion has moved the later keys. After a rebuild, no key has a hint.
        let mask = self.hints.len() - 1;
        let first_moved = if is_full { 0 } else { at };
        for moved in first_moved..self.entries.len() {
            self.hints[self.entries[moved].0.0 as usize & mask] = moved as u32;
        }
        at
    }

    /// Returns the group's place, which the caller must fill.
    #[inline]
    fn occupy(&mut self, group: GroupId) -> &mut Option<T> {
        let at = self.position(&group).unwrap_or_else(|| self.add_key(group));
        self.len += usize::from(self.entries[at].1.is_none());
        &mut self.entries[at].1
    }

    pub fn insert(&mut self, group: GroupId, value: T) {
        *self.occupy(group) = Some(value);
    }
    pub fn get_or_default(&mut self, group: GroupId) -> &mut T
    where
        T: Default,
    {
        self.occupy(group).get_or_insert_default()
    }
    pub fn remove(&mut self, group: &GroupId) -> Option<T> {
        let at = self.position(group)?;
        let value = self.entries[at].1.take()?;
        self.len -= 1;
        Some(value)
    }
    #[inline]
    pub fn get(&self, group: &GroupId) -> Option<&T> {
        self.entries[self.position(group)?].1.as_ref()
    }
    #[inline]
    pub fn get_mut(&mut self, group: &GroupId) -> Option<&mut T> {
        let at = self.position(group)?;
        self.entries[at].1.as_mut()
    }
    pub fn contains_key(&self, group: &GroupId) -> bool {
        self.get(group).is_some()
    }
    pub fn len(&self) -> usize {
        self.len
    }
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
    pub fn iter(&self) -> impl Iterator<Item = (&GroupId, &T)> {
        self.iter_from(GroupId(0))
    }
    pub fn iter_from(&self, first: GroupId) -> impl Iterator<Item = (&GroupId, &T)> {
        let rest = &self.entries[self.entries.partition_point(|(key, _)| *key < first)..];
        rest.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)))
    }
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&GroupId, &mut T)> {
        self.entries.iter_mut().filter_map(|(key, value)| Some((&*key, value.as_mut()?)))
    }
    pub fn keys(&self) -> impl Iterator<Item = &GroupId> {
        self.iter().map(|(key, _)| key)
    }
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, value)| value)
    }
}

impl<T> std::ops::Index<&GroupId> for GroupMap<T> {
    type Output = T;
    fn index(&self, group: &GroupId) -> &T {
        self.get(group).expect("a known group")
    }
}

impl<T> FromIterator<(GroupId, T)> for GroupMap<T> {
    fn from_iter<I: IntoIterator<Item = (GroupId, T)>>(entries: I) -> GroupMap<T> {
        let mut map = GroupMap::default();
        entries.into_iter().for_each(|(group, value)| map.insert(group, value));
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_raft::types::prng::Prng;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_like_an_ordered_map_with_dense_and_colliding_keys() {
        for stride in [1, 7, 1 << 20] {
            let (mut map, mut model, mut rng) =
                (GroupMap::default(), BTreeMap::new(), Prng::new(1));
            for step in 0..3_000 {
                let group = GroupId((step / 20 + rng.below(30)) * stride);
                assert_eq!(map.get(&group), model.get(&group));
                if rng.chance(1, 3) {
                    map.insert(group, step);
                    model.insert(group, step);
                } else {
                    assert_eq!(map.remove(&group), model.remove(&group));
                }
                assert!(map.iter_from(group).eq(model.range(group..)) && map.iter().eq(&model));
                assert_eq!(map.len(), model.len());
            }
        }
    }
}
