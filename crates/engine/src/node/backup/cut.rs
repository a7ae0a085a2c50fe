//! Saves groups as they all were at one moment.
//!
//! A *round* asks each group, through a read barrier, whether a command has been committed since its state
//! was pinned, and pins it again if so. If a round finds no change, every pinned state was its group's latest
//! when that round began. That needs no clock. So that such a round comes under load too, the members hold back
//! their commands meanwhile (`managed::services::hold`).

use crate::effects::action::Action;
use crate::managed::backup::{BackupError, BackupWriter};
use crate::managed::{Request, RequestError};
use crate::node::Group;
use crate::node::link::Link;
use crate::node::link::wire::Call;
use crate::node::pins::Pins;
use crate::{Error, LogIndex, NodeId, StateMachine};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Number of groups that a round asks at a time.
const CONCURRENCY: usize = 512;
/// The longest time of each attempt's hold, in halves of an election timeout. If this member dies, the others
/// wait that out, so the first is short.
const HOLDS: [u64; 5] = [1, 2, 4, 8, 8];
/// No command is beyond this index, so a round with it pins nothing.
const NEVER: LogIndex = LogIndex(u64::MAX);

/// One group of a backup.
pub(super) struct Part<M: StateMachine> {
    pub group: Group<M>,
    /// The way to the member that has the replica, unless that is this one.
    host: Option<Link>,
    /// The index of its pinned or written state.
    index: LogIndex,
    is_written: bool,
}

pub(super) struct Cut<M: StateMachine> {
    root: Group<M>,
    pins: Pins,
    /// A member releases its pins when its link closes.
    links: BTreeMap<NodeId, Link>,
    parts: Vec<Part<M>>,
}

/// Ends a hold when it is dropped.
struct Hold<'a, M: StateMachine>(&'a Group<M>, u64);

impl<'a, M: StateMachine> Hold<'a, M> {
    fn begin(root: &'a Group<M>, ms: u64) -> Hold<'a, M> {
        let id = root.shared().io.entropy.u64();
        root.shared().core.send(Action::Extension(Request::Hold { id, ms }));
        Hold(root, id)
    }
}

impl<M: StateMachine> Drop for Hold<'_, M> {
    fn drop(&mut self) {
        self.0.shared().core.send(Action::Extension(Request::Hold { id: self.1, ms: 0 }));
    }
}

impl<M: StateMachine> Cut<M> {
    pub fn new(root: &Group<M>) -> Cut<M> {
        Cut { root: root.clone(), pins: Pins::default(), links: BTreeMap::new(), parts: Vec::new() }
    }

    /// Adds the groups that can be read now, so that no hold waits for the others. Returns those.
    pub async fn add(&mut self, groups: Vec<Group<M>>) -> Vec<(Group<M>, RequestError)> {
        let mut unread = Vec::new();
        let mut trying = Vec::from_iter(groups.into_iter().map(|group| (group, Vec::new(), None)));

        while !trying.is_empty() {
            let mut parts = Vec::new();
            let mut histories = Vec::new();
            for (group, mut tried, error) in std::mem::take(&mut trying) {
                match self.next_source(&group, &mut tried) {
                    Some(host) => {
                        parts.push(Part { group, host, index: NEVER, is_written: false });
                        histories.push(tried);
                    }
                    None => {
                        let error = error.unwrap_or_else(|| group.unreachable());
                        unread.push((group, error));
                    }
                }
            }

            let results = self.ask_all(&parts).await;
            for ((part, tried), result) in parts.into_iter().zip(histories).zip(results) {
                match result {
                    Ok(_) => self.parts.push(Part { index: LogIndex::ZERO, ..part }),
                    Err(error) => trying.push((part.group, tried, Some(error))),
                }
            }
        }
        unread
    }

    /// Returns the next replica to try. A member that has one uses no other.
    fn next_source(&mut self, group: &Group<M>, tried: &mut Vec<NodeId>) -> Option<Option<Link>> {
        let shared = &self.root.member.shared;
        let host = if group.is_home() { shared.node } else { group.next_host(tried)? };
        if tried.contains(&host) {
            return None;
        }

        tried.push(host);
        let link = || self.links.entry(host).or_insert_with(|| Link::open(shared, host)).clone();
        Some((host != shared.node).then(link))
    }

