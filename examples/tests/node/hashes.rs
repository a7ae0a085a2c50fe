//! The engine compares the replicas of a state machine that has no `state_hash`.
#![expect(clippy::disallowed_types, reason = "the order of a hash map must raise no alarm")]

use crate::harness::*;
use quorate_dst::Machine;
use quorate_engine::{
    ApplyContext, Config, Group, InMemory, LoadError, LogIndex, MemoryMachine, Node, OpenContext,
    RequestError, StateMachine, StorageError, Tree, decode, encode,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The settings of one member.
#[derive(Clone, Default)]
struct Quirks {
    /// Makes a command count for the next key.
    is_off_by_one: Arc<AtomicBool>,
    own_hash: Arc<AtomicU64>,
}

/// Counts how often each key was proposed.
#[derive(Default)]
struct Counts<const IS_ENCODED: bool> {
    counts: HashMap<u8, u8>,
    quirks: Quirks,
}

impl<const IS_ENCODED: bool> MemoryMachine for Counts<IS_ENCODED> {
    type Command = Vec<u8>;
    type Reply = ();

    fn init(&mut self, context: &OpenContext) -> Result<(), LoadError> {
        self.quirks = context.values.get().cloned()?;
        Ok(())
    }

    fn apply(&mut self, keys: Vec<u8>) {
        let offset = u8::from(self.quirks.is_off_by_one.load(Relaxed));
        keys.into_iter().for_each(|key| *self.counts.entry(key + offset).or_default() += 1);
    }

    fn save(&self) -> Vec<u8> {
        match IS_ENCODED {
            true => encode(&self.counts),
            false => self.counts.iter().flat_map(|(key, count)| [*key, *count]).collect(),
        }
    }

    fn load(bytes: &[u8]) -> Result<Self, LoadError> {
        let counts = match IS_ENCODED {
            true => decode(bytes)?,
            false => bytes.chunks(2).map(|pair| (pair[0], pair[1])).collect(),
        };
        Ok(Counts { counts, quirks: Quirks::default() })
    }

    fn state_hash(&self) -> u64 {
        self.quirks.own_hash.load(Relaxed)
    }
}

/// Keeps `Counts` in a field, and writes them to its tree only when it is flushed.
struct Cached {
    state: Counts<true>,
    tree: Tree,
}

impl std::fmt::Debug for Cached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.tree.fmt(f)
    }
}

impl StateMachine for Cached {
    type Command = Vec<u8>;
    type Reply = ();
    type View = ();
    type Extension = ();

    fn open_with(context: &OpenContext, mut trees: Vec<Tree>) -> Result<Cached, StorageError> {
        let tree = trees.remove(0);
        let saved = tree.get(b"counts")?.map(|item| Counts::load(&item.value).unwrap());
        let mut state = saved.unwrap_or_default();
        state.init(context).unwrap();
        Ok(Cached { state, tree })
    }

    fn apply(&mut self, keys: Vec<u8>, _: ApplyContext) -> Result<(), StorageError> {
        self.state.apply(keys);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.tree.put(b"counts", self.state.save().into(), true).map(drop)
    }

    fn view(&self) {}

    fn trees(&mut self) -> Vec<&mut Tree> {
        vec![&mut self.tree]
    }
}

trait Counter: Machine<Command = Vec<u8>, Reply = ()> {}
impl<M: Machine<Command = Vec<u8>, Reply = ()>> Counter for M {}

struct Cluster<M: Counter> {
    nodes: Vec<Node<M>>,
    configs: Vec<Config>,
    quirks: [Quirks; 3],
    _dir: TempDir,
}

impl<M: Counter> Cluster<M> {
    async fn start(name: &str, is_finalized: bool) -> Cluster<M> {
        let dir = TempDir::new(name);
        let mut configs = dir.configs(&[(); 3].map(|()| free_url()));
        let quirks: [Quirks; 3] = Default::default();
        for (config, quirks) in configs.iter_mut().zip(&quirks) {
            config.context.insert(quirks.clone());
            config.auto_finalize_upgrade = is_finalized;
        }

        let nodes = start_all_of::<M>(&configs).await;
        settle(async || nodes[0].create_group("counts").await).await.unwrap();
        Cluster { nodes, configs, quirks, _dir: dir }
    }

