//! The state machine of these tests: a map of strings in one tree.

use quorate_dst::world::cluster::KeyValue;
use quorate_engine::{
    ApplyContext, Bytes, GroupId, StateMachine, StorageError, Tree, View, decode, encode,
};

const TOTALS_KEY: &[u8] = b"\0";

#[derive(Debug)]
pub struct Map {
    tree: Tree,
    /// The numbers of keys and writes, and a checksum of all writes.
    totals: (u64, u64, u32),
}

#[derive(Clone, Debug)]
pub struct MapView {
    tree: View,
    pub keys: u64,
    pub writes: u64,
}

impl StateMachine for Map {
    type Command = (String, String);
    /// The number of writes so far.
    type Reply = u64;
    type View = MapView;
    type Extension = ();

    fn open(_: GroupId, mut trees: Vec<Tree>) -> Result<Map, StorageError> {
        let totals = trees[0].view().get(TOTALS_KEY)?.map(|item| decode(&item.value).unwrap());
        Ok(Map { tree: trees.remove(0), totals: totals.unwrap_or_default() })
    }

    fn apply(&mut self, (key, value): Self::Command, _: ApplyContext) -> Result<u64, StorageError> {
        let (keys, writes, sum) = self.totals;
        let mut sum = crc32fast::Hasher::new_with_initial(sum);
        [&key, &value].iter().for_each(|it| sum.update(it.as_bytes()));
        let is_new = self.tree.put(key.as_bytes(), value.into(), true)?.is_none();
        self.totals = (keys + u64::from(is_new), writes + 1, sum.finalize());
        self.tree.put(TOTALS_KEY, encode(&self.totals).into(), true)?;
        Ok(writes + 1)
    }

    fn view(&self) -> MapView {
        MapView { tree: self.tree.view(), keys: self.totals.0, writes: self.totals.1 }
    }
    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.tree]
    }
    fn state_hash(&self) -> u64 {
        self.totals.2.into()
    }
}

impl KeyValue for Map {
    type Machine = Map;

    fn put(key: &str, value: &str) -> (String, String) {
        (key.into(), value.into())
    }
    fn get(view: &MapView, key: &str) -> Option<Bytes> {
        view.tree.get(key.as_bytes()).unwrap().map(|item| item.value)
    }
}
