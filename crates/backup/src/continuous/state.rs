//! Applies records to a `State`. The backup process and all readers share this code.

use super::format::{Change, DEFAULT, Entry, KeyspaceState, Record, Settings, State};
use quorate_etcd_api::follower::continuity;
use quorate_etcd_api::follower::source::{is_delete, to_version, witness};
use quorate_etcd_api::proto::mvccpb::Event;
use quorate_etcd_api::proto::quorate::{self as pb, KeyspacePhase};
use quorate_kv::types::keyspace::Limits;
use quorate_kv::types::load::Version;
use quorate_kv::types::{KeyspaceInfo, Phase, Revision};
use std::ops::RangeInclusive;

/// No keyspace keeps more audit events than this, so a restore needs no more.
const EVENTS_MAX: usize = 10_000;

impl State {
    /// Applies `record`, which belongs to the segment with number `sequence`.
    pub fn apply(&mut self, record: &Record, sequence: u64) {
        let Some(entry) = &record.entry else { return };
        match entry {
            Entry::Settings(settings) => {
                self.keyspaces.entry(record.keyspace).or_default().settings = settings.clone();
            }
            Entry::Removed(()) => drop(self.keyspaces.remove(&record.keyspace)),
            Entry::Members(members) => self.members.clone_from(&members.fingerprints),
            _ => {
                if let Some(keyspace) = self.keyspaces.get_mut(&record.keyspace) {
                    keyspace.apply(entry, sequence);
                }
            }
        }
    }

    pub fn find(&self, name: &str) -> Option<(u64, &KeyspaceState)> {
        let found = self.keyspaces.iter().find(|(_, keyspace)| keyspace.settings.name == name);
        found.map(|(id, keyspace)| (*id, keyspace))
    }

    pub fn has_default_base(&self) -> bool {
        self.keyspaces.get(&DEFAULT).is_some_and(|keyspace| keyspace.base.is_some())
    }

    /// Returns whether the backup was up to date when it was in this state. Checks the keyspace
    /// named `only`, or all keyspaces if `only` is `None`.
    pub fn is_covered(&self, only: Option<&str>) -> bool {
        match only {
            Some(name) => self.find(name).is_some_and(|(_, keyspace)| keyspace.is_covered()),
            None => {
                self.has_default_base()
                    && self.keyspaces.values().all(|state| state.stall.is_none())
            }
        }
    }
}

impl KeyspaceState {
    fn apply(&mut self, entry: &Entry, sequence: u64) {
        match entry {
            // Apply a change only if it has the same chain ID as the current base snapshot, which
            // means that no revision is missing between them. A change with another chain ID was
            // recorded after a gap, while a new snapshot was still uploading. Skip it: the
            // `Entry::Base` record of the new snapshot advances the state past such changes.
            Entry::Change(change) if self.chain() == Some(change.chain) => {
                self.revision = change.revision;
                self.digest = self.digest.wrapping_add(change.digest());
                self.last_sequence = sequence;
                self.leases.extend(&change.leases);

                let mut puts = change.events.iter().filter(|event| !is_delete(event));
                if let Some(put) = puts.next_back().and_then(|event| event.kv.as_ref()) {
                    self.witness = Some(witness(put));
                }
            }
            Entry::Base(new) => {
                if self.chain() != Some(new.base.chain) {
                    self.revision = new.revision;
                    self.digest = new.digest;
                    self.anchor = None;
                    self.witness = new.witness.clone();
                    self.last_sequence = sequence;
                }
                self.base = Some(new.base);

                // An event of an earlier revision was there when the snapshot was taken.
                let newest = self.newest_event();
                self.events.retain(|it| it.revision >= new.base.revision || it.number == newest);
            }
            Entry::Anchor(anchor) => self.anchor = Some(*anchor),
            Entry::Event(event) => {
                self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX - 1));
                self.events.push((**event).clone());
            }
            Entry::Users(users) => self.users = users.clone(),
            Entry::Leases(leases) => {
                self.leases.extend(&leases.granted);
                for lease in &leases.ended {
                    self.leases.remove(lease);
                }
            }
            Entry::Stalled(stall) => self.stall = Some(stall.clone()),
            Entry::Covered(()) => self.stall = None,
            Entry::Change(_) | Entry::Settings(_) | Entry::Removed(()) | Entry::Members(_) => {}
        }
    }

    /// Returns the number of the newest audit event, or 0.
    pub fn newest_event(&self) -> u64 {
        self.events.last().map_or(0, |event| event.number)
    }

    pub fn chain(&self) -> Option<u64> {
        self.base.map(|base| base.chain)
    }

    pub fn is_covered(&self) -> bool {
        self.base.is_some() && self.stall.is_none()
    }

    /// Returns the sequence numbers of the segments that hold the revisions between the base
    /// snapshot and this state, or `None` if there are no such revisions.
    pub fn needed_segments(&self) -> Option<RangeInclusive<u64>> {
        let base = self.base.filter(|base| base.revision < self.revision)?;
        Some(base.sequence..=self.last_sequence)
    }
}

impl Change {
    pub fn digest(&self) -> u64 {
        continuity::digest(&self.events)
    }

    /// Converts the events to key versions. Returns `None` if the revision or any of its events is
    /// invalid.
    pub fn versions(&self) -> Option<Vec<Version>> {
        let version = |(sub, event): (usize, &Event)| {
            let version = to_version(event.clone(), Revision::new(self.revision, sub as i64));
            let is_valid = !version.key.is_empty() && version.is_consistent();
            is_valid.then_some(version)
        };

        let versions: Vec<_> =
            self.events.iter().enumerate().map(version).collect::<Option<_>>()?;
        let is_valid = !versions.is_empty() && (1..1 << 62).contains(&self.revision);
        is_valid.then_some(versions)
    }
}

impl Settings {
    pub fn of(keyspace: &pb::Keyspace) -> Settings {
        let limits = keyspace.limits.unwrap_or_default();
        Settings {
            name: keyspace.name.clone(),
            quota_bytes: keyspace.quota_bytes,
            phase: keyspace.phase,
            limits: vec![
                limits.keys(),
                limits.leases(),
                limits.watchers(),
                limits.requests_per_second(),
                limits.bytes_per_second(),
                limits.history_ms(),
                limits.history_revisions(),
            ],
            replicas: keyspace.placement.as_ref().map_or(0, |placement| placement.copies),
        }
    }

    pub fn info(&self) -> KeyspaceInfo {
        let mut limits = Limits::default().all();
        limits.iter_mut().zip(&self.limits).for_each(|(limit, stored)| *limit = *stored);
        KeyspaceInfo {
            name: self.name.clone(),
            quota_bytes: self.quota_bytes,
            phase: match KeyspacePhase::try_from(self.phase) {
                Ok(KeyspacePhase::Suspended) => Phase::Suspended,
                Ok(KeyspacePhase::Deleted) => Phase::Deleted,
                _ => Phase::Serving,
            },
            limits: Limits::of_all(limits),
        }
    }
}
