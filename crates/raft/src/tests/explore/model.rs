//! The states and transitions of a scenario.
//!
//! Every node state, message and history of safety events gets a number when it first occurs, and a
//! `State` consists of such numbers. Each step of a node runs once on the real replica, and is then
//! looked up.

use super::scenarios::{Scenario, Size};
use crate::tests::cluster::{Commit, Node};
use crate::tests::safety::{Event, Safety};
use crate::tests::scripts::{Script, describe};
use crate::types::{Message, MessageBody, NodeId};
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

const NODES_MAX: usize = 5;
const LIMITS_MAX: usize = 8;
/// The size of each node's set of messages, in 64-bit words.
const INBOX_WORDS: usize = 4;

/// Returns the result of `run`, or the message with which it panics.
pub fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().map_or("a panic", |text| text).to_string(),
    })
}

/// A fast hasher for keys that are one `u64`.
#[derive(Default)]
pub struct WordHasher(u64);

impl Hasher for WordHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("the key is a u64");
    }
    fn write_u64(&mut self, word: u64) {
        let product = u128::from(word) * 0x9e37_79b9_7f4a_7c15;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Collects the bytes that `Hash` produces. For derived implementations they identify the value.
struct Identity(Vec<u8>);

impl Hasher for Identity {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }
    fn write_u64(&mut self, mut word: u64) {
        // Nearly all numbers are small, so a variable-length encoding saves most of the memory.
        while word >= 0x80 {
            self.0.push(word as u8 | 0x80);
            word >>= 7;
        }
        self.0.push(word as u8);
    }
    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }
    fn finish(&self) -> u64 {
        unreachable!("only the bytes are used");
    }
}

/// Numbers distinct values in the order in which they first occur.
struct Numbering<T> {
    values: Vec<T>,
    numbers: HashMap<Vec<u8>, u32, BuildHasherDefault<DefaultHasher>>,
}

impl<T: Hash> Numbering<T> {
    fn new() -> Numbering<T> {
        Numbering { values: Vec::new(), numbers: HashMap::default() }
    }

    fn number(&mut self, value: T) -> u32 {
        let mut identity = Identity(Vec::new());
        value.hash(&mut identity);
        *self.numbers.entry(identity.0).or_insert_with(|| {
            self.values.push(value);
            self.values.len() as u32 - 1
        })
    }
}

/// The messages in flight to one node, as a bit set indexed by message number.
type Inbox = [u64; INBOX_WORDS];

/// A state of the whole cluster. The arrays are indexed by the node's ID minus one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct State {
    nodes: [u32; NODES_MAX],
    inboxes: [Inbox; NODES_MAX],
    history: u32,
    /// How often each of the scenario's limited commands has run.
    used: [u8; LIMITS_MAX],
}

