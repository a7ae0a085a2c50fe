//! The operators' pending requests to move a leadership.

use crate::core::action::Token;
use crate::core::decision::{Decision, Decisions};
use crate::core::facts::Facts;
use crate::core::group_state::GroupState;
use crate::multiraft::wire::NodeMessage;
use crate::types::{Error, GroupId, NodeId};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Requests(Vec<Request>);

#[derive(Debug)]
struct Request {
    group: GroupId,
    token: Token,
    to: NodeId,
    deadline_ms: u64,
}

impl Requests {
    /// Registers a request, or answers it at once. Returns false if it is refused.
    pub fn begin(
        &mut self,
        facts: &Facts,
        group: &GroupState,
        token: Token,
        to: NodeId,
        out: &mut Decisions,
    ) -> bool {
        if !group.leads() {
            out.refuse(token, Error::NotLeader);
            return false;
        }
        if to != facts.node() && !group.conf.voters.contains(&to) {
            out.refuse(token, Error::BadLeaderTransferee);
            return false;
        }

        // The target must know that it was chosen before it takes over, or it might hand the group back.
        for peer in facts.other_replicas(group) {
            let message = NodeMessage::LeaderChosen { group: group.id(), member: to };
            out.send_if_supported(facts, peer, message);
        }
        if to == facts.node() {
            out.push(Decision::ConfirmTransfer(token));
            return true;
        }

        let deadline_ms = facts.now_ms + facts.config.request_ms();
        self.0.push(Request { group: group.id(), token, to, deadline_ms });
        true
    }

    pub fn is_waiting(&self, group: GroupId) -> bool {
        self.0.iter().any(|request| request.group == group)
    }

    /// Answers the group's requests once another member has become its leader.
    pub fn on_leader(&mut self, facts: &Facts, group: &GroupState, out: &mut Decisions) {
        if !group.has_leader() || group.leader() == facts.node() {
            return;
        }
        for request in self.0.extract_if(.., |request| request.group == group.id()) {
            if request.to == group.leader() {
                out.push(Decision::ConfirmTransfer(request.token));
            } else {
                out.refuse(request.token, Error::TimeoutLeaderTransfer);
            }
        }
    }

    pub fn time_out(&mut self, now_ms: u64, group: GroupId, out: &mut Decisions) {
        for request in self.0.extract_if(.., |it| it.group == group && now_ms >= it.deadline_ms) {
            out.refuse(request.token, Error::TimeoutLeaderTransfer);
        }
    }

    /// Fails the requests of a group whose replica stops.
    pub fn fail(&mut self, group: GroupId, out: &mut Decisions) {
        for request in self.0.extract_if(.., |request| request.group == group) {
            out.refuse(request.token, Error::Stopped);
        }
    }

    pub fn cancel(&mut self, tokens: &BTreeSet<Token>) {
        self.0.retain(|request| !tokens.contains(&request.token));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{ME, facts, root_led_by};

    #[test]
    fn a_request_succeeds_only_if_its_own_target_is_elected() {
        let facts = facts();
        let mut out = Decisions::default();
        let mut requests = Requests::default();
        assert!(requests.begin(&facts, &root_led_by(ME), Token(2), NodeId(2), &mut out));
        assert!(requests.begin(&facts, &root_led_by(ME), Token(3), NodeId(3), &mut out));
        out.take();

        requests.on_leader(&facts, &root_led_by(NodeId(3)), &mut out);
        assert!(matches!(
            out.take()[..],
            [
                Decision::Refuse(Token(2), Error::TimeoutLeaderTransfer),
                Decision::ConfirmTransfer(Token(3))
            ]
        ));
        assert!(!requests.is_waiting(GroupId::ROOT));
    }
}
