//! `quorateutl backup`: a snapshot of a running cluster, and from then on every change, some seconds after
//! it. The cluster may be etcd's.
//!
//! What is lost at worst is what came within `--lag`. Whoever starts it again goes on where the last one
//! ended, as long as the cluster has not compacted that; else, and once a day, there is a new snapshot. (Users
//! and roles are those of the newest one.)

use super::place::{self, Chain, Kept, Place};
use crate::ctl::connect::{Asker, Connection};
use crate::ctl::snapshot::fetch;
use crate::ctl::text;
use crate::progress::Progress;
use crate::{Exit, beside};
use clap::{Args, Subcommand};
use prost::Message as _;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::mvccpb;
use quorate::backup::{self, Change, Changes, Series, Snapshot, Source};
use quorate::io::{Disk, OsDisk, biased_select};
use quorate::node::metrics::{Page, Type};
use quorate::node::restore::RestoreError;
use quorate::types::LeaseId;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;

/// Changes are written at this size at the latest.
const PENDING_BYTES_MAX: usize = 8 << 20;
const LOOK: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);

#[derive(Subcommand)]
pub enum Backup {
    /// Write a snapshot of a running cluster, and then its changes as they happen
    Run(Box<Follow>),
    /// Print what there is to restore
    List {
        /// A directory, or a URL as s3://bucket/path
        place: String,
    },
    /// Read all that the newest state needs, and compare it with its sums
    Verify {
        /// A directory, or a URL as s3://bucket/path
        place: String,
    },
}

#[derive(Args)]
pub struct Follow {
    /// A directory, or a URL as s3://bucket/path (gs, az)
    place: String,
    #[command(flatten)]
    connection: Connection,
    /// Seconds after which a change is written at the latest: what may be lost
    #[arg(long, default_value_t = 5)]
    lag: u64,
    /// Hours between two snapshots
    #[arg(long, default_value_t = 24)]
    snapshot_every: u64,
    /// Days for which every revision can be restored
    #[arg(long, default_value_t = 14)]
    keep: u64,
    /// A file to keep metrics in, for node_exporter's textfile collector
    #[arg(long)]
    metrics_file: Option<PathBuf>,
    /// End once everything is written that there was at the start
    #[arg(long)]
    once: bool,
}

impl Backup {
    pub fn run(&self) -> Result<Exit, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start: {error}"))?;
        runtime.block_on(async {
            match self {
                Backup::Run(follow) => follow.run().await,
                Backup::List { place } => list(&Place::open(place)?).await,
                Backup::Verify { place } => verify(&Place::open(place)?).await,
            }
        })
    }
}

fn seconds_now() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

fn shown(time: i64) -> String {
    let time = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default();
    time.format("%Y-%m-%dT%H:%M:%SZ").to_string()
}

async fn list(place: &Place) -> Result<Exit, String> {
    let mut out = String::new();
    for (history, kept) in place.list().await? {
        for base in kept.iter().filter(|kept| kept.is_base) {
            let next = kept.iter().filter(|other| other.is_base && other.last > base.last);
            let until = next.map(|next| next.last).min().unwrap_or(i64::MAX);
            let chain = Chain::new(&kept, until - 1);
            let bytes: u64 = chain.after.iter().chain([base]).map(|kept| kept.bytes).sum();
            let newest = chain.after.last().unwrap_or(base);
            out.push_str(&format!(
                "history {history}: revisions {} to {}, {} to {}, {}\n",
                base.last,
                chain.last(),
                shown(base.time),
                shown(newest.time),
                crate::print::human_bytes(bytes),
            ));
        }
    }
    Ok(Exit::print(out))
}

async fn verify(place: &Place) -> Result<Exit, String> {
    let newest = place.newest(None).await?;
    let (history, kept) = newest.ok_or("there is no backup of a cluster there")?;
    let chain = Chain::new(&kept, i64::MAX);
    let aside = place::temporary("verify");
    let mut progress = Progress::of_steps("verify", 1 + chain.after.len() as u64);
    let base = chain.whole()?;
    let sound = place.base(base, &aside).await;
    let _ = std::fs::remove_file(&aside);
    sound?;
    let (first, mut changes) = (base.last, 0);
    for kept in &chain.after {
        progress.add(1);
        changes += place.changes(kept).await?.changes.len();
    }
    Ok(Exit::print(format!(
        "history {history}: the snapshot of revision {first} and {changes} changes after it are sound\n"
    )))
}

