//! The `audit` command, which prints every change as a line of JSON, for a log collector.

mod cursor;
mod lines;

use super::calls::Calls;
use super::changes::{Backup, BackupFlags, Changes, Step, with_origins};
use super::moment::Moment;
use super::{CommandResult, Ctl, Failure, interrupted};
use bytes::Bytes;
use clap::Args;
use cursor::Cursor;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lines::Lines;
use quorate::api::proto::etcdserverpb::WatchCreateRequest;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::audit_client::AuditClient;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::routing::keyspace_selection::AS_ROOT_OF;
use quorate::continuous::{self, Recorded};
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate_engine::io::biased_select;
use quorate_etcd_api::follower::audit::if_recorded;
use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How often the cursor is saved, and how long to wait after a failure.
const INTERVAL: Duration = Duration::from_secs(1);
/// The exit code if the keyspace is replaced by another of its name.
const REPLACED: u8 = super::INTERRUPTED;
/// As a key and as a range end, this selects all keys.
const ALL: Bytes = Bytes::from_static(&[0]);

#[derive(Args)]
pub struct Audit {
    /// Begin at this revision, RFC 3339 time, or duration before now, such as 15m. A position in
    /// --cursor takes precedence
    #[arg(long, value_name = "WHEN")]
    since: Option<Moment>,
    /// Keep printing new changes
    #[arg(long)]
    follow: bool,
    /// Keep the position in this file, and continue from it
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Print the changes of all keyspaces, as the cluster's administrator
    #[arg(long)]
    all_keyspaces: bool,
    #[command(flatten)]
    backup: BackupFlags,
}

impl Audit {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let cursor = Cursor::open(self.cursor.as_deref())?;
        let interrupted = interrupted()?;

