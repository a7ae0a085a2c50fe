//! The `migrate` commands, which make a keyspace follow another cluster and take over from it.

mod source;
mod status;

use super::connection::{ClientChannel, Connection, RETRY_DELAY};
use super::{CommandResult, Ctl, Failure};
use clap::{Args, Subcommand};
use futures_util::{StreamExt as _, stream};
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::migration_client::MigrationClient;
use quorate::api::proto::quorate::{
    KeyspaceListRequest, KeyspacePhase, MigrationPhase, MigrationPromoteRequest, MigrationRequest,
    MigrationStartRequest, MigrationStatus, MigrationSwitchRequest,
};
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::migration::FORCE_HEADER;
use source::Source;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

/// How long a step is repeated while members are unavailable or change their leader. It grows with
/// `--command-timeout`. No attempt is cut short.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `status --wait` tolerates a problem. It grows with `--command-timeout`.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between an answer and the next poll.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often `status --wait` says what it waits for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How many keyspaces take a step at once.
const KEYSPACES_AT_ONCE: usize = 16;

#[derive(Subcommand)]
pub enum Migrate {
    /// Check whether the keyspace can follow a source, from each endpoint. Changes nothing
    Check(Source),
    /// Make an empty keyspace follow etcd or another Quorate cluster. Run it again to change the
    /// source's endpoints or credentials, or to resume after `stop`
    Start(Source),
    /// Show the phase, the lag and the next step
    Status {
        /// Wait until the keyspace has caught up with its source
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        scope: Scope,
    },
    /// Serve all client requests, while the source still decides every write
    Forward(Scope),
    /// Fence the source and take over from it. Writes wait meanwhile. This cannot be undone
    Switch(Switch),
    /// Abort a running switch, also during its checks, and lift its fence
    Abort(Scope),
    /// Make a standby take over: like `switch`, or without the source if that is lost
    Promote {
        #[command(flatten)]
        switch: Switch,
        /// Take over without the source, and lose the writes that the standby lacks
        #[arg(long, conflicts_with = "ignore_other_clients")]
        source_lost: bool,
        /// The standby's last revision, which `status` shows. With --all-keyspaces, that of the
        /// default keyspace
        #[arg(long, requires = "source_lost", value_name = "REVISION")]
        last_revision: Option<i64>,
        /// Skip exactly this many revisions, and compact the history. By default, the keyspace skips all
        /// that the source may have used
        #[arg(long, requires = "source_lost", value_name = "COUNT")]
        #[arg(value_parser = clap::value_parser!(i64).range(1..))]
        bump_revision: Option<i64>,
        /// Take over even if it cannot be determined whether the source is running, as when a proxy
        /// or DNS fails. A source that answers is still refused
        #[arg(long, requires = "source_lost")]
        force: bool,
    },
    /// Stop following, and forget the source's credentials. The keyspace stays read-only
    Stop(Scope),
    /// After a takeover, stop checking the old source, and erase its credentials
    Finish {
        /// Finish even if the old source may be running. Nothing keeps it fenced afterwards
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Args)]
pub struct Scope {
    /// Act on every keyspace that has a source, instead of the one in --keyspace
    #[arg(long)]
    all_keyspaces: bool,
}

#[derive(Args)]
pub struct Switch {
    /// Switch even if the source has other clients, or if that cannot be determined
    #[arg(long)]
    ignore_other_clients: bool,
    /// Erase the source's credentials at the takeover. A source that needs them is then not kept fenced
    #[arg(long)]
    forget_credentials: bool,
    #[command(flatten)]
    scope: Scope,
}

/// One request to the Migration service.
#[derive(Clone)]
enum Step {
    Start(Box<MigrationStartRequest>),
    Status,
    Forward,
    Switch { ignore_other_clients: bool },
    Abort,
    Promote { last_revision: i64, bump_revision: i64, force: bool },
    Stop,
    Finish { force: bool },
    ForgetCredentials,
}

impl Step {
    async fn send(
        self,
        channel: ClientChannel,
        keyspace: String,
    ) -> Result<MigrationStatus, Status> {
        let mut client = MigrationClient::new(channel);
        let response = match self {
            Step::Start(request) => client.start(MigrationStartRequest { keyspace, ..*request }),
            Step::Status => client.status(MigrationRequest { keyspace }),
            Step::Forward => client.forward(MigrationRequest { keyspace }),
            Step::Switch { ignore_other_clients } => {
                client.switch(MigrationSwitchRequest { keyspace, ignore_other_clients })
            }
            Step::Abort => client.abort(MigrationRequest { keyspace }),
            Step::Promote { last_revision, bump_revision, force } => {
                let message = MigrationPromoteRequest { keyspace, last_revision, bump_revision };
                client.promote(with_force(message, force))
            }
            Step::Finish { force } => {
                client.finish(with_force(MigrationRequest { keyspace }, force))
            }
            Step::ForgetCredentials => client.forget_credentials(MigrationRequest { keyspace }),
            Step::Stop => client.stop(MigrationRequest { keyspace }),
        };
        response.await.map(Response::into_inner)
    }
}

