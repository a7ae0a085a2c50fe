//! Compares a view with the model at the moment when a member publishes it: what would a reader see
//! now, and what would a new watcher get?

use super::call::LeaseRow;
use super::model::{Model, UserRows};
use crate::plan::everything;
use quorate::kv::mvcc::watch::{CreateRequest, Hub, StreamId, WatchOut};
use quorate::kv::mvcc::{KeyspaceView, ReadError};
use quorate::kv::types::command::RangeRequest;
use quorate::kv::types::reply::Event;
use quorate::kv::types::{GroupId, KeyRange, LogIndex, StorageError};
use quorate_dst::coverage::unrecorded;
use quorate_dst::ensure;
use quorate_dst::kit::difference::contrast;
use quorate_dst::kit::raft::Checked;

/// A member's views are compared at one index in this many. The others stay as cold as the product has
/// left them. Members differ in those indexes.
const VIEWS_ONE_IN: u64 = 8;
/// The comparison covers this many of the newest revisions, unless they have more events than that.
const REVISIONS: i64 = 8;
const EVENTS_MAX: usize = 200;

/// A view that member `m` is about to publish.
pub struct Publication<'a> {
    pub m: usize,
    pub group: GroupId,
    pub index: LogIndex,
    pub view: &'a KeyspaceView,
}

impl Publication<'_> {
    /// `model` has applied the entries up to `committed`. A read that fails is left to the member.
    pub fn check(&self, model: &Model, committed: LogIndex) -> Checked {
        if !(self.index.0 + 3 * self.m as u64).is_multiple_of(VIEWS_ONE_IN) {
            return Ok(());
        }

        unrecorded(|| {
            self.check_newest_changes(model)?;
            if self.index == committed { self.check_all_but_keys(model) } else { Ok(()) }
        })
    }

    fn describe(&self) -> String {
        let Publication { m, group, index, view } = self;
        format!("member {m} publishes group {group} index {index} at revision {}", view.revision())
    }

    fn check_newest_changes(&self, model: &Model) -> Checked {
        let revision = self.view.revision();
        ensure!(
            revision <= model.revision(),
            "replica-content",
            "{}, but only {} is committed",
            self.describe(),
            model.revision()
        );

        let first = (revision - REVISIONS + 1).max(self.view.compact_revision() + 1).max(1);
        let events = Vec::from_iter((first..=revision).flat_map(|it| model.events_at(it)));
        if events.is_empty() || events.len() > EVENTS_MAX {
            return Ok(());
        }

        self.check_read(model, &RangeRequest { count_only: true, ..everything() })?;
        for event in &events {
            let range = KeyRange::new(event.kv.key.clone(), Vec::new());
            self.check_read(model, &RangeRequest { range, ..RangeRequest::default() })?;
        }

        let Ok(found) = watch_from(self.view, first) else { return Ok(()) };
        let found = Vec::from_iter(found.iter().map(|it| (it.kind, &it.kv)));
        let expected = Vec::from_iter(events.iter().map(|it| (it.kind, &it.kv)));
        ensure!(
            found == expected,
            "replica-content",
            "{}, but a watcher from revision {first} would get the wrong events{}",
            self.describe(),
            contrast(("found", &found), ("expected", &expected))
        );
        Ok(())
    }

    fn check_read(&self, model: &Model, request: &RangeRequest) -> Checked {
        let found = match self.view.range(request) {
            Ok(reply) => Ok(reply),
            Err(ReadError::Api(error)) => Err(error),
            Err(ReadError::Storage(_)) => return Ok(()),
        };

        let expected = Ok(model.range_at(request, self.view.revision()));
        ensure!(
            found == expected,
            "replica-content",
            "{}, but a reader of {:?} would get the wrong reply{}",
            self.describe(),
            request.range,
            contrast(("found", &found), ("expected", &expected))
        );
        Ok(())
    }

    /// Compares the leases, alarms, revisions and users, of which the model has no history.
    fn check_all_but_keys(&self, model: &Model) -> Checked {
        let view = self.view;
        if let Ok(leases) = leases_of(view) {
            ensure!(
                leases == model.leases(),
                "replica-leases",
                "{} with the wrong leases{}",
                self.describe(),
                contrast(("found", &leases), ("expected", &model.leases()))
            );
        }

        let numbers = (view.revision(), view.compact_revision(), view.alarms(None));
        let expected = (model.revision(), model.compacted(), model.alarms());
        ensure!(
            numbers == expected,
            "replica-content",
            "{} with (revision, compacted, alarms) {numbers:?}, expected {expected:?}",
            self.describe()
        );

        let (users, expected) = (users_of(view), model.users().rows());
        ensure!(
            users == expected,
            "replica-content",
            "{} with the wrong users or roles{}",
            self.describe(),
            contrast(("found", &users), ("expected", &expected))
        );
        Ok(())
    }
}

/// Returns the events that a new watcher of all keys gets from `view`.
fn watch_from(view: &KeyspaceView, start_revision: i64) -> Result<Vec<Event>, StorageError> {
    let (mut hub, stream) = (Hub::new(view.revision(), u64::MAX), StreamId(1));
    hub.open_stream(stream);
    let range = everything().range;
    hub.create(stream, CreateRequest { range, start_revision, ..CreateRequest::default() });

    let mut events = Vec::new();
    loop {
        let has_more = hub.catch_up(view, usize::MAX)?;
        let outs = hub.take(stream, usize::MAX);
        if outs.is_empty() && !has_more {
            return Ok(events);
        }
        for out in outs {
            if let WatchOut::Events { batches, .. } = out {
                events.extend(batches.iter().flat_map(|it| it.iter().cloned()));
            }
        }
    }
}

pub fn leases_of(view: &KeyspaceView) -> Result<Vec<LeaseRow>, StorageError> {
    let mut all = Vec::new();
    for info in view.leases()? {
        let whole = view.lease(info.id, true)?;
        all.push((info.id, info.ttl_seconds, whole.map(|it| it.keys).unwrap_or_default()));
    }
    all.sort();
    Ok(all)
}

fn users_of(view: &KeyspaceView) -> UserRows {
    let auth = view.auth();
    let users = auth.users().map(|(name, user)| {
        (name.clone(), user.password_hash.clone(), user.roles.iter().cloned().collect())
    });
    let roles = auth.roles().map(|name| {
        let permissions = auth.permissions(name).expect("the role is listed");
        UserRows::role(name, permissions.into_iter())
    });
    UserRows {
        enabled: auth.is_enabled(),
        revision: auth.revision(),
        users: users.collect(),
        roles: roles.collect(),
    }
}