    async fn ask(&self, part: &Part<M>) -> Result<Option<LogIndex>, RequestError> {
        let Some(link) = &part.host else { return self.pins.pin(&part.group, part.index).await };
        let answer = part.group.call(link, Call::Pin(part.index)).await.map_err(|it| it.error)?;
        Ok(crate::decode(&answer).ok().map(LogIndex))
    }

    async fn ask_all(&self, parts: &[Part<M>]) -> Vec<Result<Option<LogIndex>, RequestError>> {
        let asks = Vec::from_iter(parts.iter().map(|part| self.ask(part)));
        stream::iter(asks).buffered(CONCURRENCY).collect().await
    }

    /// Runs a round, and returns the last group that has changed.
    async fn round(&mut self) -> Result<Option<Group<M>>, BackupError> {
        let results = self.ask_all(&self.parts).await;

        let mut changed = None;
        for (part, result) in self.parts.iter_mut().zip(results) {
            if let Some(index) = result.map_err(|error| part.group.failed(error))? {
                (part.index, part.is_written) = (index, false);
                changed = Some(part.group.clone());
            }
        }
        Ok(changed)
    }

    /// Writes one group after the other, so that only those that change afterwards need a pin at the same
    /// time. A pin keeps a store of the application's own open.
    pub async fn write_ahead(&mut self, writer: &mut BackupWriter) -> Result<(), BackupError> {
        for at in 0..self.parts.len() {
            let part = &self.parts[at];
            let index = self.ask(part).await.map_err(|error| part.group.failed(error))?;
            self.write_part(part, writer).await?;

            self.parts[at].index = index.unwrap_or_default();
            self.parts[at].is_written = true;
        }
        Ok(())
    }

    /// Pins the groups at one moment.
    pub async fn make(&mut self) -> Result<(), BackupError> {
        if let [_] = self.parts[..] {
            return self.round().await.map(drop);
        }

        let root = self.root.clone();
        let clock = &root.shared().io.clock;
        let election_ms = root.shared().election_ms.load(Ordering::Relaxed);

        let mut changed = root.clone();
        for ms in HOLDS.map(|halves| halves * election_ms / 2) {
            let hold = Hold::begin(&root, ms);
            let until = clock.now() + Duration::from_millis(ms);

            // Idle groups need two rounds, however long those take.
            let mut rounds = 0;
            while rounds < 2 || clock.now() < until {
                let Some(group) = self.round().await? else { return Ok(()) };
                changed = group;
                rounds += 1;
            }

            probe("managed/hold-ended-before-cut");
            drop(hold);
            let pause = root.member.sleep(Duration::from_millis(ms / 2));
            pause.await.map_err(|error| root.failed(error.into()))?;
        }
        Err(changed.failed(RequestError::Unanswered(Error::Timeout)))
    }

    /// Pins this member's replica of a group, whether or not that has a quorum.
    pub async fn add_replica(&mut self, group: Group<M>) -> Result<(), BackupError> {
        let index = self.pins.pin_replica(&group).await.map_err(|error| group.failed(error))?;
        self.parts.push(Part { group, host: None, index, is_written: false });
        Ok(())
    }

    pub async fn write(&self, writer: &mut BackupWriter) -> Result<(), BackupError> {
        for part in self.parts.iter().filter(|part| !part.is_written) {
            self.write_part(part, writer).await?;
        }
        Ok(())
    }

    async fn write_part(
        &self,
        part: &Part<M>,
        writer: &mut BackupWriter,
    ) -> Result<(), BackupError> {
        while let Some(frame) = self.next_frame(part).await? {
            writer.add_frame(&frame)?;
        }
        Ok(())
    }

    async fn next_frame(&self, part: &Part<M>) -> Result<Option<Bytes>, BackupError> {
        let group = &part.group;
        if let Some(link) = &part.host {
            let frame = group.call(link, Call::NextFrame).await;
            return Ok(
                Some(frame.map_err(|it| group.failed(it.error))?).filter(|it| !it.is_empty())
            );
        }

        match self.pins.next_frame(group.id()) {
            Err(error) if error.is_damaged_page() => {
                group.shared().read_failed(error);
                Err(group.failed(Error::Damaged.into()))
            }
            frame => Ok(frame?),
        }
    }
}
