//! Tells readers and the core what a step has changed.

use super::ApplyWorker;
use crate::StateMachine;
use crate::apply::reports::StoreSpace;
use crate::apply::{AppliedBatch, Pressure};
use crate::effects::action::Action;
use crate::effects::effect::Effect;
use crate::types::version::ClusterVersion;
use crate::types::{GroupId, LogIndex, StorageError};

/// What the core was last told.
#[derive(Debug)]
pub(super) struct Reported {
    pub pressure: Pressure,
    space: StoreSpace,
    version: ClusterVersion,
    awaits_promotion: bool,
}

impl Reported {
    pub fn new(version: ClusterVersion) -> Reported {
        Reported {
            pressure: Pressure::default(),
            space: StoreSpace::default(),
            version,
            awaits_promotion: false,
        }
    }
}

impl<M: StateMachine> ApplyWorker<M> {
    /// If this step has created or loaded groups, publishes their read-only views before its other
    /// effects. A client that created a group then finds it as soon as the response arrives, and the
    /// group's watchers miss no events.
    pub(super) fn publish_opened(&mut self, effects: &mut Vec<Effect<M>>) {
        let opened = self.applier.take_opened();
        if !opened.is_empty() {
            let view = |(group, applied, view)| Effect::View { group, applied, view };
            effects.splice(..0, opened.into_iter().map(view));
        }
    }

    pub(super) fn publish(&mut self, batch: Box<AppliedBatch<M>>, effects: &mut Vec<Effect<M>>) {
        self.reported.pressure = batch.pressure;
        effects.push(Effect::Publish(batch));
    }

    /// Publishes a new read-only view of the group's state. That drops the previous view, which may
    /// be keeping freed pages from being reused.
    pub(super) fn publish_view(&self, group: GroupId, effects: &mut Vec<Effect<M>>) {
        if let Some(view) = self.applier.view(group) {
            let applied = self.applier.state_hash(group).map_or(LogIndex::ZERO, |state| state.0);
            effects.push(Effect::View { group, applied, view });
        }
    }

    /// Tells the core of a change in the group's size that no batch has reported.
    pub(super) fn report_size(&mut self, group: GroupId, effects: &mut Vec<Effect<M>>) {
        if let Some(used_bytes) = self.applier.measure_group(group) {
            effects.push(Effect::Core(Action::Resized { group, used_bytes }));
        }
    }

    /// Reports the store's space usage if it has changed since it was last reported.
    pub(super) fn report_pressure(&mut self, effects: &mut Vec<Effect<M>>) {
        let pressure = self.applier.pressure();
        if std::mem::replace(&mut self.reported.pressure, pressure) != pressure {
            effects.push(Effect::Pressure(pressure));
            effects.push(Effect::Core(Action::Space { pressure }));
        }
    }

    pub(super) fn report_version(&mut self, effects: &mut Vec<Effect<M>>) {
        let version = self.applier.prepared_version();
        if std::mem::replace(&mut self.reported.version, version) != version {
            effects.push(Effect::Core(Action::VersionPrepared { version }));
        }
    }

    /// Puts what this member has begun to need before the step's other effects.
    pub(super) fn report_needs(
        &mut self,
        effects: &mut Vec<Effect<M>>,
    ) -> Result<(), StorageError> {
        if !self.reported.awaits_promotion && self.applier.awaits_promotion()? {
            self.reported.awaits_promotion = true;
            effects.insert(0, Effect::Core(Action::SeekPromotion));
        }

        let space = self.applier.space();
        if std::mem::replace(&mut self.reported.space, space) != space {
            effects.insert(0, Effect::Core(Action::StoreSpace(space)));
        }
        Ok(())
    }
}
