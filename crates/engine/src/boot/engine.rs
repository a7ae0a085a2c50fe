//! The synchronous part of a member: the core and its WAL, apply and store workers. The simulator
//! runs each step of these four as a separate event. The async runtime moves them to separate
//! threads.

use crate::StateMachine;
use crate::core::Core;
use crate::effects::effect::Effect;
use crate::io::DiskLock;
use crate::types::{GroupId, StorageError};
use crate::workers::apply::ApplyWorker;
use crate::workers::store::StoreWorker;
use crate::workers::wal::WalWorker;
use std::fmt;

/// A member's core and workers. Every field is `Send`, and the fields share only the store's pages,
/// so the runtime can move them to separate threads.
pub struct Engine<M: StateMachine> {
    /// The Raft replicas and request handling of all groups. It does no I/O.
    pub core: Core<M>,
    /// Writes and reads the WAL.
    pub log: WalWorker,
    /// Applies committed entries.
    pub state: ApplyWorker<M>,
    /// Writes checkpoints and transfers Raft snapshots.
    pub store: StoreWorker,
    /// Keeps other processes out of the data directory until it is dropped.
    pub lock: Box<dyn DiskLock>,
}

/// Prints only a summary, because the full state runs to megabytes.
impl<M: StateMachine> fmt::Debug for Engine<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<GroupId> = self.core.group_ids().collect();
        f.debug_struct("Engine")
            .field("node", &self.core.config().node)
            .field("groups", &groups)
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine> Engine<M> {
    /// Routes an effect to the core or a worker. Any other effect, such as a message to a peer or a
    /// response to a client, is returned to the caller.
    pub fn take(&mut self, effect: Effect<M>) -> Option<Effect<M>> {
        match effect {
            Effect::Core(action) => self.core.handle(action),
            Effect::Log(job) => self.log.add(job),
            Effect::State(job) => self.state.add(job),
            Effect::Store(job) => self.store.add(job),
            outside => return Some(outside),
        }
        None
    }

    /// Steps the workers until one produces effects, and returns those effects. Returns an empty
    /// list when all workers are idle.
    pub fn step(&mut self, now_ms: u64) -> Result<Vec<Effect<M>>, StorageError> {
        let mut effects = Vec::new();
        while effects.is_empty() {
            if self.log.next().is_some() {
                effects.extend(self.log.step()?.map(Effect::Core));
            } else if self.state.next(now_ms).is_some() {
                effects = self.state.step(now_ms)?;
            } else if self.store.next().is_some() {
                effects = self.store.step()?;
            } else {
                break;
            }
        }
        Ok(effects)
    }
}
