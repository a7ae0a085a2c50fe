//! The member state that a snapshot is written from, and its conversion to bucket rows.

use super::rows;
use super::rows::Rows;
use crate::bbolt;
use crate::restore::StoreSource;
use bytes::BytesMut;
use quorate_engine::codec::group::encode_group;
use quorate_kv::Applier;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::{GroupId, KeyspaceInfo, LogIndex, Member, NodeId, StorageError, Term};
use std::collections::BTreeMap;

/// The data that a snapshot file is written from: the membership, and a read-only view of each
/// keyspace. Each view is consistent, but different keyspaces' views may be from different moments.
#[derive(Clone, Debug)]
pub struct Contents {
    pub groups: Vec<(GroupId, KeyspaceView)>,
    /// The name and settings of each named keyspace.
    pub listed: BTreeMap<GroupId, KeyspaceInfo>,
    pub members: Vec<Member>,
    pub removed: Vec<NodeId>,
    /// The last applied index of the root group.
    pub applied: LogIndex,
    pub term: Term,
}

impl Contents {
    pub(super) fn rows(&self, at: usize, bucket: &str) -> Result<Rows, StorageError> {
        let (group, view) = &self.groups[at];
        let is_root = *group == GroupId::ROOT;
        Ok(match bucket {
            "alarm" => rows::of_alarms(&view.alarms(None)),
            "auth" => rows::of_auth(view.auth()),
            "authRoles" => rows::of_roles(view.auth()),
            "authUsers" => rows::of_users(view.auth()),
            "lease" => rows::of_leases(&view.leases()?),
            "members" if is_root => rows::of_members(&self.members),
            "members_removed" if is_root => rows::of_removed(&self.removed),
            "meta" => self.meta(*group, view),
            "cluster" | "members" | "members_removed" => Rows::new(),
            other => unreachable!("a bucket without content: {other}"),
        })
    }

    fn keyspace_row(&self, group: GroupId) -> Rows {
        let mut meta = Rows::new();
        if let Some(keyspace) = self.listed.get(&group) {
            let mut row = BytesMut::new();
            encode_group(keyspace, &mut row);
            meta.insert(rows::KEYSPACE.to_vec(), row.to_vec());
        }
        meta
    }

    /// Builds the `meta` bucket for the named keyspace `group`, whose data is copied from `export`.
    /// An export is a snapshot of that keyspace alone. The compact revisions are taken from the
    /// export's own `meta` bucket.
    pub(super) fn exported_meta(
        &self,
        group: GroupId,
        export: &bbolt::Reader,
    ) -> Result<Rows, StorageError> {
        let mut meta = self.keyspace_row(group);
        let mut cursor = export.bucket(b"meta")?;
        while let Some((key, value)) = cursor.next_entry()? {
            if [rows::SCHEDULED_COMPACT, rows::FINISHED_COMPACT].contains(&&key[..]) {
                meta.insert(key.to_vec(), value.to_vec());
            }
        }
        Ok(meta)
    }

    fn meta(&self, group: GroupId, view: &KeyspaceView) -> Rows {
        let mut meta = self.keyspace_row(group);
        if group == GroupId::ROOT {
            let mut set = |name: &[u8], value: Vec<u8>| meta.insert(name.to_vec(), value);
            set(rows::CONSISTENT_INDEX, self.applied.0.to_be_bytes().to_vec());
            set(rows::TERM, self.term.0.to_be_bytes().to_vec());
            set(rows::CONF_STATE, rows::conf_state(&self.members));
        }

        let compacted = view.compact_revision();
        if compacted >= 0 {
            meta.insert(rows::SCHEDULED_COMPACT.to_vec(), rows::revision(compacted));
            // While a compaction is pending, omit `finishedCompactRev`. A server that starts from
            // the snapshot then completes the compaction.
            if !view.compaction_pending() {
                meta.insert(rows::FINISHED_COMPACT.to_vec(), rows::revision(compacted));
            }
        }
        meta
    }
}

impl Contents {
    /// Returns the snapshot contents of a stopped member, read from its state machine.
    pub fn from_applier(applier: &Applier) -> Contents {
        let has = |group: &GroupId| {
            *group == GroupId::ROOT || applier.meta(*group).is_some_and(|meta| !meta.is_empty())
        };
        let groups =
            applier.groups().filter(has).filter_map(|group| Some((group, applier.view(group)?)));

        let root = applier.root();
        let meta = applier.meta(GroupId::ROOT).expect("every member has group 1");
        Contents {
            groups: groups.collect(),
            listed: root.catalogue.listed().into_iter().filter(|(group, _)| has(group)).collect(),
            members: root.members.values().cloned().collect(),
            removed: root.removed.iter().copied().collect(),
            applied: meta.applied,
            term: meta.term,
        }
    }

    /// Returns the keyspaces of a store file, without any membership.
    pub fn of_store(store: &StoreSource) -> Result<Contents, StorageError> {
        Ok(Contents {
            groups: store.views().collect(),
            listed: BTreeMap::new(),
            members: Vec::new(),
            removed: Vec::new(),
            applied: LogIndex::ZERO,
            term: Term::ZERO,
        })
    }
}