        let keep_saving = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                cursor.save()?;
            }
        };
        let done = biased_select! {
            () = interrupted => Ok(()),
            failed = keep_saving => failed,
            done = self.print_all(ctl, &cursor) => done,
        };
        done.and(cursor.save())
    }

    async fn print_all(&self, ctl: &Ctl, cursor: &Cursor) -> CommandResult {
        if !self.all_keyspaces {
            return self.print_keyspace(ctl, cursor).await;
        }

        let in_keyspace = async |name: String| {
            let mut connection = ctl.connection.clone();
            let role = if name == DEFAULT_KEYSPACE { "" } else { AS_ROOT_OF };
            connection.keyspace = Some(format!("{role}{name}"));
            let done = self.print_keyspace(&Ctl { connection, ..ctl.clone() }, cursor).await;
            (name, done)
        };

        let mut calls = Calls::new(ctl);
        let mut names = serving_keyspaces(&mut calls).await?;
        if !self.follow {
            for name in names {
                let (name, done) = in_keyspace(name).await;
                done.map_err(|it| Failure::new(it.code, about(&name, &it.text)))?;
            }
            return Ok(());
        }

        // Keyspaces come and go, and one that fails must not stop the others.
        let (mut followed, mut streams) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            names.retain(|name| followed.insert(name.clone()));
            streams.extend(names.into_iter().map(&in_keyspace));

            let mut list = std::pin::pin!(async {
                tokio::time::sleep(INTERVAL).await;
                serving_keyspaces(&mut calls).await.unwrap_or_default()
            });
            names = loop {
                let (name, done) = biased_select! {
                    names = &mut list => break names,
                    ended = streams.select_next_some() => ended,
                };
                match done {
                    Err(failure) if is_local(&failure) && failure.code != REPLACED => {
                        return Err(failure);
                    }
                    Err(failure) => eprintln!("Warning: {}", about(&name, &failure.text)),
                    Ok(()) => {}
                }
                followed.remove(&name);
                if streams.is_empty() {
                    break list.await;
                }
            };
        }
    }

    async fn print_keyspace(&self, ctl: &Ctl, cursor: &Cursor) -> CommandResult {
        let backup = self.backup.open(ctl)?;
        let mut calls = Calls::new(ctl);

        let header = calls.header(&ALL).await?;
        let mut lines = Lines::new(ctl.keyspace_name(), cursor, header, self.since)?;
        if let Some(since) = self.since.filter(|_| lines.is_new()) {
            lines.begin_at(since.first_revision(&mut calls).await?.min(header.revision + 1));
        }

        let mut has_worked = false;
        loop {
            match self.print_changes(&mut calls, backup.as_ref(), &mut lines, &mut has_worked).await
            {
                Err(failure)
                    if self.follow && has_worked && !self.all_keyspaces && !is_local(&failure) =>
                {
                    eprintln!("Warning: {}; trying again", failure.text);
                    tokio::time::sleep(INTERVAL).await;
                }
                done => return done,
            }
        }
    }

    async fn print_changes(
        &self,
        calls: &mut Calls<'_>,
        backup: Option<&Backup>,
        lines: &mut Lines<'_>,
        has_worked: &mut bool,
    ) -> CommandResult {
        let mut events = new_events(calls, lines).await?;
        if events.front().is_some_and(|first| first.number > lines.last_event() + 1) {
            self.fill_from(backup, lines).await?;
        }

        // The last printed revision is requested again, because a watch of a future one reports no progress.
        let start_revision = lines.last_revision().max(1);
        let create =
            WatchCreateRequest { key: ALL, range_end: ALL, start_revision, ..Default::default() };
        let mut changes = Changes::open(calls.ctl, create).await?;
        let mut asked = Instant::now();

        loop {
            let step = changes.next().await?;
            let is_due = matches!(step, Step::Current(_)) || asked.elapsed() > INTERVAL / 4;
            if events.is_empty() && is_due {
                (events, asked) = (new_events(calls, lines).await?, Instant::now());
            }

            match step {
                Step::Events(changed) => {
                    for change in with_origins(calls, changed).await? {
                        lines.events_before(change.revision, &mut events)?;
                        lines.change(&change)?;
                    }
                }
                Step::Compacted(revision) if revision > lines.last_revision() + 1 => {
                    self.fill_from(backup, lines).await?;
                    lines.skip_to(revision)?;
                }
                Step::Compacted(_) => {}
                Step::Current(revision) => {
                    lines.events_before(revision + 1, &mut events)?;
                    *has_worked = true;
                    if !self.follow {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Prints what the backup has after the last line.
    async fn fill_from(&self, backup: Option<&Backup>, lines: &mut Lines<'_>) -> CommandResult {
        let Some(Backup { place, selection }) = backup else { return Ok(()) };
        if continuous::cluster_id_of(&place.location, selection).await? != lines.cluster_id {
            return Err(Failure::usage(
                "the backup is of another keyspace. Name this one with --keyspace",
            ));
        }

        let print = |record| match record {
            Recorded::Change(change) => lines.change(&change.into()),
            Recorded::Event(event) => lines.event(&event),
        };
        continuous::read_records(&place.location, selection, 0, print).await
    }
}

fn about(keyspace: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("keyspace {keyspace}: {text}") }
}

/// Returns whether a failure lies with the output or the arguments, so that trying again is useless.
fn is_local(failure: &Failure) -> bool {
    ![1, super::BAD_CONNECTION].contains(&failure.code)
}

/// A keyspace in any other phase refuses clients, and its keys do not change.
async fn serving_keyspaces(calls: &mut Calls<'_>) -> Result<Vec<String>, Failure> {
    let list = async |it| KeyspacesClient::new(it).list(pb::KeyspaceListRequest::default()).await;
    let keyspaces = calls.ask(list).await??.keyspaces.into_iter();

    let named = keyspaces
        .filter(|it| it.phase() == pb::KeyspacePhase::Serving && it.name != DEFAULT_KEYSPACE);
    Ok([DEFAULT_KEYSPACE.to_string()].into_iter().chain(named.map(|it| it.name)).collect())
}

/// Returns the changes of users, limits and the like that have not been printed.
async fn new_events(
    calls: &mut Calls<'_>,
    lines: &Lines<'_>,
) -> Result<VecDeque<pb::AuditEvent>, Failure> {
    let mut events = VecDeque::<pb::AuditEvent>::new();
    loop {
        let after = events.back().map_or(lines.last_event(), |event| event.number);
        let request = pb::AuditEventsRequest { after };
        let page =
            if_recorded(calls.ask(async |it| AuditClient::new(it).events(request).await).await?)?;
        if page.header.is_some_and(|header| header.cluster_id != lines.cluster_id) {
            return Err(Failure::new(
                REPLACED,
                "the keyspace has been replaced. Run the command again",
            ));
        }

        let is_last = page.events.last().is_none_or(|event| event.number >= page.newest);
        events.extend(page.events);
        if is_last {
            return Ok(events);
        }
    }
}
