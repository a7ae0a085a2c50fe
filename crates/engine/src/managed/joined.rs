//! The commands that a member's clients propose to one group before the core gets to the first of them.
//!
//! They become one request with one operation, so the core admits, resends, times out and answers them once.

use super::Operation;
use crate::codec::command_batch::COMMANDS_MAX;
use crate::codec::varint::put_bytes;
use crate::core::BATCH_BYTES_MAX;
use crate::runtime::lock;
use bytes::{Bytes, BytesMut};
use quorate_raft::buggify;
use std::sync::Mutex;

/// The number of commands for which the buffer has capacity at first.
const COMMANDS_EXPECTED: usize = 16;

/// Commands of one application version that are known to decode, and that all add data.
#[derive(Debug)]
pub struct Joined {
    pub(crate) version: u32,
    /// `None` once the core has taken them.
    open: Mutex<Option<Open>>,
}

#[derive(Debug)]
struct Open {
    first: Bytes,
    /// All commands with their lengths, once there are two.
    all: BytesMut,
    count: usize,
}

impl Joined {
    pub(crate) fn new(first: Bytes, version: u32) -> Joined {
        Joined { version, open: Mutex::new(Some(Open { first, all: BytesMut::new(), count: 1 })) }
    }

    /// Adds a command and returns its position, unless it is too late or the batch is full.
    #[inline]
    pub(crate) fn join(&self, command: &[u8]) -> Option<usize> {
        let mut open = lock(&self.open);
        let Open { first, all, count } = open.as_mut()?;

        let is_full = *count >= buggify::limit("command-batch", COMMANDS_MAX, 3);
        if is_full || all.len().max(first.len()) + command.len() > BATCH_BYTES_MAX {
            return None;
        }

        if all.is_empty() {
            all.reserve((COMMANDS_EXPECTED * (first.len() + 2)).min(BATCH_BYTES_MAX));
            put_bytes(all, first);
        }
        put_bytes(all, command);
        *count += 1;
        Some(*count - 1)
    }

    /// Ends the joining.
    pub(super) fn close(&self) -> Operation {
        match lock(&self.open).take().expect("the core takes the commands once") {
            Open { first, count: 1, .. } => Operation::Apply(first),
            Open { all, .. } => Operation::ApplyMany(all.freeze()),
        }
    }
}
