//! Fills a new group's only replica from a backup. The member fetches that as a snapshot from itself.

use crate::types::GroupId;
use crate::types::callback::Callback;
use std::collections::BTreeMap;

/// Gets the cause if the import has failed.
pub type Outcome = Callback<Result<(), String>>;

/// The callers that wait for an import.
#[derive(Debug, Default)]
pub struct Imports(BTreeMap<GroupId, Outcome>);

impl Imports {
    pub fn begin(&mut self, group: GroupId, outcome: Outcome) {
        self.0.insert(group, outcome);
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    /// Does nothing unless the group is being imported.
    pub fn end(&mut self, group: GroupId, result: Result<(), &str>) {
        if let Some(outcome) = self.0.remove(&group) {
            outcome.call(result.map_err(str::to_string));
        }
    }
}
