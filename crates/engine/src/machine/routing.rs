//! The public types with which requests reach a group on other members. `node::forwarding` carries them.

use super::sessions::ReplyCodec;
use crate::codec::proposal::decode_serde;
use crate::types::StorageError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::TypeId;
use std::fmt;

/// A read that can be sent to another member, for [`Group::query`](crate::Group::query). A state machine has
/// one such type, which is usually an enum. It travels in the postcard format, as its answer does.
pub trait Query: Serialize + DeserializeOwned + Sync + 'static {
    /// The state machine's view.
    type View;
    /// The result of the read.
    type Answer: Serialize + DeserializeOwned + Send;

    /// Reads the answer from a linearizable view.
    fn answer(&self, view: &Self::View) -> Result<Self::Answer, StorageError>;
}

/// Whether a member forwards the requests that its own replica cannot serve. `R` is the state machine's
/// reply, and `V` its view.
pub struct Routing<R, V> {
    pub(crate) replies: Option<ReplyCodec<R>>,
    pub(crate) query: Option<AnyQuery<V>>,
}

pub(crate) struct AnyQuery<V> {
    pub type_id: fn() -> TypeId,
    /// Takes and returns encodings.
    pub answer: fn(&[u8], &V) -> Result<Vec<u8>, String>,
}

impl<R, V> Routing<R, V> {
    /// No request is forwarded.
    pub const OFF: Routing<R, V> = Routing { replies: None, query: None };
}

impl<R: Serialize + DeserializeOwned, V> Routing<R, V> {
    /// Commands and sessions are forwarded.
    pub const ON: Routing<R, V> = Routing { replies: Some(ReplyCodec::since(1)), query: None };

    /// Like [`ON`](Self::ON), and queries of type `Q` are forwarded too.
    pub const fn with_query<Q: Query<View = V>>() -> Routing<R, V> {
        let query = AnyQuery { type_id: TypeId::of::<Q>, answer: answer::<Q> };
        Routing { query: Some(query), ..Routing::ON }
    }
}

fn answer<Q: Query>(query: &[u8], view: &Q::View) -> Result<Vec<u8>, String> {
    let query: Q = decode_serde(query).ok_or("the member's binary cannot decode the query")?;
    let answer = query.answer(view).map_err(|error| error.to_string())?;
    postcard::to_allocvec(&answer).map_err(|error| format!("cannot encode the answer: {error}"))
}

impl<R, V> fmt::Debug for Routing<R, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Routing").field(&self.replies.is_some()).finish()
    }
}
