//! Everything that goes into one snapshot file, gathered from several places: local replicas,
//! exports (snapshots of a single keyspace) from other members, or the data directories of stopped
//! members.

use super::contents::Contents;
use super::manifest::{Coverage, Entry, Manifest};
use super::reader::open_snapshot;
use crate::bbolt;
use crate::restore::{MissingKeyspace, RestoreError, RestoreSource, StoreSource};
use quorate_engine::cluster::catalogue::CatalogueEntry;
use quorate_engine::io::File;
use quorate_kv::mvcc::KeyspaceView;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_kv::types::{GroupId, KeyspaceInfo};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Everything that goes into one snapshot file (see `SnapshotWriter::of_image`). Each keyspace's
/// data is from a single moment, but that moment may differ between keyspaces.
#[derive(Debug)]
pub struct Image {
    pub(super) contents: Contents,
    /// The keyspaces that are copied from exports. An export is a snapshot of a single keyspace,
    /// which it stores as its default keyspace.
    pub(super) exports: BTreeMap<GroupId, bbolt::Reader>,
    pub(super) manifest: Manifest,
    pub(super) unix_ms: Option<u64>,
}

impl From<Contents> for Image {
    fn from(contents: Contents) -> Image {
        Image { contents, exports: BTreeMap::new(), manifest: Manifest::default(), unix_ms: None }
    }
}

impl Image {
    fn record(&mut self, group: GroupId, listed: &CatalogueEntry, coverage: Coverage) {
        let replicas = listed.placement.as_ref().map(|placement| placement.copies);
        if group == GroupId::ROOT || replicas.is_some() || coverage != Coverage::Complete {
            let info = listed.keyspace.clone();
            self.manifest.0.insert(group, Entry { info, replicas, coverage });
        }
    }

    /// Records the time at which the state was current. Do not call this for an export (a snapshot
    /// of one keyspace). Exporting the same state twice must give identical files, so that an
    /// interrupted `keyspace clone` can resume.
    pub fn set_time(&mut self, unix_ms: u64) {
        self.unix_ms = Some(unix_ms);
    }

    /// Records the name and settings of the exported keyspace, for an image that holds only that
    /// keyspace.
    pub fn describe_export(&mut self, listed: &CatalogueEntry) {
        self.record(GroupId::ROOT, listed, Coverage::Complete);
    }

    /// Records in the manifest that this snapshot holds only the default keyspace. Such a snapshot
    /// has no timestamp. Without a manifest either, readers would mistake it for a whole-cluster
    /// snapshot from an earlier release.
    pub fn describe_default_export(&mut self) {
        self.record_default(Coverage::Complete);
    }

    /// Records that the default keyspace was read without a quorum, and so may be out of date.
    pub fn mark_default_unconfirmed(&mut self) {
        self.record_default(Coverage::Unconfirmed);
    }

    /// Records that the keyspace of an export may be out of date.
    pub fn mark_export_unconfirmed(&mut self) {
        if let Some(entry) = self.manifest.0.get_mut(&GroupId::ROOT) {
            entry.coverage = Coverage::Unconfirmed;
        }
    }

    fn record_default(&mut self, coverage: Coverage) {
        let keyspace = KeyspaceInfo { name: DEFAULT_KEYSPACE.into(), ..KeyspaceInfo::default() };
        self.record(
            GroupId::ROOT,
            &CatalogueEntry { keyspace, ..CatalogueEntry::default() },
            coverage,
        );
    }

    /// Adds a named keyspace from a local replica. `confirmed` says whether a quorum confirmed that
    /// the view is current.
    pub fn add_view(
        &mut self,
        group: GroupId,
        listed: &CatalogueEntry,
        view: KeyspaceView,
        confirmed: bool,
    ) {
        let groups = &mut self.contents.groups;
        groups.insert(groups.partition_point(|(other, _)| *other < group), (group, view));
        self.contents.listed.insert(group, listed.keyspace.clone());

        let coverage = if confirmed { Coverage::Complete } else { Coverage::Unconfirmed };
        self.record(group, listed, coverage);
    }

    /// Adds a named keyspace from its export, whose checksum the caller has verified.
    pub fn add_export(
        &mut self,
        group: GroupId,
        listed: &CatalogueEntry,
        export: Arc<dyn File>,
    ) -> Result<(), RestoreError> {
        let export = open_snapshot(export)?;
        let exported = export.manifest()?.0.remove(&GroupId::ROOT);
        self.record(group, listed, exported.map_or(Coverage::Complete, |entry| entry.coverage));
        self.exports.insert(group, export.reader);
        self.contents.listed.insert(group, listed.keyspace.clone());
        Ok(())
    }

