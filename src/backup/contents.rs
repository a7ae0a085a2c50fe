//! What a backup holds, entry by entry in the file's order.

use super::rows::{self, Rows};
use crate::codec::keyspace::encode_keyspace;
use crate::multiraft::Applier;
use crate::mvcc::{HistoryRead, HistoryValue, KeyspaceView};
use crate::node::NodeHandle;
use crate::node::restore::StoreSource;
use crate::types::{
    ApiError, GroupId, KeyspaceInfo, LogIndex, Member, NodeId, Phase, StorageError, Term,
};
use bytes::BytesMut;
use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

/// The state of one member. Each group is of one moment, and they owe each other nothing.
#[derive(Clone, Debug)]
pub struct Contents {
    pub groups: Vec<(GroupId, KeyspaceView)>,
    /// Of the further groups.
    pub listed: BTreeMap<GroupId, KeyspaceInfo>,
    pub members: Vec<Member>,
    pub removed: Vec<NodeId>,
    /// The newest entry of group 1 in it.
    pub applied: LogIndex,
    pub term: Term,
}

/// Those of group 1; `key` has the history, and the others a few rows each.
const BUCKETS: [&str; 10] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
];

/// The bucket of a group that corresponds to group 1's `bucket`.
pub(super) fn bucket_of(group: GroupId, bucket: &str) -> String {
    if group == GroupId::ROOT { bucket.into() } else { format!("group-{}/{bucket}", group.0) }
}

impl Contents {
    fn rows(&self, at: usize, bucket: &str) -> Result<Rows, StorageError> {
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

    fn meta(&self, group: GroupId, view: &KeyspaceView) -> Rows {
        let mut meta = Rows::new();
        if let Some(keyspace) = self.listed.get(&group) {
            let mut row = BytesMut::new();
            encode_keyspace(keyspace, &mut row);
            meta.insert(rows::KEYSPACE.to_vec(), row.to_vec());
        }
        if group == GroupId::ROOT {
            let mut set = |name: &[u8], value: Vec<u8>| meta.insert(name.to_vec(), value);
            set(rows::CONSISTENT_INDEX, self.applied.0.to_be_bytes().to_vec());
            set(rows::TERM, self.term.0.to_be_bytes().to_vec());
            set(rows::CONF_STATE, rows::conf_state(&self.members));
        }
        let compacted = view.compact_revision();
        if compacted >= 0 {
            meta.insert(rows::SCHEDULED_COMPACT.to_vec(), rows::revision(compacted));
            // Otherwise a server that starts on it removes first what this one has not yet.
            if !view.compaction_pending() {
                meta.insert(rows::FINISHED_COMPACT.to_vec(), rows::revision(compacted));
            }
        }
        meta
    }
}

/// What `Entries::next` has come to.
#[derive(Debug)]
pub(super) enum Next {
    Entry(Value),
    /// The bucket of `Entries::bucket` is complete.
    BucketEnd,
    End,
}

/// An entry's value, which only who writes it needs to have.
#[derive(Debug)]
pub(super) enum Value {
    Row(Vec<u8>),
    Version(HistoryValue),
}

impl Value {
    pub fn size(&self) -> usize {
        match self {
            Value::Row(bytes) => bytes.len(),
            Value::Version(version) => version.size(),
        }
    }

    /// Appends it.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            Value::Row(bytes) => out.extend_from_slice(bytes),
            Value::Version(version) => version.put(out),
        }
    }
}

