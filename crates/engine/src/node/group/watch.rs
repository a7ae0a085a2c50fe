//! Waiting for a group's changes, and following its applied commands.

use crate::StateMachine;
use crate::effects::action::{Action, AnswerOf};
use crate::io::biased_select;
use crate::managed::RequestError;
use crate::multiraft::output::BOOT_INDEX;
use crate::node::Group;
use crate::{Error, LogIndex, NodeId};
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use tokio::sync::Notify;

/// Waits for changes of one group, from [`Group::watch`]. It does not keep the group in memory.
pub struct Watch<M: StateMachine> {
    group: Group<M>,
    notify: Arc<Notify>,
    seen: (LogIndex, Option<NodeId>),
}

impl<M: StateMachine> Watch<M> {
    pub(crate) fn new(group: &Group<M>) -> Watch<M> {
        let notify = group.shared().frontend.watch(group.id());
        Watch { group: group.clone(), notify, seen: (group.applied(), group.leader()) }
    }

    /// Waits until this member has applied another log entry or knows of another leader, since the
    /// watch was created or this method last returned. Returns the applied index, which every later
    /// read on this member includes.
    ///
    /// Not every entry changes the state machine. The call fails if the member stops or no longer
    /// has the group, or if its replica has failed. Dropping the future loses no change.
    pub async fn changed(&mut self) -> Result<LogIndex, RequestError> {
        loop {
            let notified = self.notify.notified();
            self.group.check_hosted()?;
            self.group.check_works()?;
            let index = self.group.applied().max(self.seen.0);
            let leader = self.group.leader();
            if std::mem::replace(&mut self.seen, (index, leader)) != self.seen {
                return Ok(index);
            }
            biased_select! {
                () = notified => {},
                () = self.group.shared().stopping() => {},
            }
        }
    }
}

impl<M: StateMachine> fmt::Debug for Watch<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watch({:?} after index {})", self.group, self.seen.0)
    }
}

/// The commands that a group has applied, in order, from [`Group::commands_after`].
pub struct Commands<M: StateMachine> {
    watch: Watch<M>,
    /// The last entry that was read from the log.
    read: LogIndex,
    returned: LogIndex,
    ready: VecDeque<(LogIndex, M::Command)>,
}

impl<M: StateMachine> Commands<M> {
    pub(crate) fn new(group: &Group<M>, after: LogIndex) -> Commands<M> {
        // A group's log begins after `BOOT_INDEX`.
        Commands {
            watch: Watch::new(group),
            read: after.max(BOOT_INDEX),
            returned: after,
            ready: VecDeque::new(),
        }
    }

    /// Returns the next command and its log index, and waits for one if necessary. A retry that a
    /// session has recognized is left out.
    ///
    /// Fails with [`RequestError::LogTrimmed`] if this member's log no longer has the next command.
    /// After any other error the call may be repeated. Dropping the future loses no command.
    pub async fn next(&mut self) -> Result<(LogIndex, M::Command), RequestError> {
        loop {
            if let Some(next) = self.ready.pop_front() {
                self.returned = next.0;
                return Ok(next);
            }
            if self.watch.group.applied() > self.read {
                self.read_log().await?;
            } else {
                self.watch.changed().await?;
            }
        }
    }

    /// Returns whether the last command from [`next`](Self::next) was the last one with its index, so
    /// that a stream can be resumed after that index. Without [`StateMachine::BATCHES`] it always is.
    pub fn is_index_complete(&self) -> bool {
        self.ready.front().is_none_or(|(index, _)| *index > self.returned)
    }

    async fn read_log(&mut self) -> Result<(), RequestError> {
        let group = &self.watch.group;
        let from = self.read.next();
        let mut backoff = group.backoff();
        let entries = loop {
            let read = |token| Action::ReadApplied { token, group: group.id(), from };
            match group.request(read).await? {
                AnswerOf::Entries { entries, .. } if !entries.is_empty() => break entries,
                AnswerOf::Entries { trimmed, .. } if from <= trimmed => {
                    return Err(RequestError::LogTrimmed { up_to: trimmed });
                }
                // The core has yet to learn of the applied index, or is repairing the entry.
                AnswerOf::Entries { .. } if backoff.wait().await? => {}
                AnswerOf::Entries { .. } => return Err(RequestError::Unanswered(Error::Timeout)),
                other => unreachable!("a read of the log was answered with {other:?}"),
            }
        };

        let view = group.load().await?.view();
        group.check_works()?;

        // A group that is being repaired has an empty view.
        let known = &entries[..entries.partition_point(|entry| entry.index <= view.index())];
        let last = known.last().ok_or(Error::Damaged)?.index;

        let decode = |(index, command): (_, bytes::Bytes)| Some((index, (group.decode)(&command)?));
        let commands: Option<_> = view.applied_commands(known)?.into_iter().map(decode).collect();
        self.ready = commands.ok_or(Error::UndecodableCommand)?;
        self.read = last;
        Ok(())
    }
}

impl<M: StateMachine> fmt::Debug for Commands<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Commands({:?} after index {})", self.watch.group, self.read)
    }
}
