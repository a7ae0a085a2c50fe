//! What a backup holds, entry by entry in the file's order.

use super::image::Image;
use super::manifest;
use super::rows::{self, Rows};
use crate::bbolt;
use crate::codec::keyspace::encode_keyspace;
use crate::multiraft::Applier;
use crate::mvcc::{HistoryRead, HistoryValue, KeyspaceView};
use crate::node::NodeHandle;
use crate::node::restore::StoreSource;
use crate::types::{
    ApiError, GroupId, KeyspaceInfo, LogIndex, Member, NodeId, Phase, StorageError, Term,
};
use bytes::{Bytes, BytesMut};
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

    fn keyspace_row(&self, group: GroupId) -> Rows {
        let mut meta = Rows::new();
        if let Some(keyspace) = self.listed.get(&group) {
            let mut row = BytesMut::new();
            encode_keyspace(keyspace, &mut row);
            meta.insert(rows::KEYSPACE.to_vec(), row.to_vec());
        }
        meta
    }

    /// The `meta` bucket of a keyspace that is copied from its export, where it was the default one.
    fn exported_meta(&self, group: GroupId, export: &bbolt::Reader) -> Result<Rows, StorageError> {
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
    Row(Bytes),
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
    image: Arc<Image>,
    /// Name, origin, which of `BUCKETS`: the last one comes first.
    buckets: Vec<(String, Origin, &'static str)>,
    open: Option<Open>,
}

/// Where a bucket's entries come from.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// An index into `Contents::groups`.
    View(usize),
    Export(GroupId),
    Manifest,
}

#[derive(Debug)]
enum Open {
    Rows(btree_map::IntoIter<Vec<u8>, Vec<u8>>),
    History(HistoryRead),
    Copy(bbolt::Cursor),
}

impl Open {
    fn new(image: &Image, origin: Origin, bucket: &str) -> Result<Open, StorageError> {
        let contents = &image.contents;
        let rows = match (origin, bucket) {
            (Origin::View(at), "key") => {
                return Ok(Open::History(contents.groups[at].1.read_history()?));
            }
            (Origin::View(at), _) => contents.rows(at, bucket)?,
            (Origin::Export(group), "meta") => {
                contents.exported_meta(group, &image.exports[&group])?
            }
            (Origin::Export(group), _) => {
                return Ok(Open::Copy(image.exports[&group].bucket(bucket.as_bytes())?));
            }
            (Origin::Manifest, _) => image.manifest.rows(),
        };
        Ok(Open::Rows(rows.into_iter()))
    }
}

impl Entries {
    pub fn new(image: Arc<Image>) -> Entries {
        let views = image.contents.groups.iter().enumerate();
        let views = views.map(|(at, (group, _))| (*group, Origin::View(at)));
        let exports = image.exports.keys().map(|group| (*group, Origin::Export(*group)));
        let mut buckets = Vec::new();
        for (group, origin) in views.chain(exports) {
            buckets.extend(BUCKETS.map(|bucket| (bucket_of(group, bucket), origin, bucket)));
        }
        if !image.manifest.is_empty() {
            buckets.push((manifest::BUCKET.into(), Origin::Manifest, manifest::BUCKET));
        }
        buckets.sort_by(|a, b| b.0.cmp(&a.0));
        Entries { image, buckets, open: None }
    }

    /// Replaces `key` by the next entry's.
    pub fn next(&mut self, key: &mut Vec<u8>) -> Result<Next, StorageError> {
        let Some((_, origin, bucket)) = self.buckets.last() else { return Ok(Next::End) };
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open.insert(Open::new(&self.image, *origin, bucket)?),
        };
        let value = match open {
            Open::History(history) => history.next(key)?.map(Value::Version),
            Open::Rows(rows) => rows.next().map(|(row_key, value)| {
                *key = row_key;
                Value::Row(value.into())
            }),
            Open::Copy(cursor) => cursor.next_entry()?.map(|(row_key, value)| {
                key.clear();
                key.extend_from_slice(&row_key);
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

    /// The default keyspace and the membership of a running member, without the named keyspaces.
    pub fn of_default(node: &NodeHandle) -> Contents {
        assert!(node.is_default(), "the handle is a named keyspace's");
        let (applied, term, root) = (node.status().applied_index, node.raft_term(), node.root());
        Contents {
            groups: vec![(GroupId::ROOT, node.view())],
            listed: BTreeMap::new(),
            members: root.members.values().cloned().collect(),
            removed: root.removed.iter().copied().collect(),
            applied: LogIndex(applied),
            term: Term(term),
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
