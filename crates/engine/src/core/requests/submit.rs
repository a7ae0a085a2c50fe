//! Checks a client's proposal, and registers it.

use super::RequestKind;
use crate::StateMachine;
use crate::codec::command_batch;
use crate::codec::proposal::encode_cluster_proposal;
use crate::core::action::Token;
use crate::core::{Admission, Core};
use crate::extension::{ApplyHooks, CoreHooks, ErrorOf};
use crate::types::{ClusterCommand, Error, GroupId, RequestId};
use bytes::{Buf, Bytes};

impl<M: StateMachine> Core<M> {
    /// Proposes a client's command, or answers `token` with an error. Call `check_open` first.
    pub fn propose(
        &mut self,
        group: GroupId,
        token: Token,
        command: &M::Command,
        admission: Admission<ErrorOf<M>>,
    ) {
        let data = M::Extension::encode(self.request_id(token.0), command);
        let admission = self.refuse_undecodable(&data, admission);
        self.propose_encoded(group, token, command, data, admission);
    }

    /// Checks that `data` decodes, because a committed entry that does not would stop every member.
    /// The command may exceed the decoder's limits, or the encoding may be unable to represent its type.
    fn refuse_undecodable(
        &self,
        data: &Bytes,
        mut admission: Admission<ErrorOf<M>>,
    ) -> Admission<ErrorOf<M>> {
        let is_too_large =
            data.len() > self.config.request_bytes_max && !admission.may_be_oversized;
        if !is_too_large && !admission.is_decodable && M::Extension::decode(data).is_err() {
            admission.refusal = Some(Error::UndecodableCommand.into());
        }
        admission
    }

    /// Like `propose`, with the command's encoding, which must be contiguous and known to decode.
    #[doc(hidden)]
    pub fn propose_encoded(
        &mut self,
        group: GroupId,
        token: Token,
        command: &M::Command,
        data: impl Buf,
        admission: Admission<ErrorOf<M>>,
    ) {
        if let Err(error) = self.check_version(M::Extension::min_version(command)) {
            return self.reply(token, Err(error));
        }
        let may_batch =
            self.root.version >= command_batch::MIN_VERSION && self.extension.may_batch(command);
        self.submit(group, token, data, admission, may_batch);
    }

    pub(in crate::core) fn propose_cluster(&mut self, token: Token, command: &ClusterCommand) {
        let checked = self.check_open(GroupId::ROOT);
        if let Err(error) = checked.and_then(|()| self.check_version(command.min_version())) {
            return self.reply(token, Err(error));
        }
        self.membership.note_proposal(command);
        let adds_metadata = command.creates_group();
        let data = encode_cluster_proposal(self.request_id(token.0), command);
        let admission = Admission { adds_metadata, ..Admission::default() };
        let admission = self.refuse_undecodable(&data, admission);
        self.submit(GroupId::ROOT, token, data, admission, false);
    }

    /// Returns the ID under which other members know this member's request `seq`.
    pub fn request_id(&self, seq: u64) -> RequestId {
        RequestId { origin: self.config.origin, seq }
    }

    /// Registers and dispatches a client's encoded proposal. It answers with an error instead if
    /// the proposal is too large, `admission` refuses it, too many bytes are
    /// already waiting, or the disk is full.
    fn submit(
        &mut self,
        group: GroupId,
        token: Token,
        mut data: impl Buf,
        admission: Admission<ErrorOf<M>>,
        may_batch: bool,
    ) {
        let Admission { growth, refusal, adds_metadata, may_be_oversized, .. } = admission;
        let bytes = data.remaining();
        if bytes > self.config.request_bytes_max && !may_be_oversized {
            return self.reply(token, Err(Error::RequestTooLarge));
        }
        if let Some(error) = refusal {
            return self.respond(token, Err(error));
        }
        while self.requests.parked_bytes + bytes > self.config.waiting_bytes_max {
            // An open batch counts as waiting, although Raft may take it at once.
            match self.requests.open_batches.pop() {
                Some(group) => self.close_batch(group),
                None => return self.reply(token, Err(Error::TooManyRequests)),
            }
        }
        let is_refused = adds_metadata && self.is_disk_exhausted() || self.is_left_behind(group);
        if is_refused || !self.reserve_wal_space(bytes as u64) {
            return self.reply(token, Err(Error::NoSpace));
        }
        self.requests.pending_bytes = self.requests.pending_bytes.saturating_add(growth);
        let entry = self.group_mut(group);
        entry.pending_bytes = entry.pending_bytes.saturating_add(growth);
        if let Some(open) = entry.open_batch {
            if may_batch && self.requests.join(open, token, data.chunk(), growth) {
                return;
            }
            self.close_batch(group);
        }
        let data = data.copy_to_bytes(bytes);
        let seq = self.begin(Some(token), group, RequestKind::Proposal, Some(data));
        self.requests.pending.get_mut(&seq).expect("it has just begun").cost = growth;
        if may_batch { self.open_batch(group, seq) } else { self.dispatch(seq) }
    }
}
