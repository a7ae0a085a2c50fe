//! Checks the proposals that other members forward, because a committed entry that cannot be applied
//! would stop every member.

use crate::StateMachine;
use crate::codec::proposal::decode_header;
use crate::codec::{Reader, command_batch};
use crate::core::Core;
use crate::core::effect::Effect;
use crate::core::events::Event;
use crate::extension::{ApplyHooks, CoreHooks};
use crate::types::{Message, MessageBody, NodeId, Payload};
use bytes::Bytes;

impl<M: StateMachine> Core<M> {
    /// Drops the proposals in `message` that cannot be decoded or that need a newer cluster version.
    /// Returns false if none is left.
    pub(in crate::core) fn admits_forwarded(&mut self, message: &mut Message) -> bool {
        let MessageBody::Propose { data } = &mut message.body else { return true };
        let is_batch = |data: &Bytes| command_batch::count(data) > 1;
        if !data.iter().all(|data| !is_batch(data) || self.admits_batch(data)) {
            // One bad command must not take the others with it.
            let proposals = data.iter().flat_map(command_batch::proposals);
            *data = proposals.filter(|data| self.admits_proposal(message.from, data)).collect();
        } else {
            data.retain(|data| is_batch(data) || self.admits_proposal(message.from, data));
        }
        !data.is_empty()
    }

    fn admits_batch(&self, data: &Bytes) -> bool {
        let version_max = self.forwarded_version_max();
        let is_admitted = |data| match M::Extension::decode(&data).map(|proposal| proposal.payload)
        {
            Ok(Payload::Machine(command)) => {
                self.extension.may_batch(&command)
                    && self.extension.checked_growth(&command).is_some()
                    && M::Extension::min_version(&command) <= version_max
            }
            _ => false,
        };
        command_batch::MIN_VERSION <= version_max && command_batch::proposals(data).all(is_admitted)
    }

    fn admits_proposal(&mut self, from: NodeId, data: &Bytes) -> bool {
        let version = match M::Extension::decode(data).map(|proposal| proposal.payload) {
            Ok(Payload::Cluster(command)) => {
                self.membership.note_proposal(&command);
                Some(command.min_version())
            }
            Ok(Payload::Machine(command)) if self.extension.checked_growth(&command).is_some() => {
                Some(M::Extension::min_version(&command))
            }
            _ => {
                if let Ok((_, id)) = decode_header(&mut Reader::new(data)) {
                    M::Extension::on_undecodable(self, from, id);
                }
                None
            }
        };
        let is_admitted = version.is_some_and(|version| version <= self.forwarded_version_max());
        if !is_admitted {
            self.counters.frames_refused += 1;
            self.log_dropped_proposal(from);
        }
        is_admitted
    }

    /// Logs a dropped proposal, at most once per election timeout.
    fn log_dropped_proposal(&mut self, from: NodeId) {
        if self.now_ms >= self.requests.log_dropped_at_ms {
            self.requests.log_dropped_at_ms = self.now_ms + self.config.election_ms();
            self.out.push(Effect::Report(Event::ProposalDropped { from }));
        }
    }
}
