//! What a test asks of a `TestCluster`, and the states that it waits for.

use super::KeyValue;
use super::{TestCluster, group_ids};
use bytes::Bytes;
use quorate_engine::StateMachine;
use quorate_engine::apply::Applier;
use quorate_engine::cluster::membership::MembershipChange;
use quorate_engine::core::action::{Action, RequestResult, Token};
use quorate_engine::types::{ClusterCommand, GroupId, NodeId};
use quorate_raft::Role;
use std::collections::BTreeSet;

impl<M: StateMachine, K: KeyValue<Machine = M>> TestCluster<K> {
    pub fn applier(&self, id: NodeId) -> &Applier<M> {
        self.live(id).applier()
    }
    pub fn applier_mut(&mut self, id: NodeId) -> &mut Applier<M> {
        &mut self.member_mut(id).state.applier
    }
    #[track_caller]
    pub fn view(&self, id: NodeId, group: GroupId) -> M::View {
        self.live(id).view(group).expect("a known group")
    }
    #[track_caller]
    pub fn value(&self, id: NodeId, group: GroupId, key: &str) -> Option<Bytes> {
        K::get(&self.view(id, group), key)
    }

    /// Unlike `World::leader_of`, this loads no evicted replica.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let states = self.running().filter_map(|live| live.member.core.soft(group));
        states.filter(|it| it.role == Role::Leader).max_by_key(|it| it.term).map(|it| it.leader)
    }
    #[track_caller]
    pub fn follower(&self, group: GroupId) -> NodeId {
        self.others(self.leader(group).expect("a leader"))[0]
    }

    /// Waits until each of the first `groups` groups has a leader.
    #[track_caller]
    pub fn settle(&mut self, groups: u64) {
        self.run_until("a leader everywhere", 20_000, |it| {
            group_ids(groups).iter().all(|group| it.leader(*group).is_some())
        });
    }

    /// Also waits until `id` knows the leaders.
    #[track_caller]
    pub fn settle_at(&mut self, id: NodeId, groups: u64) {
        self.run_until("a leader that lives", 20_000, |it| {
            let known = |group| it.member(id).core.soft(group).expect("a known group").leader;
            group_ids(groups).iter().all(|group| it.leader(*group) == Some(known(*group)))
        });
    }

    /// Waits until all running members have the same applied index and state hash.
    #[track_caller]
    pub fn converge(&mut self, groups: u64) {
        self.run_until("the same state everywhere", 60_000, |it| {
            group_ids(groups).iter().all(|group| {
                let states = BTreeSet::from_iter(it.running().map(|live| live.state_hash(*group)));
                states.len() == 1 && !states.contains(&None)
            })
        });
    }

    /// Sends a request without waiting for the response.
    pub fn ask(&mut self, id: NodeId, action: impl FnOnce(Token) -> Action<M>) -> Token {
        let token = self.inner.next_token();
        self.tell(id, action(token));
        token
    }
    pub fn propose(&mut self, id: NodeId, group: GroupId, command: impl Into<M::Command>) -> Token {
        self.ask(id, |token| Action::Propose { group, token, command: command.into() })
    }
    pub fn put(&mut self, id: NodeId, group: GroupId, key: &str, value: &str) -> Token {
        self.propose(id, group, K::put(key, value))
    }

    /// Waits for a response, and takes it out of `answers`.
    #[track_caller]
    pub fn wait(&mut self, token: Token) -> RequestResult<M> {
        self.run_until("an answer", 15_000, |it| it.answers.contains_key(&token));
        self.answers.remove(&token).expect("it has arrived")
    }
    #[track_caller]
    pub fn wait_all(&mut self, tokens: &[Token]) {
        for token in tokens {
            self.wait(*token).expect("a good answer");
        }
    }

    /// Sends a request and waits for the response, as the methods below do.
    #[track_caller]
    pub fn call(
        &mut self,
        id: NodeId,
        action: impl FnOnce(Token) -> Action<M>,
    ) -> RequestResult<M> {
        let token = self.ask(id, action);
        self.wait(token)
    }
    #[track_caller]
    pub fn execute(
        &mut self,
        id: NodeId,
        group: GroupId,
        command: impl Into<M::Command>,
    ) -> RequestResult<M> {
        self.call(id, |token| Action::Propose { group, token, command: command.into() })
    }
    #[track_caller]
    pub fn write(
        &mut self,
        id: NodeId,
        group: GroupId,
        key: &str,
        value: &str,
    ) -> RequestResult<M> {
        self.execute(id, group, K::put(key, value))
    }
    #[track_caller]
    pub fn administer(&mut self, id: NodeId, command: ClusterCommand) -> RequestResult<M> {
        self.call(id, |token| Action::ProposeCluster { token, command })
    }
    #[track_caller]
    pub fn reconfigure(&mut self, id: NodeId, change: MembershipChange) -> RequestResult<M> {
        self.call(id, |token| Action::Membership { token, change })
    }

    /// Puts `count` keys at once, and waits until all have succeeded.
    #[track_caller]
    pub fn write_many(
        &mut self,
        id: NodeId,
        group: GroupId,
        count: usize,
        key: impl Fn(usize) -> String,
        value: &str,
    ) {
        let tokens: Vec<_> = (0..count).map(|n| self.put(id, group, &key(n), value)).collect();
        self.wait_all(&tokens);
    }
}
