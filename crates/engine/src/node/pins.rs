//! The states that one member has pinned for one backup, which may be another member's.

use crate::effects::jobs::ApplyWorkerJob;
use crate::io::biased_select;
use crate::managed::RequestError;
use crate::managed::backup::{GroupFrames, Pinned};
use crate::node::Group;
use crate::runtime::lock;
use crate::types::callback::Callback;
use crate::{Error, GroupId, LogIndex, StateMachine, StorageError};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct Pins(Mutex<BTreeMap<GroupId, GroupFrames>>);

impl Pins {
    /// Pins the group's latest state and returns its index, unless no command has been committed since the
    /// index `pinned`.
    pub async fn pin<M: StateMachine>(
        &self,
        group: &Group<M>,
        pinned: LogIndex,
    ) -> Result<Option<LogIndex>, RequestError> {
        group.check_hosted()?;
        group.check_usable()?;
        group.barrier().await?;

        let view = group.load().await?.view();
        group.check_usable()?;
        if view.index() > LogIndex::ZERO && view.changed_at <= pinned {
            return Ok(None);
        }
        self.pin_replica(group).await.map(Some)
    }

    /// Pins what this member has applied.
    pub async fn pin_replica<M: StateMachine>(
        &self,
        group: &Group<M>,
    ) -> Result<LogIndex, RequestError> {
        group.check_hosted()?;
        group.check_usable()?;

        let (sender, receiver) = oneshot::channel();
        let callback = Callback::new(|pinned| drop(sender.send(pinned)));
        group.shared().state.send(ApplyWorkerJob::PinForBackup(group.id(), callback));
        let pinned = biased_select! {
            pinned = receiver => pinned.ok().flatten(),
            () = group.shared().stopping() => None,
        };

        // The replica may have been replaced by an empty one meanwhile.
        group.check_hosted()?;
        group.check_usable()?;
        let pinned =
            pinned.filter(|it| it.pin.meta.index > LogIndex::ZERO).ok_or(Error::Damaged)?;

        let (index, version) = (pinned.pin.meta.index, group.member.cluster_state().version);
        let frames = Pinned(pinned).into_frames(group.machine_type, version);
        let _earlier = lock(&self.0).insert(group.id(), frames);
        Ok(index)
    }

    /// Reads the disk, and releases the group after its last frame.
    pub fn next_frame(&self, group: GroupId) -> Result<Option<Bytes>, StorageError> {
        let frames = lock(&self.0).remove(&group);
        let mut frames =
            frames.ok_or_else(|| StorageError::application("the group is not pinned"))?;

        let frame = frames.next()?;
        if frame.is_some() {
            lock(&self.0).insert(group, frames);
        }
        Ok(frame)
    }
}