/// Why following has ended.
enum Ended {
    /// With `--once`.
    Done,
    /// The cluster has compacted what comes next, or it is time: a new snapshot.
    SnapshotDue,
}

impl Follow {
    async fn run(&self) -> Result<Exit, String> {
        let place = Place::open(&self.place)?;
        let mut is_due = false;
        for attempt in 0.. {
            let endpoints = &self.connection.endpoints;
            let endpoint = endpoints.get(attempt % endpoints.len().max(1));
            let endpoint = endpoint.ok_or("no endpoint is given")?;
            match self.follow(&place, endpoint, is_due).await {
                Ok(Ended::Done) => break,
                Ok(Ended::SnapshotDue) => is_due = true,
                Err(error) if self.once && attempt >= endpoints.len() => return Err(error),
                Err(error) => {
                    eprintln!("{} {endpoint}: {error}", shown(seconds_now()));
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        Ok(Exit::print(""))
    }

    async fn follow(&self, place: &Place, endpoint: &str, is_due: bool) -> Result<Ended, String> {
        let channel = self.connection.stream_channel(endpoint).await?;
        let asked = pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        let head = KvClient::new(channel.clone()).range(asked).await.map_err(text)?;
        let head = head.into_inner().header.unwrap_or_default();
        let cluster = format!("{:x}", head.cluster_id);
        let users = users_mark(&channel).await?;
        let (mut history, mut kept) = place.newest(Some(&cluster)).await?.unwrap_or_default();
        let mut chain = Chain::new(&kept, i64::MAX);
        if history.is_empty() || !is_same(place, &chain, head.revision, &channel).await? {
            // Later than the one before, even if that began in this very second.
            let before = history.split_once('-').map_or("", |(_, time)| time);
            let before = i64::from_str_radix(before, 16).unwrap_or(0);
            history = format!("{cluster}-{:x}", seconds_now().max(before + 1));
            (kept, chain) = Default::default();
        }
        let every = i64::try_from(self.snapshot_every * 3600).unwrap_or(i64::MAX);
        let is_enough = |base: &Kept| seconds_now() - base.time < every && base.users == users;
        if is_due || chain.gap.is_some() || !chain.base.as_ref().is_some_and(is_enough) {
            let revision = self.snapshot(place, &history, users, endpoint).await?;
            self.forget(place, &kept).await?;
            kept = place.newest(Some(&cluster)).await?.unwrap_or_default().1;
            chain = Chain::new(&kept, i64::MAX);
            eprintln!("{} snapshot of revision {revision}", shown(seconds_now()));
        }
        let due = chain.base.as_ref().map_or(0, |base| base.time).saturating_add(every);
        let mut log = Log {
            history,
            written: chain.last(),
            pending: Changes::default(),
            bytes: 0,
            since: None,
            leases: BTreeSet::new(),
        };
        let mut looked = Instant::now();
        let create = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: log.written + 1,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let asked = tokio_stream::once(pb::WatchRequest { request_union });
        let asked = asked.chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel.clone());
        let mut stream = client.watch(asked).await.map_err(text)?.into_inner();
        loop {
            let is_waiting = log.since.is_some_and(|since| {
                since.elapsed() >= Duration::from_secs(self.lag) || log.bytes >= PENDING_BYTES_MAX
            });
            let is_done = self.once && log.seen() >= head.revision;
            if is_waiting || is_done {
                log.write(place, &channel).await?;
            }
            self.tell(&log);
            if is_done {
                return Ok(Ended::Done);
            }
            let is_look = looked.elapsed() >= RETRY;
            if is_look {
                looked = Instant::now();
            }
            // No watch tells of users and roles.
            if seconds_now() >= due || is_look && users_mark(&channel).await? != users {
                log.write(place, &channel).await?;
                return Ok(Ended::SnapshotDue);
            }
            let told = biased_select! {
                told = stream.message() => told.map_err(text)?.ok_or("the watch has ended")?,
                () = tokio::time::sleep(LOOK) => continue,
            };
            if told.canceled {
                log.write(place, &channel).await?;
                return match told.compact_revision {
                    0 => Err(told.cancel_reason),
                    _ => Ok(Ended::SnapshotDue),
                };
            }
            log.take(told.events, &channel).await?;
        }
    }

    async fn snapshot(
        &self,
        place: &Place,
        history: &str,
        users: u64,
        from: &str,
    ) -> Result<i64, String> {
        let aside = place::temporary("backup");
        let time = seconds_now();
        let done = async {
            fetch(self.connection.stream_channel(from).await?, None, &aside).await?;
            let disk: Arc<dyn Disk> = Arc::new(OsDisk);
            let revision = match backup::open(&disk, &aside).map_err(|error| error.to_string())? {
                Source::Snapshot(snapshot) => snapshot.revision().map_err(|e| e.to_string())?,
                Source::Store(_) => return Err("no snapshot came".to_string()),
            };
            place.put_base(history, (revision, time, users), &aside).await.map(|()| revision)
        };
        let done = done.await;
        let _ = std::fs::remove_file(&aside);
        done
    }

    /// Removes what is only needed for states older than `--keep`.
    async fn forget(&self, place: &Place, kept: &[Kept]) -> Result<(), String> {
        let oldest = seconds_now() - i64::try_from(self.keep * 24 * 3600).unwrap_or(i64::MAX);
        let bases = kept.iter().filter(|kept| kept.is_base && kept.time <= oldest);
        let Some(needed) = bases.map(|base| base.last).max() else { return Ok(()) };
        for gone in kept.iter().filter(|kept| kept.last < needed) {
            place.remove(gone).await?;
        }
        Ok(())
    }

    fn tell(&self, log: &Log) {
        let Some(file) = &self.metrics_file else { return };
        let lag = log.since.map_or(0.0, |since| since.elapsed().as_secs_f64());
        let mut page = Page::new();
        for (name, help, value) in [
            ("revision", "The newest revision in the backup.", log.written as f64),
            ("lag_seconds", "How long the oldest change waits to be written.", lag),
            ("alive_timestamp_seconds", "When the backup was last at work.", seconds_now() as f64),
        ] {
            page.one(&format!("quorate_backup_{name}"), Type::Gauge, help, value);
        }
        let aside = beside(file, "part");
        // A collector that reads meanwhile gets the old file or the new one.
        if std::fs::write(&aside, page.finish())
            .and_then(|()| std::fs::rename(&aside, file))
            .is_err()
        {
            eprintln!("cannot write {}", file.display());
        }
    }
}

/// Changes on their way into the backup.
struct Log {
    history: String,
    /// The newest revision that is written.
    written: i64,
    pending: Changes,
    bytes: usize,
    /// When the oldest of them came.
    since: Option<Instant>,
    /// Leases whose seconds are known.
    leases: BTreeSet<i64>,
}

impl Log {
    fn seen(&self) -> i64 {
        self.pending.changes.last().map_or(self.written, |change| change.revision)
    }

    async fn write(&mut self, place: &Place, channel: &Asker) -> Result<(), String> {
        if self.since.take().is_some() {
            let mut leases = LeaseClient::new(channel.clone());
            let listed = leases.lease_leases(pb::LeaseLeasesRequest {}).await.map_err(text)?;
            let alive: Vec<i64> = listed.into_inner().leases.iter().map(|lease| lease.id).collect();
            for lease in &alive {
                self.hear_of(*lease, channel).await?;
            }
            self.pending.alive = alive.into_iter().map(LeaseId).collect();
            place.put_changes(&self.history, &self.pending).await?;
            self.written = self.seen();
            (self.pending, self.bytes) = (Changes::default(), 0);
        }
        Ok(())
    }

    /// Asks for the seconds of a lease that is new here.
    async fn hear_of(&mut self, lease: i64, channel: &Asker) -> Result<(), String> {
        if lease != 0 && self.leases.insert(lease) {
            let asked = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
            let told = LeaseClient::new(channel.clone()).lease_time_to_live(asked).await;
            // One that has ended meanwhile ends in a restored cluster as well, and its keys with it.
            let seconds = told.map_err(text)?.into_inner().granted_ttl.max(1);
            self.pending.leases.push((LeaseId(lease), seconds));
        }
        Ok(())
    }

    async fn take(&mut self, events: Vec<mvccpb::Event>, channel: &Asker) -> Result<(), String> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        for event in events {
            let kv = event.kv.unwrap_or_default();
            let revision = kv.mod_revision;
            if self.seen() < revision {
                let time_ms = now.as_millis() as u64;
                self.pending.changes.push(Change { revision, time_ms, versions: Vec::new() });
            }
            let change = self.pending.changes.last_mut().expect("there is one now");
            let is_delete = event.r#type == mvccpb::event::EventType::Delete as i32;
            let sub = change.versions.len() as i64;
            let key = backup::revision_key(revision, sub, is_delete);
            let lease = kv.lease;
            let value = match is_delete {
                true => mvccpb::KeyValue { key: kv.key, ..Default::default() }.encode_to_vec(),
                false => kv.encode_to_vec(),
            };
            self.bytes += key.len() + value.len();
            change.versions.push((key.into(), value.into()));
            self.hear_of(lease, channel).await?;
            self.since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }
}

/// Tells states of users and roles apart: their revision, and whether they count.
async fn users_mark(channel: &Asker) -> Result<u64, String> {
    let told = AuthClient::new(channel.clone()).auth_status(pb::AuthStatusRequest {}).await;
    let told = told.map_err(text)?.into_inner();
    Ok(told.auth_revision << 1 | u64::from(told.enabled))
}

/// Whether the cluster is at `revision` in the history that the chain is of, and not one that was put back
/// to an older state.
async fn is_same(
    place: &Place,
    chain: &Chain,
    revision: i64,
    channel: &Asker,
) -> Result<bool, String> {
    if chain.last() > revision {
        return Ok(false);
    }
    let Some(newest) = chain.after.last() else { return Ok(true) };
    let changes = place.changes(newest).await?;
    let versions = changes.changes.iter().rev().flat_map(|change| change.versions.iter().rev());
    let put = versions.filter_map(|(_, value)| mvccpb::KeyValue::decode(value.clone()).ok());
    let Some(put) = { put }.find(|kv| kv.mod_revision > 0) else { return Ok(true) };
    let (key, revision) = (put.key.clone(), put.mod_revision);
    let asked = pb::RangeRequest { key, revision, ..Default::default() };
    match KvClient::new(channel.clone()).range(asked).await {
        Ok(told) => Ok(told.into_inner().kvs.first() == Some(&put)),
        // What comes next is gone as well then, and a new snapshot is due.
        Err(status) if status.message().contains("compacted") => Ok(true),
        Err(status) => Err(text(status)),
    }
}

/// What a restore takes out of a backup: a snapshot, and what came after it.
pub struct Chosen {
    base: Snapshot,
    after: Vec<Kept>,
    /// The last revision, and the last millisecond.
    until: (i64, u64),
}

impl Chosen {
    pub async fn new(
        place: &Place,
        cluster: Option<&str>,
        (revision, time): (Option<i64>, Option<i64>),
        aside: &Path,
    ) -> Result<Chosen, String> {
        if time.is_some_and(|time| time > seconds_now()) {
            return Err("--to-time is still to come".to_string());
        }
        let newest = place.newest(cluster).await?;
        let (_, mut kept) = newest.ok_or("there is no backup of such a cluster there")?;
        // A snapshot may have what came until it was written.
        kept.retain(|kept| !kept.is_base || time.is_none_or(|time| kept.time < time));
        let until = revision.unwrap_or(i64::MAX);
        let chain = Chain::new(&kept, until);
        if revision.is_some_and(|revision| revision > chain.last()) {
            let newest = chain.last();
            return Err(format!(
                "revision {until} is not in the backup: it goes up to {newest} there"
            ));
        }
        let base = place.base(chain.whole()?, aside).await?;
        let time_ms = time.map_or(u64::MAX, |time| time.max(0) as u64 * 1000 + 999);
        Ok(Chosen { base, after: chain.after, until: (until, time_ms) })
    }

    /// Fetches each part of what came after when it is its turn.
    pub fn read(self, place: Place, runtime: &Runtime) -> Series<'_> {
        let (revision, time_ms) = self.until;
        let after = self.after.into_iter().map(move |kept| {
            let mut part =
                runtime.block_on(place.changes(&kept)).map_err(RestoreError::NoSource)?;
            part.changes.retain(|it| it.revision <= revision && it.time_ms <= time_ms);
            Ok(part)
        });
        Series { base: self.base, after: Box::new(after) }
    }
}