fn with_force<M>(message: M, force: bool) -> Request<M> {
    let mut request = Request::new(message);
    if force {
        request.metadata_mut().insert(FORCE_HEADER, MetadataValue::from_static("true"));
    }
    request
}

/// The cluster that follows. Its Migration service is in the default keyspace.
struct Cluster {
    connection: Connection,
    /// The keyspace that the command is about.
    keyspace: String,
    channel: tokio::sync::Mutex<Option<ClientChannel>>,
}

fn failure(status: Status) -> Failure {
    if status.code() == Code::Unimplemented {
        let why = "this server cannot follow another cluster. Name the Quorate cluster in \
                   --endpoints, and the source in --source-endpoints";
        return Failure::new(1, why);
    }
    if status.message() == "etcdserver: user name is empty" {
        let why = "this cluster requires a user with the root role: pass --user. A default keyspace \
                   that follows another cluster has that cluster's users";
        return Failure::new(1, why);
    }

    match status.message().strip_prefix("quorate: ") {
        Some(why) => Failure::new(1, why),
        None => status.into(),
    }
}

/// Prints an error with one line for each of its causes.
fn list_causes(summary: &str, causes: &[String]) -> Failure {
    eprintln!("Error: {summary}");
    causes.iter().for_each(|cause| eprintln!("{cause}"));
    Failure::silent(1)
}

