//! Keeps a store that takes long to open, until a later attempt collects it.

use super::Managed;
use super::patience::{Patience, STORE_WAIT};
use crate::extension::opener::{InUse, Replica};
use crate::runtime::lock;
use crate::types::{GroupId, LogIndex, StorageError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

type Opened = Result<Managed, StorageError>;

/// The stores that were still opening when their wait ended.
#[derive(Debug, Default)]
pub(super) struct SlowOpens(Mutex<BTreeMap<GroupId, SlowOpen>>);

#[derive(Debug)]
struct SlowOpen {
    /// Names the store's directory.
    installed: LogIndex,
    result: Arc<Mutex<Option<Opened>>>,
}

impl SlowOpens {
    /// Returns the result of `open`, or of an earlier call for the same store. There is none while that runs.
    pub fn open(
        &self,
        patience: Patience,
        Replica { group, installed, .. }: Replica<'_>,
        open: impl FnOnce() -> Opened + Send + 'static,
    ) -> Option<Opened> {
        let earlier = lock(&self.0).remove(&group).filter(|it| it.installed == installed);
        let attempt = earlier.unwrap_or_else(|| {
            let attempt = SlowOpen { installed, result: Arc::default() };
            let result = attempt.result.clone();
            patience.run(STORE_WAIT, move || {
                let opened = open();
                *lock(&result) = Some(opened);
            });
            attempt
        });

        let opened = lock(&attempt.result).take();
        if opened.is_none() {
            lock(&self.0).insert(group, attempt);
        }
        opened
    }

    /// Forgets the stores that have been replaced or deleted.
    pub fn retain(&self, in_use: InUse<'_>) {
        lock(&self.0).retain(|group, _| in_use(*group).is_none());
    }
}
