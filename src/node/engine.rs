//! The whole synchronous member: the core and the lanes beside it. Its owner drives it: the simulator
//! makes every step an event of its own, the async shell takes it apart and puts the pieces on threads.

use super::core::Core;
use super::lanes::{LogLane, StateLane, StoreLane};
use crate::io::DiskLock;
use crate::types::GroupId;
use std::fmt;
#[cfg(any(test, feature = "inside"))]
use {super::effect::Effect, crate::types::StorageError};

/// See the module's documentation. Every field is `Send` and shares with the others nothing but
/// the store's pages, so that a shell may move them to threads of their own.
pub struct Engine {
    pub core: Core,
    pub log: LogLane,
    pub state: StateLane,
    pub store: StoreLane,
    pub lock: Box<dyn DiskLock>,
}

/// In brief: the whole is megabytes of nodes and pages.
impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<GroupId> = self.core.group_ids().collect();
        f.debug_struct("Engine")
            .field("node", &self.core.config().node)
            .field("groups", &groups)
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// Hands an effect to the part that it is for. What is for the outside comes back.
    #[cfg(any(test, feature = "inside"))]
    pub fn take(&mut self, effect: Effect) -> Option<Effect> {
        match effect {
            Effect::Core(action) => self.core.handle(action),
            Effect::Log(job) => self.log.add(job),
            Effect::State(job) => self.state.add(job),
            Effect::Store(job) => self.store.add(job),
            outside => return Some(outside),
        }
        None
    }

    /// Lets each lane do what it can until there is something to act on; nothing when all are done.
    #[cfg(any(test, feature = "inside"))]
    pub fn step(&mut self, now_ms: u64) -> Result<Vec<Effect>, StorageError> {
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

/// The pieces may be moved to threads.
const _: () = {
    const fn send<T: Send>() {}
    send::<Core>();
    send::<LogLane>();
    send::<StateLane>();
    send::<StoreLane>();
};
