//! The public type with which a state machine sends commands. `managed::outbox` stores them.

use crate::codec::proposal::{decode_serde, encode_serde};
use crate::types::Error;
use crate::types::group::{ROOT_GROUP_NAME, is_group_name};
use crate::types::limits::REQUEST_BYTES_DEFAULT;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::marker::PhantomData;

/// Each command's receiver, and its encoding.
pub type Sent = Vec<(String, Bytes)>;

/// Takes the commands that a state machine sends to other groups. Keep one in a field, and return it from
/// [`StateMachine::outbox`](crate::StateMachine::outbox).
///
/// The engine empties it after each command, so there is nothing to save. It serializes as no bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outbox<C> {
    sent: Sent,
    commands: PhantomData<fn(C)>,
}

impl<C: Serialize + DeserializeOwned> Outbox<C> {
    /// Sends `command` to the group with this name, which may be the sender itself or `default`. That
    /// group applies it once, after the commands that this group has sent to it before. Its reply is dropped.
    /// If no group has the name, the command waits until one has.
    ///
    /// Fails, on every replica alike, with [`Error::BadGroupName`], [`Error::UndecodableCommand`], or
    /// [`Error::RequestTooLarge`] beyond 1.5 MiB. Nothing is sent then.
    pub fn send(&mut self, group: &str, command: &C) -> Result<(), Error> {
        if group != ROOT_GROUP_NAME && !is_group_name(group) {
            return Err(Error::BadGroupName);
        }

        let encoded = encode_serde(command).filter(|bytes| decode_serde::<C>(bytes).is_some());
        let encoded = encoded.ok_or(Error::UndecodableCommand)?;
        if encoded.len() > REQUEST_BYTES_DEFAULT {
            return Err(Error::RequestTooLarge);
        }

        self.sent.push((group.to_string(), encoded));
        Ok(())
    }
}

impl<C> Outbox<C> {
    /// Returns what has been sent since the last call.
    #[doc(hidden)]
    #[inline]
    pub fn take(&mut self) -> Sent {
        std::mem::take(&mut self.sent)
    }
}

impl<C> Default for Outbox<C> {
    fn default() -> Outbox<C> {
        Outbox { sent: Vec::new(), commands: PhantomData }
    }
}

impl<C> Serialize for Outbox<C> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl<'de, C> Deserialize<'de> for Outbox<C> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer).map(|()| Outbox::default())
    }
}