/// Goes through all buckets in the order of their names.
#[derive(Debug)]
pub(super) struct Entries {
    contents: Arc<Contents>,
    /// Name, place of its group, which of `BUCKETS`: the last one comes first.
    buckets: Vec<(String, usize, &'static str)>,
    open: Option<Open>,
}

#[derive(Debug)]
enum Open {
    Rows(btree_map::IntoIter<Vec<u8>, Vec<u8>>),
    History(HistoryRead),
}

impl Entries {
    pub fn new(contents: Arc<Contents>) -> Entries {
        let mut buckets = Vec::new();
        for (at, (group, _)) in contents.groups.iter().enumerate() {
            buckets.extend(BUCKETS.map(|bucket| (bucket_of(*group, bucket), at, bucket)));
        }
        buckets.sort_by(|a, b| b.0.cmp(&a.0));
        Entries { contents, buckets, open: None }
    }

    /// Replaces `key` by the next entry's.
    pub fn next(&mut self, key: &mut Vec<u8>) -> Result<Next, StorageError> {
        let Some((_, at, bucket)) = self.buckets.last() else { return Ok(Next::End) };
        let open = match &mut self.open {
            Some(open) => open,
            None if *bucket == "key" => {
                let view = &self.contents.groups[*at].1;
                self.open.insert(Open::History(view.read_history()?))
            }
            None => self.open.insert(Open::Rows(self.contents.rows(*at, bucket)?.into_iter())),
        };
        let value = match open {
            Open::History(history) => history.next(key)?.map(Value::Version),
            Open::Rows(rows) => rows.next().map(|(row_key, value)| {
                *key = row_key;
                Value::Row(value)
            }),
        };
        Ok(value.map_or(Next::BucketEnd, Next::Entry))
    }

    /// The bucket whose entries come next.
    pub fn name(&self) -> Option<&str> {
        self.buckets.last().map(|(name, ..)| name.as_str())
    }

    /// Goes on to the next bucket. Returns the name of the one that is over.
    pub fn end_bucket(&mut self) -> String {
        self.open = None;
        self.buckets.pop().expect("there was a bucket").0
    }
}

impl Contents {
    /// Of a member that does not run.
    pub fn of_applier(applier: &Applier) -> Contents {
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

    /// Of a member that runs: of the keyspace that the handle is for, as if it were a cluster of its own;
    /// of the default one with all others, save those that are being loaded or live on other members. Refused
    /// while this member lags behind the end of a load, or has one of them folded.
    pub fn of_node(node: &NodeHandle) -> Result<Contents, ApiError> {
        let (applied, term, root) = (node.status().applied_index, node.raft_term(), node.root());
        let view = |of: &NodeHandle| {
            // In this order: the view of a replica that has ended is empty.
            Some(of.view())
                .filter(|_| of.is_default() || of.has_state())
                .ok_or(ApiError::KeyspaceElsewhere)
        };
        let mut groups = vec![(GroupId::ROOT, view(node)?)];
        let (mut listed, mut members, mut removed) = (BTreeMap::new(), Vec::new(), Vec::new());
        if node.is_default() {
            listed = root.catalogue.listed();
            listed.retain(|group, keyspace| {
                keyspace.phase != Phase::Loading && node.home_of(*group).is_none()
            });
            members = root.members.values().cloned().collect();
            removed = root.removed.iter().copied().collect();
            for &group in listed.keys() {
                let view = view(&node.of_group(group).ok_or(ApiError::KeyspaceElsewhere)?)?;
                if !view.is_whole(root.catalogue.groups[&group].load.is_some()) {
                    return Err(ApiError::KeyspaceLoading);
                }
                groups.push((group, view));
            }
        }
        let (applied, term) = (LogIndex(applied), Term(term));
        Ok(Contents { groups, listed, members, removed, applied, term })
    }

    /// Of a store whose member is not there.
    pub fn of_store(store: &StoreSource) -> Result<Contents, StorageError> {
        let groups = store.keyspaces()?;
        let groups = groups.iter().map(|keyspace| (keyspace.group(), keyspace.view())).collect();
        Ok(Contents {
            groups,
            listed: BTreeMap::new(),
            members: Vec::new(),
            removed: Vec::new(),
            applied: LogIndex::ZERO,
            term: Term::ZERO,
        })
    }
}
