//! Tasks that run while this member leads a group.

use crate::effects::action::{Action, AnswerOf};
use crate::io::biased_select;
use crate::managed::{Answer, Request, RequestError};
use crate::node::{Group, Node};
use crate::{Error, StateMachine, Term};
use serde::{Serialize, de::DeserializeOwned};

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Calls `task` whenever this member has become the leader of the group `name`, and drops its future when
    /// that ends. The member need not have a replica yet. Returns the result of the first task that ends by
    /// itself, or fails once the member has stopped or no group has the name.
    ///
    /// A task gets the group and its term. A deposed leader notices only after up to two election timeouts, so two
    /// tasks can overlap. The later one has the higher term, which can therefore serve as a fencing token.
    pub async fn while_leading<T, F: Future<Output = T>>(
        &self,
        name: &str,
        mut task: impl FnMut(Group<M>, Term) -> F,
    ) -> Result<T, RequestError> {
        loop {
            let group = match self.look_up(name).await {
                Err(error) if error.is_transient() => {
                    self.root.member.sleep(self.root.member.heartbeat).await?;
                    continue;
                }
                found => found?,
            };

            let term = match group.until_leading().await {
                // Another group may have taken its place.
                Err(RequestError::Engine(Error::GroupNotFound)) => continue,
                term => term?,
            };
            biased_select! {
                _ = group.until(|| !group.leads_in(term)) => {},
                result = task(group.clone(), term) => return Ok(result),
            }
        }
    }
}

impl<M: StateMachine> Group<M> {
    fn leads(&self) -> bool {
        self.leader() == Some(self.shared().node) && self.is_home() && self.check_usable().is_ok()
    }

    fn leads_in(&self, term: Term) -> bool {
        self.leads() && self.shared().term(self.id()) == Some(term)
    }

    /// Waits for a condition on the group's leader or placement.
    async fn until(&self, holds: impl Fn() -> bool) -> Result<(), RequestError> {
        let notify = self.shared().frontend.watch(self.id());
        loop {
            let notified = notify.notified();
            match self.check_hosted() {
                Ok(()) | Err(RequestError::NotHosted { .. }) if holds() => return Ok(()),
                Ok(()) | Err(RequestError::NotHosted { .. }) => {}
                Err(error) => return Err(error),
            }
            biased_select! {
                () = notified => {},
                () = self.shared().stopping() => {},
            }
        }
    }

    /// Waits until this member leads, and has applied all that its predecessors have committed.
    async fn until_leading(&self) -> Result<Term, RequestError> {
        loop {
            self.until(|| self.leads()).await?;

            // The leader and the term are published one after the other, so only the core knows them together.
            let ask = |token| Action::Extension(Request::Leadership { token, group: self.id() });
            if let Ok(AnswerOf::Extension(Answer::Leadership(Some(term)))) = self.request(ask).await
                && self.barrier().await.is_ok()
                && self.leads_in(term)
            {
                return Ok(term);
            }
            self.member.sleep(self.member.heartbeat).await?;
        }
    }
}
