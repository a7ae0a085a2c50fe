//! The public types of client sessions. `managed::sessions` implements them.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Identifies a client session within its group. See
/// [`Group::open_session`](crate::Group::open_session).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for SessionId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SessionId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u64::deserialize(deserializer).map(SessionId)
    }
}

/// Whether a state machine with replies of type `R` supports client sessions. A session stores its
/// latest reply in the postcard format.
pub struct Sessions<R>(pub(crate) Option<ReplyCodec<R>>);

pub(crate) struct ReplyCodec<R> {
    /// The application version from which every member has this codec.
    pub since: u32,
    pub encode: fn(&R) -> Option<Vec<u8>>,
    pub decode: fn(&[u8]) -> Option<R>,
}

impl<R> Sessions<R> {
    /// No sessions.
    pub const OFF: Sessions<R> = Sessions(None);
}

impl<R: Serialize + DeserializeOwned> Sessions<R> {
    /// Sessions in every version of the application.
    pub const ON: Sessions<R> = Sessions::since(1);

    /// Sessions once this application version is active. Use it if an earlier release had none.
    pub const fn since(version: u32) -> Sessions<R> {
        Sessions(Some(ReplyCodec::since(version)))
    }
}

impl<R: Serialize + DeserializeOwned> ReplyCodec<R> {
    pub const fn since(version: u32) -> ReplyCodec<R> {
        ReplyCodec {
            since: version,
            encode: |reply| postcard::to_allocvec(reply).ok(),
            decode: crate::codec::proposal::decode_serde,
        }
    }
}

impl<R> fmt::Debug for Sessions<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sessions").field(&self.0.as_ref().map(|codec| codec.since)).finish()
    }
}