impl State {
    /// Returns a 64-bit hash of everything but the messages in flight. Among 10^7 such hashes, the
    /// chance that any two collide, so that a state may be skipped, is about 1 in 370,000.
    pub fn fingerprint(&self) -> u64 {
        let mut hash = u64::from_le_bytes(self.used) ^ 0x243f_6a88_85a3_08d3;
        let mut add = |word: u64| {
            // The mixing step is a bijection of `hash`, so it loses nothing of the words added
            // earlier.
            hash = (hash ^ hash >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
            hash = (hash ^ hash >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93) ^ word;
        };
        add(self.history.into());
        self.nodes.iter().for_each(|node| add((*node).into()));
        hash
    }

    pub fn in_flight(&self) -> InFlight {
        InFlight(self.inboxes)
    }

    /// Returns true if this state is `earlier` with more messages in flight.
    pub fn only_adds_messages_to(&self, earlier: &State) -> bool {
        (self.nodes, self.history, self.used) == (earlier.nodes, earlier.history, earlier.used)
            && self.in_flight().includes(&earlier.in_flight())
    }
}

/// The messages in flight to all nodes.
#[derive(PartialEq, Eq)]
pub struct InFlight([Inbox; NODES_MAX]);

impl InFlight {
    pub fn includes(&self, other: &InFlight) -> bool {
        let mut words = self.0.as_flattened().iter().zip(other.0.as_flattened());
        words.all(|(own, other)| own & other == *other)
    }
}

/// One step of one node.
#[derive(Clone, Copy)]
pub struct Action {
    node: usize,
    /// What the node is given. A value below `Model::commands.len()` is the index of a command. Any
    /// other value is that length plus the ID of a message to the node.
    input: usize,
}

/// Script commands that one node can be given as a single step.
struct Command {
    node: usize,
    lines: Vec<String>,
    /// For a limited command: the index of its limit in `Scenario::limited`, and the exact number
    /// of earlier uses of that limit at which this command may run.
    limit: Option<(usize, u8)>,
}

/// The result of giving an input to a node in some state.
struct Step {
    node: u32,
    /// Each message that the step sent, as (receiver, the message's ID in `Model::messages`).
    sent: Vec<(u8, u16)>,
    /// The ID in `Model::events` of the safety events that the step produced, or 0 if it produced
    /// none.
    events: u32,
    commits: Vec<Commit>,
}

/// A value in `Model::known` that means that the step has not been computed yet.
const UNKNOWN: u32 = u32::MAX;
/// In `Model::known`: the step has no effect.
const NO_EFFECT: u32 = u32::MAX - 1;

pub struct Model {
    setup: String,
    script: Script,
    pub initial: State,
    commands: Vec<Command>,
    nodes: Numbering<Node>,
    messages: [Numbering<Message>; NODES_MAX],
    events: Numbering<(NodeId, Vec<Event>)>,
    histories: Numbering<Safety>,
    steps: Vec<Step>,
    /// A cache of computed steps: for each node state and input, the index of the result in
    /// `steps`.
    known: Vec<Vec<u32>>,
    /// A cache of safety checks. It maps a history and a list of new safety events to the history
    /// that results, all by their IDs.
    checked: HashMap<u64, u32, BuildHasherDefault<WordHasher>>,
    notes: BTreeSet<&'static str>,
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

/// Returns a command for each node that `pattern` applies to. `*` stands for any node, `#` for
/// `unique`, and `;` separates script commands.
fn expand(pattern: &str, nodes: usize, unique: usize, limit: Option<(usize, u8)>) -> Vec<Command> {
    let command = |node: usize| {
        let id = node_id(node).to_string();
        let text = pattern.replace('*', &id).replace('#', &unique.to_string());
        let lines: Vec<String> = text.split("; ").map(String::from).collect();
        let is_for_node = lines.iter().all(|line| line.split(' ').nth(1) == Some(&id));
        is_for_node.then_some(Command { node, lines, limit })
    };
    (0..nodes).filter_map(command).collect()
}

impl Model {
    pub fn new(scenario: &Scenario, size: Size) -> Model {
        let lines = scenario.setup.trim().lines();
        let setup: String = lines.flat_map(|line| [line.trim(), "\n"]).collect();
        let mut script = Script::run(&setup);
        let cluster = std::mem::take(&mut script.cluster);
        let count = cluster.nodes.len();
        let mut commands = Vec::new();
        for pattern in scenario.unlimited {
            commands.extend(expand(pattern, count, 0, None));
        }
        for (limit, &(patterns, small, large)) in scenario.limited.iter().enumerate() {
            for used in 0..if size == Size::Small { small } else { large } {
                let unique = 10 * (limit + 1) + usize::from(used);
                for pattern in patterns.split(" | ") {
                    commands.extend(expand(pattern, count, unique, Some((limit, used))));
                }
            }
        }
        let mut model = Model {
            setup,
            script,
            initial: State {
                nodes: [0; NODES_MAX],
                inboxes: [Inbox::default(); NODES_MAX],
                history: 0,
                used: [0; LIMITS_MAX],
            },
            commands,
            nodes: Numbering::new(),
            messages: std::array::from_fn(|_| Numbering::new()),
            events: Numbering::new(),
            histories: Numbering::new(),
            steps: Vec::new(),
            known: Vec::new(),
            checked: HashMap::default(),
            notes: BTreeSet::new(),
        };
        model.events.number((NodeId::NONE, Vec::new()));
        model.initial.history = model.histories.number(cluster.safety);
        for (id, node) in cluster.nodes {
            model.initial.nodes[id.0 as usize - 1] = model.number_node(node);
        }
        for message in cluster.net {
            let sent = model.number_message(message);
            send(&mut model.initial, sent);
        }
        model
    }

    pub fn node_states(&self) -> usize {
        self.nodes.values.len()
    }

    /// Returns true if some step has emitted a `Note` with this name.
    pub fn has_seen(&self, note: &str) -> bool {
        self.notes.contains(note)
    }

    fn number_node(&mut self, mut node: Node) -> u32 {
        node.normalize();
        let number = self.nodes.number(node);
        self.known.resize_with(self.nodes.values.len(), Vec::new);
        number
    }

    fn number_message(&mut self, message: Message) -> (u8, u16) {
        let to = message.to.0 as usize - 1;
        let number = self.messages[to].number(message);
        assert!((number as usize) < 64 * INBOX_WORDS, "too many messages: raise INBOX_WORDS");
        (to as u8, number as u16)
    }

