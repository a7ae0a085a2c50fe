//! Proposes a keyspace's commands, after compressing their values.

use super::NodeHandle;
use quorate_engine::core::action::Token;
use quorate_engine::io::until;
use quorate_engine::types::RequestId;
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::mvcc::{Codec, Compressor};
use quorate_kv::types::auth::Caller;
use quorate_kv::types::limits::{COMPRESSION_STEP_BYTES, PENDING_PROPOSALS_MAX};
use quorate_kv::types::reply::ClusterReply;
use quorate_kv::types::{ApiError, ClusterCommand, Command};
use quorate_kv::{Action, Answer, Request, Response};
use std::sync::atomic::Ordering;

impl NodeHandle {
    /// Proposes `command` and waits until this member has applied it.
    pub async fn propose(&self, command: Command) -> Result<Response, ApiError> {
        self.propose_as(None, command).await
    }

    /// Like `propose`, on behalf of `caller`. Permissions are checked at apply time, against the
    /// users and roles at that log index.
    pub async fn propose_as(
        &self,
        caller: Option<Caller>,
        command: Command,
    ) -> Result<Response, ApiError> {
        if self.cluster_version() == ClusterVersion::V1 && command.has_origin() {
            Box::pin(self.wait_for_first_version()).await;
        }
        let permits = self.admit(caller.is_some(), &command).await?;

        let group = self.slot.group;
        let origin = self.shared.origin.load(Ordering::Relaxed);
        let version = self.cluster_version();
        let mut request = Request { caller, origin: self.origin_of(&command, version), command };
        self.compress(&mut request, version).await?;

        let action = move |Token(seq)| request.into_action(group, RequestId { origin, seq });
        let answer = match permits {
            Some(permits) => self.request_holding(permits, action).await,
            None => self.request(action).await,
        };

        match answer {
            Ok(Answer::Applied { response, .. }) => Ok(response),
            Ok(other) => unreachable!("a proposal was answered with {other:?}"),
            Err(error) => {
                self.shared.frontend.metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
                Err(error)
            }
        }
    }

    /// Compresses the values of a write, so that no replica has to.
    async fn compress(
        &self,
        request: &mut Request,
        version: ClusterVersion,
    ) -> Result<(), ApiError> {
        if version < ClusterVersion::V5 {
            return Ok(());
        }

        let compressor = Compressor::new(Codec::of(version));
        match request.compressible_bytes(self.limits().request_bytes_max) {
            None => {}
            Some(..=COMPRESSION_STEP_BYTES) => compressor.finish(&mut request.command),
            Some(bytes) => {
                Box::pin(self.compress_in_slices(compressor, &mut request.command, bytes)).await?
            }
        }
        Ok(())
    }

    /// Has the long-read worker compress a write of `bytes`, which would hold up this thread's clients.
    async fn compress_in_slices(
        &self,
        mut compressor: Compressor,
        write: &mut Command,
        bytes: usize,
    ) -> Result<(), ApiError> {
        // A write that waited here would take memory that no limit counts. If the worker is that far
        // behind, the write goes on as it is, and the core's limits apply.
        let permits = self.permits().compressing_bytes.clone();
        let Ok(permit) = permits.try_acquire_many_owned(bytes as u32) else { return Ok(()) };

        let mut copy = write.clone();
        let work = self.run_in_slices(move || {
            let _held = &permit;
            compressor.advance(&mut copy).then(|| copy.clone())
        });

        let deadline = self.now() + self.request_timeout();
        *write = until(&**self.clock(), deadline, work).await.ok_or(ApiError::Timeout)??;
        Ok(())
    }

    /// Proposes a command to the root group and waits until this member has applied it.
    pub async fn propose_cluster(&self, command: ClusterCommand) -> Result<ClusterReply, ApiError> {
        match self.request(|token| Action::ProposeCluster { token, command }).await? {
            Answer::Root { reply, .. } => Ok(reply),
            other => unreachable!("a proposal to the root was answered with {other:?}"),
        }
    }

    /// Like `propose_as`, but does not wait for the result.
    pub fn propose_and_forget(&self, caller: Option<Caller>, command: Command) {
        let group = self.slot.group;
        // Drop the reply channel's receiver (`_`), so that the response is discarded.
        let (token, _) = self.shared.waiters.register(None);
        let origin = self.origin_of(&command, self.cluster_version());
        let action = Action::Propose { group, token, command: Request { caller, origin, command } };
        if self.shared.core.try_send(action, PENDING_PROPOSALS_MAX).is_err() {
            self.shared.waiters.remove(token);
        }
    }
}
