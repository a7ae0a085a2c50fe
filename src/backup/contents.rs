//! The contents of a snapshot, and an iterator over its bucket entries in file order.

use super::image::Image;
use super::rows::Rows;
use super::{manifest, rows};
use crate::bbolt;
use crate::kv::Applier;
use crate::kv::mvcc::{HistoryRead, HistoryValue, KeyspaceView};
use crate::kv::types::{
    ApiError, GroupId, KeyspaceInfo, LogIndex, Member, NodeId, Phase, StorageError, Term,
};
use crate::member::NodeHandle;
use crate::member::restore::StoreSource;
use bytes::{Bytes, BytesMut};
use quorate_engine::codec::group::encode_group;
use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

/// The member state that a snapshot file is written from. Each keyspace has a consistent read-only
/// view, but the views of different keyspaces may be from different moments.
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

/// The root group's buckets. `key` holds the history, and the others hold a few rows each.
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

/// Returns the name of `group`'s bucket that corresponds to the root group's `bucket`.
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
            encode_group(keyspace, &mut row);
            meta.insert(rows::KEYSPACE.to_vec(), row.to_vec());
        }
        meta
    }

    /// Builds the `meta` bucket of the named keyspace `group`. The compact revisions come from
    /// `export`, a snapshot that holds only that keyspace, stored as its default keyspace.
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
            // While a compaction is pending, omit `finishedCompactRev`. A server that starts from
            // the snapshot then completes the compaction.
            if !view.compaction_pending() {
                meta.insert(rows::FINISHED_COMPACT.to_vec(), rows::revision(compacted));
            }
        }
        meta
    }
}

/// The result of `Entries::next`.
#[derive(Debug)]
pub(super) enum Next {
    Entry(Value),
    /// The current bucket has no more entries. Call `Entries::end_bucket` to move on.
    BucketEnd,
    End,
}

/// The value of a bucket entry. A key version stays unencoded until it is written, so the pass that
/// only measures the file does not encode it.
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

    /// Appends the encoded value to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            Value::Row(bytes) => out.extend_from_slice(bytes),
            Value::Version(version) => version.put(out),
        }
    }
}

/// Iterates over the entries of all buckets, with the buckets in name order.
#[derive(Debug)]
pub(super) struct Entries {
    image: Arc<Image>,
    /// The remaining buckets in reverse order, each as (full name, origin, name in `BUCKETS`).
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

    /// Advances to the next entry of the current bucket, and overwrites `key` with its key.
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

    /// Returns the name of the current bucket, or `None` after the last bucket.
    pub fn name(&self) -> Option<&str> {
        self.buckets.last().map(|(name, ..)| name.as_str())
    }

    /// Moves on to the next bucket, and returns the name of the finished bucket.
    pub fn end_bucket(&mut self) -> String {
        self.open = None;
        self.buckets.pop().expect("there was a bucket").0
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

    /// Returns the default keyspace and the membership of a running member, without named
    /// keyspaces.
    pub fn of_default(node: &NodeHandle) -> Contents {
        assert!(node.is_default(), "the handle is a named keyspace's");
        let (applied, term, root) =
            (node.status().applied_index, node.raft_term(), node.cluster_state());
        Contents {
            groups: vec![(GroupId::ROOT, node.view())],
            listed: BTreeMap::new(),
            members: root.members.values().cloned().collect(),
            removed: root.removed.iter().copied().collect(),
            applied: LogIndex(applied),
            term: Term(term),
        }
    }

    /// Returns the state of a running member. For a named keyspace's handle, that is the keyspace
    /// alone, as if it were a cluster of its own. For the default keyspace's handle, it is all
    /// keyspaces except those that are being restored or are placed on other members.
    ///
    /// Fails if this member has not yet applied the end of a restore, or has evicted a keyspace.
    pub fn of_node(node: &NodeHandle) -> Result<Contents, ApiError> {
        let (applied, term, root) =
            (node.status().applied_index, node.raft_term(), node.cluster_state());
        let view = |of: &NodeHandle| {
            // Take the view before checking `has_state`. In the other order, the replica could be
            // removed from this member in between, and the view would be empty.
            Some(of.view())
                .filter(|_| of.is_default() || of.has_state())
                .ok_or(ApiError::KeyspaceElsewhere)
        };
        let mut groups = vec![(GroupId::ROOT, view(node)?)];
        let (mut listed, mut members, mut removed) = (BTreeMap::new(), Vec::new(), Vec::new());
        if node.is_default() {
            listed = root.catalogue.listed();
            listed.retain(|group, keyspace| {
                keyspace.phase != Phase::Loading && node.host_of(*group).is_none()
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