    async fn group(&self, member: usize) -> Group<M> {
        settle(async || self.nodes[member].group("counts").await).await.unwrap()
    }

    /// Returns the index at which `member` has applied all commands.
    async fn index(&self, member: usize) -> Result<LogIndex, RequestError> {
        let group = self.group(member).await;
        settle(async || group.read_indexed().await.map(|view| view.index())).await
    }

    /// Proposes a command, and returns the index of its entry once every member has applied that.
    async fn count(&self, keys: impl IntoIterator<Item = u8>) -> LogIndex {
        let (group, keys) = (self.group(0).await, Vec::from_iter(keys));
        let mut commands = group.commands_after(self.index(0).await.unwrap());
        settle(async || group.propose(keys.clone()).await).await.unwrap();

        for member in 0..3 {
            let _ = self.index(member).await;
        }
        commands.next().await.unwrap().0
    }

    /// Proposes a command, and checks that the replicas are found equal afterwards.
    async fn check_equal(&self) {
        let index = self.count(0..50).await;
        let is_hashed = async || (self.index(0).await.unwrap() > index).then_some(());
        WAIT.until_async("the replicas are hashed", is_hashed).await;

        // A leader sends a snapshot only while the replicas agree.
        let group = self.group(2).await;
        tokio::time::timeout(PATIENCE, group.discard_replica()).await.unwrap().unwrap();
        for node in &self.nodes {
            assert!(node.metrics().await.unwrap().contains("hash_mismatches_total 0\n"));
        }
    }

    /// Lets member 1 count another key than the others, and waits until it refuses reads.
    async fn check_difference_is_found(&self, key: u8) {
        self.quirks[1].is_off_by_one.store(true, Relaxed);
        self.count([key]).await;
        self.quirks[1].is_off_by_one.store(false, Relaxed);
        self.await_refusal().await;
    }

    async fn await_refusal(&self) {
        let refusal = WAIT.until_async("it refuses", async || self.index(1).await.err()).await;
        assert_eq!(refusal, RequestError::Diverged);
        self.index(0).await.unwrap();
    }

    async fn restart(&mut self, member: usize) {
        self.nodes[member].shutdown().await.unwrap();
        self.nodes[member] = Node::start(self.configs[member].clone()).await.unwrap();
    }
}

async fn only_a_real_difference_is_found<M: Counter>(name: &str, key: u8) {
    let mut cluster = Cluster::<M>::start(name, true).await;
    cluster.check_equal().await;
    cluster.restart(1).await;
    cluster.check_equal().await;

    cluster.check_difference_is_found(key).await;
    cluster.group(1).await.discard_replica().await.unwrap();
    cluster.index(1).await.unwrap();
    stop_all(cluster.nodes).await;
}

/// The two states have the same bytes, in another order.
#[tokio::test]
async fn an_encoded_state_in_memory_is_compared() {
    only_a_real_difference_is_found::<InMemory<Counts<true>>>("hash-encoded", 7).await;
}

#[tokio::test]
async fn a_state_in_an_unknown_format_is_compared() {
    only_a_real_difference_is_found::<InMemory<Counts<false>>>("hash-unknown", 99).await;
}

#[tokio::test]
async fn a_state_in_trees_is_compared() {
    only_a_real_difference_is_found::<Cached>("hash-trees", 99).await;
}

#[tokio::test]
async fn a_difference_from_before_the_upgrade_is_found_once_that_is_finalized() {
    let cluster = Cluster::<Cached>::start("hash-upgrade", false).await;
    cluster.quirks[1].is_off_by_one.store(true, Relaxed);
    cluster.count([7]).await;

    let finalize = async || cluster.nodes[0].finalize_upgrade().await.ok();
    WAIT.until_async("the upgrade is finalized", finalize).await;
    cluster.await_refusal().await;
    stop_all(cluster.nodes).await;
}

#[tokio::test]
async fn a_hash_of_the_application_takes_over_one_member_at_a_time() {
    let cluster = Cluster::<InMemory<Counts<true>>>::start("hash-own", true).await;
    cluster.check_difference_is_found(7).await;

    // A constant turns the comparison off.
    for quirks in &cluster.quirks {
        quirks.own_hash.store(1, Relaxed);
        cluster.count([]).await;
    }
    WAIT.until_async("it serves again", async || cluster.index(1).await.ok()).await;
    stop_all(cluster.nodes).await;
}
