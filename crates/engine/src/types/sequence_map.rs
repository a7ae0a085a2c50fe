//! A map for keys that are handed out in ascending order and removed soon afterwards, such as the
//! tokens of requests.
//!
//! A hash map would scatter such keys, so that each access misses the CPU's cache. Here consecutive
//! keys are neighbours in memory. Iteration order depends only on the operations performed.

use quorate_storage::types::map::Map;

const SLOTS_MIN: usize = 16;

#[derive(Debug)]
pub(crate) struct SequenceMap<V> {
    /// A key's slot is its remainder by the length, which is 0 or a power of two.
    slots: Vec<Option<(u64, V)>>,
    /// The entries whose slot was taken when they were inserted.
    others: Map<u64, V>,
    len: usize,
}

impl<V> Default for SequenceMap<V> {
    fn default() -> SequenceMap<V> {
        SequenceMap { slots: Vec::new(), others: Map::default(), len: 0 }
    }
}

impl<V> SequenceMap<V> {
    #[inline]
    fn place(&self, key: u64) -> usize {
        key as usize & self.slots.len().wrapping_sub(1)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn get(&self, key: &u64) -> Option<&V> {
        match self.slots.get(self.place(*key))? {
            Some((found, value)) if found == key => Some(value),
            _ => self.others.get(key),
        }
    }

    #[inline]
    pub fn get_mut(&mut self, key: &u64) -> Option<&mut V> {
        let place = self.place(*key);
        match self.slots.get_mut(place)? {
            Some((found, value)) if found == key => Some(value),
            _ => self.others.get_mut(key),
        }
    }

    pub fn contains_key(&self, key: &u64) -> bool {
        self.get(key).is_some()
    }

    /// Inserts a key, which must not be present.
    #[inline]
    pub fn insert(&mut self, key: u64, value: V) {
        debug_assert!(!self.contains_key(&key), "{key} is inserted twice");
        if 2 * self.len >= self.slots.len() {
            self.grow();
        }
        self.len += 1;
        let place = self.place(key);
        match &mut self.slots[place] {
            Some(_) => drop(self.others.insert(key, value)),
            free => *free = Some((key, value)),
        }
    }

    #[cold]
    fn grow(&mut self) {
        let old = std::mem::take(self);
        self.slots.resize_with((2 * old.slots.len()).max(SLOTS_MIN), || None);
        old.into_entries().for_each(|(key, value)| self.insert(key, value));
    }

    #[inline]
    pub fn remove(&mut self, key: &u64) -> Option<V> {
        let place = self.place(*key);
        let value = match self.slots.get_mut(place)?.take_if(|(found, _)| found == key) {
            Some((_, value)) => value,
            None => self.others.remove(key)?,
        };
        self.len -= 1;
        Some(value)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u64, &V)> {
        self.slots.iter().flatten().map(|(key, value)| (key, value)).chain(&self.others)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn into_entries(self) -> impl Iterator<Item = (u64, V)> {
        self.slots.into_iter().flatten().chain(self.others)
    }

    /// Frees the memory of an empty map that has grown beyond `capacity`.
    pub fn shrink_if_empty(&mut self, capacity: usize) {
        if self.is_empty() && self.slots.len() > capacity {
            *self = SequenceMap::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_like_a_map_although_keys_collide() {
        let key = (0..40_u64, 0..4_u64).prop_map(|(low, high)| high << 40 | low);
        let check = |keys: Vec<u64>| {
            let (mut map, mut model) = (SequenceMap::default(), BTreeMap::new());
            for (value, key) in keys.into_iter().enumerate() {
                prop_assert_eq!(map.get(&key), model.get(&key));
                prop_assert_eq!(map.get_mut(&key), model.get_mut(&key));
                let removed = map.remove(&key);
                prop_assert_eq!(removed, model.remove(&key));
                if removed.is_none() {
                    map.insert(key, value);
                    model.insert(key, value);
                }
                map.shrink_if_empty(0);
                prop_assert_eq!(map.len(), model.len());
            }
            prop_assert_eq!(BTreeMap::from_iter(map.iter()), BTreeMap::from_iter(&model));
            prop_assert_eq!(BTreeMap::from_iter(map.into_entries()), model);
            Ok(())
        };
        let keys = proptest::collection::vec(key, 0..300);
        proptest::test_runner::TestRunner::deterministic().run(&keys, check).unwrap();
    }
}
