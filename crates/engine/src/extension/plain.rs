//! The empty extension, `()`, which encodes commands with serde and adds nothing else.

use super::{ApplyHooks, CoreHooks};
use crate::StateMachine;
use crate::apply::{Applier, BatchBuilder, Outcome};
use crate::codec::DecodeError;
use crate::codec::proposal::{decode_serde_proposal, encode_serde_proposal};
use crate::core::config::CoreConfig;
use crate::effects::effect::Effect;
use crate::types::{Error, Proposal, RequestId, StorageError};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;

impl<M: StateMachine> ApplyHooks<M> for ()
where
    M::Command: Serialize + DeserializeOwned,
{
    type Response = M::Reply;
    type Error = Error;
    type Changes = ();
    type Job = Infallible;
    type Effect = Infallible;

    fn encode(id: RequestId, command: &M::Command) -> Bytes {
        encode_serde_proposal(id, command)
    }

    #[inline]
    fn decode(bytes: &Bytes) -> Result<Proposal<M::Command>, DecodeError> {
        decode_serde_proposal(bytes)
    }

    fn collect(reply: M::Reply, _: &mut BatchBuilder<M>) -> Result<Outcome<M::Reply>, Error> {
        Ok(Outcome::Reply(reply))
    }

    fn run_job(_: &mut Applier<M>, job: Infallible) -> Result<Effect<M>, StorageError> {
        match job {}
    }

    fn growth(command: &M::Command) -> u64 {
        if M::frees_space(command) {
            return 0;
        }
        let bytes =
            postcard::serialize_with_flavor(command, postcard::ser_flavors::Size::default());
        bytes.unwrap_or(0).max(1) as u64
    }
}

impl<M: StateMachine> CoreHooks<M> for ()
where
    M::Command: Serialize + DeserializeOwned,
{
    type Config = ();
    type Action = Infallible;
    type Query = Infallible;
    type Answer = Infallible;
    type Reader = Infallible;
    type Group = ();
    type EvictedGroup = ();

    fn new((): (), _: &CoreConfig) {}

    fn evict_group((): &()) -> Option<()> {
        Some(())
    }

    fn load_group((): &(), _: bool) {}
}
