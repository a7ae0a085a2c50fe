//! Publishes a member's `RepairStatus` to its clients, and logs damage and repairs.

use super::{ExitReason, Shared, lock};
use crate::effects::action::Action;
use crate::repair::{RepairAction, RepairEvent, RepairStatus, ScrubConfig};
use crate::runtime::{Frontend, Observation};
use crate::types::StorageError;
use crate::types::group::ROOT_GROUP_NAME;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tracing::Level;

#[derive(Default)]
pub(in crate::runtime) struct Repairs {
    status: Mutex<RepairStatus>,
    scrub_requests: AtomicU64,
    /// Whether a reader has met a damaged page since the core's last tick.
    has_reported: AtomicBool,
}

impl Repairs {
    pub fn tick(&self) {
        self.has_reported.store(false, Ordering::Relaxed);
    }
}

impl<F: Frontend> Shared<F> {
    /// Returns the damage that this member knows of and what it has repaired, as of the last tick.
    pub fn repair_status(&self) -> RepairStatus {
        lock(&self.repairs.status).clone()
    }

    /// Starts a scrub, a background pass that reads all stored data to find damage. Returns the
    /// number of this request. The pass is complete once `ScrubStatus::request_done` has reached
    /// that number.
    pub fn start_scrub(&self) -> u64 {
        let request = self.repairs.scrub_requests.fetch_add(1, Ordering::Relaxed) + 1;
        self.core.send(Action::Repair(RepairAction::StartScrub(request)));
        request
    }

    /// Sets how often and how fast the scrubber runs.
    pub fn configure_scrub(&self, config: ScrubConfig) {
        self.core.send(Action::Repair(RepairAction::ConfigureScrub(config)));
    }

    /// Handles the error of a read from a view. Returns true if a page is damaged, which starts its
    /// repair. Any other error stops the member.
    pub fn read_failed(&self, error: StorageError) -> bool {
        if !error.is_damaged_page() {
            tracing::error!(%error, "a read from the store failed; stopping the member");
            self.end(ExitReason::Storage(error));
            return false;
        }
        if !self.repairs.has_reported.swap(true, Ordering::Relaxed) {
            self.core.send(Action::Repair(RepairAction::PageDamaged));
        }
        true
    }

    pub(in crate::runtime) fn on_repair_event(&self, event: RepairEvent) {
        match &event {
            RepairEvent::Status(status) => {
                *lock(&self.repairs.status) = (**status).clone();
                return;
            }
            RepairEvent::ReplicaFailed(group, failure) => {
                self.failed.begin(*group, failure.clone());
                F::observe(self, Observation::GroupChanged(Some(*group)));
            }
            RepairEvent::FailureEnded(group) => self.failed.end(*group),
            _ => {}
        }

        let root = lock(&self.root).clone();
        let name = |id| {
            root.catalogue.groups.get(&id).map_or(ROOT_GROUP_NAME, |entry| &entry.keyspace.name)
        };
        let (replica, advice) = (event.group().map(name), F::advice(&event));
        match event.level() {
            Level::ERROR => tracing::error!(replica, "{event}{advice}"),
            Level::WARN => tracing::warn!(replica, "{event}{advice}"),
            _ => tracing::info!(replica, "{event}{advice}"),
        }
    }
}