    /// Appends the actions that are possible in `state`.
    pub fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (node, inbox) in state.inboxes.iter().enumerate() {
            for (at, &word) in inbox.iter().enumerate() {
                let mut rest = word;
                while rest != 0 {
                    let number = 64 * at + rest.trailing_zeros() as usize;
                    actions.push(Action { node, input: self.commands.len() + number });
                    rest &= rest - 1;
                }
            }
        }
        for (input, command) in self.commands.iter().enumerate() {
            if command.limit.is_none_or(|(limit, used)| state.used[limit] == used) {
                actions.push(Action { node: command.node, input });
            }
        }
    }

    pub fn is_possible(&self, state: &State, action: Action) -> bool {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        actions.iter().any(|other| (other.node, other.input) == (action.node, action.input))
    }

    /// Returns the state after `action`, `None` if it changes nothing, or the violation.
    pub fn next(&mut self, state: &State, action: Action) -> Result<Option<State>, String> {
        let before = state.nodes[action.node];
        let known = self.known[before as usize].get(action.input).copied().unwrap_or(UNKNOWN);
        let known = if known == UNKNOWN { self.compute(before, action)? } else { known };
        if known == NO_EFFECT {
            return Ok(None);
        }
        let step = &self.steps[known as usize];
        let mut next = *state;
        next.nodes[action.node] = step.node;
        step.sent.iter().for_each(|sent| send(&mut next, *sent));
        if step.events != 0 {
            let key = u64::from(state.history) << 32 | u64::from(step.events);
            next.history = match self.checked.get(&key) {
                Some(history) => *history,
                None => {
                    let mut safety = self.histories.values[state.history as usize].clone();
                    let (id, events) = &self.events.values[step.events as usize];
                    catch(|| events.iter().for_each(|event| safety.check(*id, event.clone())))?;
                    *self.checked.entry(key).or_insert(self.histories.number(safety))
                }
            };
        }
        for commit in &step.commits {
            let disk_of = |id: NodeId| &self.nodes.values[next.nodes[id.0 as usize - 1] as usize];
            catch(|| commit.check(|id| Some(&disk_of(id).disk)))?;
        }
        if next == *state {
            return Ok(None);
        }
        match action.input.checked_sub(self.commands.len()) {
            // A forwarded request is removed once delivered, unlike other messages. Each delivery
            // makes the leader do new work, so duplicates would make the number of states infinite.
            Some(number) => {
                if let MessageBody::Propose { .. } | MessageBody::ReadIndex { .. } =
                    self.messages[action.node].values[number].body
                {
                    next.inboxes[action.node][number / 64] &= !(1 << (number % 64));
                }
            }
            None => {
                if let Some((limit, _)) = self.commands[action.input].limit {
                    next.used[limit] += 1;
                }
            }
        }
        Ok(Some(next))
    }

    /// Runs a step on the real replica, and returns the value to cache for it in `Model::known`.
    fn compute(&mut self, before: u32, action: Action) -> Result<u32, String> {
        let mut script = self.script.continue_with(self.nodes.values[before as usize].clone());
        catch(|| match self.message(action) {
            Some(message) => script.receive(message.clone()),
            None => self.commands[action.input].lines.iter().for_each(|line| script.command(line)),
        })?;
        let (mut cluster, id) = (script.cluster, node_id(action.node));
        self.notes.extend(cluster.notes.keys());
        let unchecked = cluster.unchecked.expect("set by continue_with");
        let has_events = !unchecked.events.is_empty();
        let step = Step {
            node: self.number_node(cluster.nodes.remove(&id).expect("the only node")),
            sent: cluster.net.into_iter().map(|message| self.number_message(message)).collect(),
            events: if has_events { self.events.number((id, unchecked.events)) } else { 0 },
            commits: unchecked.commits,
        };
        let entry = if step.node == before && step.sent.is_empty() && !has_events {
            NO_EFFECT
        } else {
            self.steps.push(step);
            self.steps.len() as u32 - 1
        };
        let known = &mut self.known[before as usize];
        known.resize(known.len().max(action.input + 1), UNKNOWN);
        known[action.input] = entry;
        Ok(entry)
    }

    fn message(&self, action: Action) -> Option<&Message> {
        let number = action.input.checked_sub(self.commands.len())?;
        Some(&self.messages[action.node].values[number])
    }

    /// Returns the scenario's setup and then `actions`, as a script.
    pub fn script(&self, actions: &[Action]) -> String {
        let lines = actions.iter().flat_map(|action| match self.message(*action) {
            Some(m) => vec![format!("receive {} {} {}", m.to, m.from, describe(m))],
            None => self.commands[action.input].lines.clone(),
        });
        lines.fold(self.setup.clone(), |script, line| script + "> " + &line + "\n")
    }
}

fn send(state: &mut State, (to, number): (u8, u16)) {
    state.inboxes[usize::from(to)][usize::from(number / 64)] |= 1 << (number % 64);
}
