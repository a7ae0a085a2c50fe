//! Reads the changes of a key range with their times and authors, from the cluster or from a continuous
//! backup.

use super::calls::Calls;
use super::moment::{Instant, Moment};
use super::watch::Watches;
use super::{Ctl, Failure};
use crate::utl::backup_location::{LocationFlags, OpenLocation, Purpose};
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::mvccpb::Event;
use quorate::api::proto::quorate::audit_client::AuditClient;
use quorate::api::proto::quorate::{Origin, OriginsRequest, RevisionOrigin};
use quorate::api::routing::keyspace_selection::AS_ROOT_OF;
use quorate::continuous::{self, Recorded, Selection, format_time};
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::limits::ORIGINS_MAX;
use quorate_engine::io::biased_select;
use quorate_etcd_api::follower::audit::if_recorded;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between progress requests. A reply to one shows that the watch has delivered all past
/// events. A late reply to an earlier request counts too.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The events of one revision.
pub struct Change {
    pub revision: i64,
    pub origin: Option<RevisionOrigin>,
    pub events: Vec<Event>,
}

pub enum Step {
    Events(Vec<Event>),
    /// The revisions before this one are compacted. The next step continues with it.
    Compacted(i64),
    /// All changes up to this revision have been returned, and it was the newest.
    Current(i64),
}

/// The changes of a key range in the cluster, from some revision on.
pub struct Changes<'a> {
    create: pb::WatchCreateRequest,
    watches: Watches<'a>,
    progress_timer: Interval,
}

impl<'a> Changes<'a> {
    pub async fn open(
        ctl: &'a Ctl,
        create: pb::WatchCreateRequest,
    ) -> Result<Changes<'a>, Failure> {
        let mut watches = Watches::new(ctl);
        watches.add(create.clone());
        watches.open().await?;

        let mut progress_timer = tokio::time::interval(PROGRESS_INTERVAL);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Changes { create, watches, progress_timer })
    }

    pub async fn next(&mut self) -> Result<Step, Failure> {
        let response = loop {
            // A tick would cancel an attempt to connect.
            if !self.watches.is_open() {
                self.watches.reopen().await;
            }
            biased_select! {
                _ = self.progress_timer.tick() => self.watches.request_progress(),
                response = self.watches.next_if_open() => if let Some(response) = response? {
                    break response;
                },
            }
        };

        if response.compact_revision > 0 {
            let start_revision = response.compact_revision;
            self.watches.add(pb::WatchCreateRequest { start_revision, ..self.create.clone() });
            Ok(Step::Compacted(start_revision))
        } else if response.canceled {
            Err(Failure::new(1, response.cancel_reason))
        } else if response.events.is_empty() {
            Ok(Step::Current(response.header.unwrap_or_default().revision))
        } else {
            Ok(Step::Events(response.events))
        }
    }
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Groups events by their revision, and looks up the origins.
pub async fn with_origins(
    calls: &mut Calls<'_>,
    events: Vec<Event>,
) -> Result<Vec<Change>, Failure> {
    let mut changes = BTreeMap::new();
    for event in events {
        let revision = revision_of(&event);
        let new = || Change { revision, origin: None, events: Vec::new() };
        changes.entry(revision).or_insert_with(new).events.push(event);
    }

    let revisions = Vec::from_iter(changes.keys().copied());
    for revisions in revisions.chunks(ORIGINS_MAX) {
        let request = OriginsRequest { revisions: revisions.into() };
        let found = calls.ask(async |it| AuditClient::new(it).origins(request.clone()).await);
        for origin in if_recorded(found.await?)?.origins {
            changes.entry(origin.revision).and_modify(|change| change.origin = Some(origin));
        }
    }
    Ok(changes.into_values().collect())
}

impl Change {
    pub fn time_and_author(&self) -> Option<&Origin> {
        self.origin.as_ref()?.origin.as_ref()
    }

    /// Returns the lease whose end caused the change, in hexadecimal.
    pub fn ended_lease(&self) -> Option<String> {
        self.origin.as_ref().filter(|it| it.lease != 0).map(|it| format!("{:016x}", it.lease))
    }

    pub fn origin_json(&self) -> Map<String, Value> {
        let mut fields = self.time_and_author().map(origin_json).unwrap_or_default();
        fields.extend(self.ended_lease().map(|lease| ("ended_lease".into(), lease.into())));
        fields
    }
}

impl From<continuous::Change> for Change {
    fn from(change: continuous::Change) -> Change {
        let origin = change.origin.map(|origin| *origin);
        Change { revision: change.revision, origin, events: change.events }
    }
}

/// Returns the fields of an origin that are set.
pub fn origin_json(origin: &Origin) -> Map<String, Value> {
    let texts = [
        ("time", &format_time(origin.time_ms)),
        ("user", &origin.user),
        ("certificate", &origin.certificate),
        ("address", &origin.address),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());

    let mut fields = Map::from_iter(texts.map(|(name, text)| (name.into(), text.as_str().into())));
    fields.extend(origin.administrator.then(|| ("administrator".into(), true.into())));
    fields
}

#[derive(Args)]
pub struct BackupFlags {
    /// Use this continuous backup, which has what a compaction has removed: a directory, or an s3://,
    /// gs:// or az:// URL
    #[arg(long, value_name = "LOCATION")]
    pub from_backup: Option<String>,
    /// The history to read if the backup has several; `backup list` shows their names
    #[arg(long, requires = "from_backup")]
    pub history: Option<String>,
    #[command(flatten)]
    place: LocationFlags,
}

/// One keyspace of a continuous backup.
pub struct Backup {
    pub place: OpenLocation,
    pub selection: Selection,
}

impl From<continuous::Error> for Failure {
    fn from(error: continuous::Error) -> Failure {
        format!("cannot read the backup: {error}").into()
    }
}

impl Ctl {
    /// Returns the name in `--keyspace`, if there is one.
    pub fn keyspace_name(&self) -> Option<&str> {
        let selector = self.connection.keyspace.as_deref().filter(|name| !name.is_empty())?;
        Some(selector.strip_prefix(AS_ROOT_OF).unwrap_or(selector))
    }
}

impl BackupFlags {
    pub fn open(&self, ctl: &Ctl) -> Result<Option<Backup>, Failure> {
        let Some(name) = &self.from_backup else { return Ok(None) };
        let selection = Selection {
            history: self.history.clone(),
            keyspace: Some(ctl.keyspace_name().unwrap_or(DEFAULT_KEYSPACE).to_string()),
            ..Selection::default()
        };
        Ok(Some(Backup { place: self.place.open(name, Purpose::Read(None))?, selection }))
    }
}

impl Backup {
    /// A port, a host name or a certificate selects a keyspace only in the cluster.
    pub async fn check_has_one_keyspace(&self) -> Result<(), Failure> {
        let histories = continuous::list(&self.place.location).await?;
        if histories.iter().any(|history| history.keyspaces.len() > 1) {
            let why =
                "the backup has several keyspaces, so pass --keyspace=NAME or --keyspace=default";
            return Err(Failure::usage(why));
        }
        Ok(())
    }

    /// Passes the changes and events to `visit`, including some before `since`.
    pub async fn read(
        &self,
        since: Option<Moment>,
        visit: impl FnMut(Recorded) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let since_ms = if let Some(Moment::Time(Instant(time_ms))) = since { time_ms } else { 0 };
        continuous::read_records(&self.place.location, &self.selection, since_ms, visit).await
    }
}