impl Cluster {
    /// Sends an idempotent request, again if a member fails or the leader changes meanwhile.
    async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        send: impl Fn(ClientChannel) -> F,
    ) -> Result<T, Failure> {
        let timeout = self.connection.scaled(RETRY_TIMEOUT);
        let mut deadline = None;
        loop {
            // Concurrent steps share one connection, so the lock is held while it is made.
            let mut cached = self.channel.lock().await;
            let channel = match cached.take() {
                Some(channel) => channel,
                None => self.connection.any_stream().await?,
            };
            let channel = cached.insert(channel).clone();
            drop(cached);

            let status = match send(channel).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };

            // The first copy of the source's users enables auth, or replaces the users.
            let needs_login = status.code() == Code::Unauthenticated
                || (self.connection.user.is_some()
                    && status.message().contains("user name is empty"));
            let is_transient = needs_login
                || std::error::Error::source(&status).is_some()
                || matches!(status.code(), Code::Unavailable | Code::Aborted);
            if !is_transient || Instant::now() > *deadline.get_or_insert(Instant::now() + timeout) {
                return Err(failure(status));
            }

            // A new connection may reach another member, and logs in again.
            *self.channel.lock().await = None;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn step(&self, keyspace: &str, step: Step) -> Result<MigrationStatus, Failure> {
        let is_undecided = Cell::new(false);
        let send = async |channel| {
            let outcome = step.clone().send(channel, keyspace.to_string()).await;
            is_undecided.set(outcome.as_ref().is_err_and(|status| {
                !matches!(status.code(), Code::FailedPrecondition | Code::DataLoss)
            }));
            outcome
        };

        self.call(send).await.map_err(|mut failure| {
            if is_undecided.get() && matches!(step, Step::Switch { .. } | Step::Abort) {
                failure.text += ". The source may be fenced, and the keyspace may have taken over. \
                    Do not disarm the source's alarm: bring this cluster back, and run `migrate status`";
            }
            failure
        })
    }

    /// Returns the status of the command's keyspace, or of all that have had a source. The default
    /// keyspace is the last.
    async fn statuses(&self, is_all: bool) -> Result<Vec<MigrationStatus>, Failure> {
        let own = self.step(&self.keyspace, Step::Status).await?;

        let mut all = Vec::new();
        if is_all {
            let list = async |channel| {
                KeyspacesClient::new(channel).list(KeyspaceListRequest::default()).await
            };
            for listed in self.call(list).await?.into_inner().keyspaces {
                match listed.phase() {
                    KeyspacePhase::Loading | KeyspacePhase::Deleted => {}
                    _ => all.push(self.step(&listed.name, Step::Status).await?),
                }
            }
        }
        all.push(own);

        // If no keyspace has had a source, the command's own keyspace is left to report that.
        if all.iter().any(|status| status.phase() != MigrationPhase::NoSource) {
            all.retain(|status| status.phase() != MigrationPhase::NoSource);
        } else {
            all.drain(..all.len() - 1);
        }
        Ok(all)
    }

    /// Takes a step in each of the keyspaces, and prints the results. The default keyspace comes last
    /// and only if the others have succeeded, because it finds the source's new keyspaces.
    async fn step_all(
        &self,
        ctl: &Ctl,
        scope: &Scope,
        step: impl Fn(&MigrationStatus) -> Step,
    ) -> CommandResult {
        let mut done = Vec::<MigrationStatus>::new();
        let mut failures = Vec::new();

        // Each round lists the keyspaces again, because new ones may have been found meanwhile.
        while failures.is_empty() {
            let mut due = self.statuses(scope.all_keyspaces).await?;
            due.retain(|status| done.iter().all(|done| done.keyspace != status.keyspace));
            if due.len() > 1 {
                due.retain(|status| status.keyspace != DEFAULT_KEYSPACE);
            } else if due.is_empty() {
                break;
            }

            let take = async |status: &MigrationStatus| {
                (status.keyspace.clone(), self.step(&status.keyspace, step(status)).await)
            };
            let outcomes: Vec<_> =
                stream::iter(&due).map(take).buffered(KEYSPACES_AT_ONCE).collect().await;
            for (keyspace, outcome) in outcomes {
                match outcome {
                    Ok(status) => done.push(status),
                    Err(failure) if !scope.all_keyspaces => return Err(failure),
                    Err(failure) => failures.push(format!("keyspace {keyspace}: {}", failure.text)),
                }
            }

            if !scope.all_keyspaces {
                break;
            }
        }

        if failures.is_empty() {
            return status::print(ctl, &done, scope.all_keyspaces);
        }

        // Their next step would be wrong while the others have not taken this one.
        done.iter_mut().for_each(|status| status.next_step.clear());
        status::print(ctl, &done, true)?;
        Err(list_causes(
            "not all keyspaces took the step. Remove the causes, and run the command again. The \
             default keyspace takes the step after all others.",
            &failures,
        ))
    }

    /// Refuses to switch some keyspaces if it is already known that others cannot follow suit.
    async fn check_all_can_switch(&self) -> CommandResult {
        let mut obstacles = Vec::new();
        for it in self.statuses(true).await? {
            if status::is_halted(&it) {
                let why = status::why_behind(&it);
                obstacles.push(format!("keyspace {}: {why}. Next: {}", it.keyspace, it.next_step));
            }
            if it.phase() != MigrationPhase::Primary {
                obstacles.extend(it.notes);
            }
        }

        if obstacles.is_empty() {
            Ok(())
        } else {
            Err(list_causes("nothing was switched:", &obstacles))
        }
    }

    /// Waits until the keyspaces have caught up with their sources, and shows the progress.
    async fn wait(&self, is_all: bool) -> Result<Vec<MigrationStatus>, Failure> {
        let mut shown_at = Instant::now();
        let mut healthy_at = shown_at;
        let mut caught_up = BTreeSet::new();

        loop {
            let all = self.statuses(is_all).await?;

            // With a slow source, the lags of many keyspaces are never all low at the same moment.
            for it in &all {
                if status::has_caught_up(it) {
                    caught_up.insert(it.keyspace.clone());
                } else if !it.caught_up || !it.problem.is_empty() {
                    caught_up.remove(&it.keyspace);
                }
            }
            let Some(behind) = all.iter().find(|it| !caught_up.contains(&it.keyspace)) else {
                return Ok(all);
            };

            let line = format!("keyspace {}: {}", behind.keyspace, status::why_behind(behind));
            if behind.problem.is_empty() || !behind.progress.is_empty() {
                healthy_at = Instant::now();
            }
            if !status::is_following(behind)
                || healthy_at.elapsed() > self.connection.scaled(PROBLEM_TIMEOUT)
            {
                return Err(line.into());
            }

            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("{line}");
                shown_at = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check(&self, ctl: &Ctl, request: MigrationStartRequest) -> CommandResult {
        let mut found = None;
        let endpoints = self.connection.resolve_endpoints().await?;
        for endpoint in &endpoints {
            let mut client = MigrationClient::new(self.connection.stream_channel(endpoint).await?);
            let checked =
                client.check(request.clone()).await.map_err(|status| match endpoints.len() {
                    1 => failure(status),
                    _ => format!("from {endpoint}: {}", failure(status).text).into(),
                });
            found = Some(checked?.into_inner());
        }

        status::print_check(ctl, &found.ok_or_else(|| "there is no endpoint".to_string())?)
    }

    async fn start(&self, ctl: &Ctl, request: MigrationStartRequest) -> CommandResult {
        // With --all-keyspaces, first resume each stopped keyspace that follows its namesake.
        let mut stopped = Vec::new();
        if request.all_keyspaces {
            stopped = self.statuses(true).await?;
            stopped.retain(|status| {
                status.phase() == MigrationPhase::Stopped
                    && status.source_keyspace == status.keyspace
            });
        }
        for MigrationStatus { keyspace, source_keyspace, .. } in stopped {
            let request =
                MigrationStartRequest { source_keyspace, all_keyspaces: false, ..request.clone() };
            self.step(&keyspace, Step::Start(Box::new(request))).await?;
        }

        let status = self.step(&self.keyspace, Step::Start(Box::new(request))).await?;
        status::print(ctl, &[status], false)
    }
}

impl Migrate {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        // Reject an unsupported output format before doing anything irreversible.
        ctl.format.check_text_or_json()?;

        // The service is in the default keyspace, so each request names the keyspace itself.
        let mut connection = ctl.connection.clone();
        connection.keyspace = None;
        let keyspace = ctl.connection.named_keyspace().unwrap_or(DEFAULT_KEYSPACE).to_string();
        if self.is_for_all() && keyspace != DEFAULT_KEYSPACE {
            return Err(Failure::usage("--all-keyspaces cannot be combined with --keyspace"));
        }
        let cluster =
            Cluster { connection, keyspace: keyspace.clone(), channel: Default::default() };

        if let Migrate::Switch(switch) | Migrate::Promote { switch, .. } = self
            && switch.forget_credentials
        {
            for status in cluster.statuses(switch.scope.all_keyspaces).await? {
                cluster.step(&status.keyspace, Step::ForgetCredentials).await?;
            }
        }

        match self {
            Migrate::Check(source) => cluster.check(ctl, source.request(keyspace)?).await,
            Migrate::Start(source) => cluster.start(ctl, source.request(keyspace)?).await,
            &Migrate::Status { wait, scope: Scope { all_keyspaces } } => {
                let all = if wait {
                    cluster.wait(all_keyspaces).await?
                } else {
                    cluster.statuses(all_keyspaces).await?
                };
                status::print(ctl, &all, all_keyspaces)
            }
            Migrate::Forward(scope) => cluster.step_all(ctl, scope, |_| Step::Forward).await,
            Migrate::Abort(scope) => cluster.step_all(ctl, scope, |_| Step::Abort).await,
            Migrate::Finish { force, scope } => {
                cluster.step_all(ctl, scope, |_| Step::Finish { force: *force }).await
            }
            Migrate::Stop(scope) => cluster.step_all(ctl, scope, |_| Step::Stop).await,
            Migrate::Switch(switch) | Migrate::Promote { switch, source_lost: false, .. } => {
                if switch.scope.all_keyspaces {
                    cluster.check_all_can_switch().await?;
                }
                let step = Step::Switch { ignore_other_clients: switch.ignore_other_clients };
                cluster.step_all(ctl, &switch.scope, |_| step.clone()).await
            }
            &Migrate::Promote { ref switch, last_revision, bump_revision, force, .. } => {
                let own = cluster.step(&keyspace, Step::Status).await?;
                let bump_revision = bump_revision.unwrap_or(0);
                let promote = |last_revision| Step::Promote { last_revision, bump_revision, force };

                // Let the server refuse a wrong revision before any other keyspace is promoted.
                if last_revision != Some(own.revision) {
                    cluster.step(&keyspace, promote(last_revision.unwrap_or(0))).await?;
                }

                let step = |status: &MigrationStatus| {
                    let is_own = status.keyspace == keyspace;
                    promote(if is_own { last_revision.unwrap_or(0) } else { status.revision })
                };
                cluster.step_all(ctl, &switch.scope, step).await
            }
        }
    }

    fn is_for_all(&self) -> bool {
        match self {
            Migrate::Check(source) | Migrate::Start(source) => source.all_keyspaces,
            Migrate::Status { scope, .. }
            | Migrate::Forward(scope)
            | Migrate::Abort(scope)
            | Migrate::Stop(scope)
            | Migrate::Finish { scope, .. }
            | Migrate::Switch(Switch { scope, .. })
            | Migrate::Promote { switch: Switch { scope, .. }, .. } => scope.all_keyspaces,
        }
    }
}
