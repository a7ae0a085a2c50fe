//! Collects what a snapshot of a running member is written from.

use super::NodeHandle;
use quorate_backup::snapshot::Contents;
use quorate_kv::types::{ApiError, GroupId, LogIndex, Term};
use std::collections::BTreeMap;

impl NodeHandle {
    /// Returns the default keyspace and the membership, without the named keyspaces.
    pub(crate) fn default_contents(&self) -> Contents {
        assert!(self.is_default(), "the handle is a named keyspace's");
        let applied = self.status().applied_index;
        let term = self.raft_term();
        let root = self.cluster_state();
        Contents {
            groups: vec![(GroupId::ROOT, self.view())],
            listed: BTreeMap::new(),
            members: root.members.values().cloned().collect(),
            removed: root.removed.iter().copied().collect(),
            applied: LogIndex(applied),
            term: Term(term),
        }
    }

    /// Returns this named keyspace, as if it were a cluster of its own. Fails if it is evicted.
    pub(crate) fn keyspace_contents(&self) -> Result<Contents, ApiError> {
        let applied = LogIndex(self.status().applied_index);
        let term = Term(self.raft_term());

        Ok(Contents {
            groups: vec![(GroupId::ROOT, self.hosted_view()?)],
            listed: BTreeMap::new(),
            members: Vec::new(),
            removed: Vec::new(),
            applied,
            term,
        })
    }
}