    /// Records that the file lacks a keyspace.
    pub fn add_missing(&mut self, group: GroupId, listed: &CatalogueEntry, reason: String) {
        self.record(group, listed, Coverage::Missing(reason));
    }

    pub fn missing(&self) -> Vec<MissingKeyspace> {
        self.manifest.missing()
    }

    /// Returns one sentence for each keyspace that may lack acknowledged writes.
    pub fn warnings(&self) -> Vec<String> {
        self.manifest.warnings()
    }

    /// Builds an export of one keyspace of a store file. Returns `None` unless the store holds the
    /// complete keyspace.
    pub fn export_from_store(store: &StoreSource, group: GroupId) -> Option<Image> {
        let mut contents = Contents::of_store(store).ok()?;
        contents.groups = vec![(GroupId::ROOT, store.view(group)?)];

        let mut image = Image::from(contents);
        if let Some(listed) = store.applier().root().catalogue.groups.get(&group) {
            image.describe_export(listed);
        } else if group == GroupId::ROOT {
            image.describe_default_export();
        }
        Some(image)
    }

    /// Builds an image from the newest state of each keyspace among the stores of one cluster's
    /// members. Also returns, for each keyspace, the index of the store that it was taken from. The
    /// store with the newest default keyspace determines which keyspaces exist, and their settings.
    pub fn newest_of(
        stores: &[StoreSource],
    ) -> Result<(Image, BTreeMap<GroupId, usize>), RestoreError> {
        let newest = |group, is_eligible: &dyn Fn(&StoreSource) -> bool| {
            // `max_by_key` returns the last of equal elements. Reverse the order, so that the first
            // store wins a tie.
            let eligible = stores.iter().enumerate().rev().filter(|(_, store)| is_eligible(store));
            eligible
                .max_by_key(|(_, store)| (store.log_position(group), Reverse(store.loss(group))))
        };

        let Some((first, base)) = newest(GroupId::ROOT, &|_| true) else {
            return Err(RestoreError::NoSource("no data directory was specified".into()));
        };
        base.check_initialized()?;

        let cluster = |store: &StoreSource| store.applier().store().identity().cluster;
        if let Some(other) = stores.iter().find(|store| cluster(store) != cluster(base)) {
            return Err(RestoreError::NoSource(format!(
                "{} belongs to cluster {}, but {} belongs to cluster {}: all data directories that \
                 you restore from must come from the same cluster",
                base.applier().store().path().display(),
                cluster(base),
                other.applier().store().path().display(),
                cluster(other)
            )));
        }

        // Take only the default keyspace from `base`. Another store may have a newer named one.
        let mut contents = Contents::from_applier(base.applier());
        contents.groups.truncate(1);
        contents.listed.clear();
        let mut image = Image::from(contents);

        let is_confirmed = |group, chosen: &StoreSource| {
            let holders = stores.iter().filter(|store| store.view(group).is_some());
            !chosen.is_behind(group) && chosen.meets_every_quorum(group, holders)
        };
        if !is_confirmed(GroupId::ROOT, base) {
            image.mark_default_unconfirmed();
        }

        let mut origins = BTreeMap::from([(GroupId::ROOT, first)]);
        for (&group, listed) in &base.applier().root().catalogue.groups {
            // Match the keyspace by name as well as by group ID. In another store, the same group
            // ID may belong to a different keyspace, if that store applied an uncommitted entry
            // from a deposed leader.
            let has_it = |store: &StoreSource| {
                let root = store.applier().root();
                let name = root.catalogue.groups.get(&group).map(|entry| &entry.keyspace.name);
                name == Some(&listed.keyspace.name) && store.view(group).is_some()
            };
            match newest(group, &has_it).and_then(|(at, store)| Some((at, store.view(group)?))) {
                Some((at, view)) => {
                    image.add_view(group, listed, view, is_confirmed(group, &stores[at]));
                    origins.insert(group, at);
                }
                None => image.add_missing(group, listed, base.why_missing(listed)),
            }
        }

        // Give the snapshot the timestamp of the oldest store that contributed a keyspace.
        let times = origins.values().map(|at| stores[*at].timestamp().map(|time| time.unix_ms));
        image.unix_ms = times.min().flatten();
        Ok((image, origins))
    }
}
