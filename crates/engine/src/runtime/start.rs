//! Starts and stops the tasks and peer connections of a member.

use super::clean_shutdown::CleanShutdownFile;
use super::history_file::HistoryFiles;
use super::outdated_copy::OutdatedFile;
use super::peers::Streams;
use super::probation::{CallerCheck, check_unseen_members, was_always_alone};
use super::shared::{ExitReason, Shared, lock};
use super::tasks::Running;
use super::{Frontend, Observation, tasks};
use crate::boot::BootError;
use crate::boot::engine::Engine;
use crate::core::config::CoreConfig;
use crate::identity::{Conflict, Run};
use crate::io::{Clock, Io, TaskKind, until};
use crate::multiraft::output::BOOT_INDEX;
use crate::transport::{LocalIdentity, StartError};
use crate::types::GroupId;
use crate::types::limits::scaled_timeout_ms;
use crate::witness::{Step, show};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time allowed for the final checkpoint of a graceful shutdown, at the default election timeout.
/// After that, the process exits without it, and the next start replays the WAL.
const STOP_LIMIT_MS: u64 = 1_800;

/// An error from starting a member.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory could not be opened.
    #[error(transparent)]
    Boot(BootError),
    /// The peer transport could not be started.
    #[error(transparent)]
    Peers(StartError),
}

/// How a member and its peers reach each other.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The addresses on which this member listens for peers.
    pub listen: Vec<String>,
    /// The URLs that this member advertises to its peers.
    pub peer_urls: Vec<String>,
    /// Addresses to ask for the member list, while this member is joining.
    pub ask: Vec<String>,
    /// The version that this member reports in handshakes.
    pub server_version: String,
}

/// Runs a member that `boot` has opened from `data_dir`: listens for peers and starts its tasks.
pub async fn start<F: Frontend>(
    io: &Io,
    engine: Engine<F::Machine>,
    frontend: F,
    data_dir: &Path,
    peers: PeerConfig,
) -> Result<Running<F>, OpenError> {
    show(&*io.tasks, || Step::Started(&engine));

    let &CoreConfig { cluster, node, incarnation, origin, .. } = engine.core.config();
    let PeerConfig { listen, peer_urls, ask, server_version } = peers;
    let applier = &engine.state.applier;
    let shared =
        Shared::new(io.clone(), cluster, node, applier.root(), applier.pressure(), frontend);
    for group in engine.core.group_ids() {
        let view = applier.view(group).or_else(|| applier.placeholder_view(group));
        let view = view.expect("the core has the applier's groups");
        shared.publish_view(group, engine.core.applied_index(group).unwrap_or_default(), view);
    }
    // The transport derives its timeouts from this, and starts before the tasks.
    shared.election_ms.store(engine.core.config().election_ms(), Ordering::Relaxed);
    F::observe(&shared, Observation::ClusterChanged(&applier.root()));
    let shared = Arc::new(shared);

    let is_first_start =
        engine.core.logged(GroupId::ROOT).is_some_and(|(_, last)| last <= BOOT_INDEX);
    let caller_check = was_always_alone(&applier.root())
        .then(|| CallerCheck::new(shared.clone(), data_dir.into(), incarnation, is_first_start))
        .transpose()
        .map_err(|error| OpenError::Boot(error.into()))?;

    let has_peers = applier.root().members.len() > 1;
    let outdated = OutdatedFile::new(data_dir, incarnation);
    let earlier_exit = outdated.read(&*io.disk, has_peers);
    let wal_dir = engine.log.wal.dir();
    let history_files = HistoryFiles::new(io.disk.clone(), data_dir, wal_dir, incarnation);
    let batches = engine.core.recovered_batches();
    let run = Run { member: node, process: origin, first: batches, last: batches };
    let mut history =
        history_files.load(run, has_peers).map_err(|error| OpenError::Boot(error.into()))?;
    if let Some(reason) = earlier_exit.map_err(|error| OpenError::Boot(error.into()))? {
        // No peer may mistake this process for the member while it shuts down.
        history.verdict = Some(match reason {
            ExitReason::OlderCopy { acked, last } => {
                Conflict::OlderCopy { acked: acked.0, last: last.0 }
            }
            _ => Conflict::Forked(node),
        });
        shared.end(reason);
    }

    let streams = Streams::new(node);
    streams.set_history(history, history_files);
    let local = LocalIdentity { cluster, node, incarnation, server_version, peer_urls };
    streams.start(io.clone(), local, listen, ask, &shared).await.map_err(OpenError::Peers)?;
    let _ = shared.streams.set(streams.clone());

    // Reading the clean-shutdown file also deletes it. So read it only after all other steps that
    // can fail, and a failed start leaves the file in place for the next attempt.
    let marker = CleanShutdownFile::new(data_dir, incarnation);
    let positions = marker.take(&*io.disk).map_err(|error| {
        streams.stop();
        OpenError::Boot(error.into())
    })?;
    for position in positions.iter().filter(|position| position.matches(&engine.core)) {
        if F::command_before_serving(&shared, position.group).is_none() {
            shared.readiness.remove(position.group);
        }
    }
    if is_first_start {
        shared.readiness.mark_all_new();
    }
    let peers = streams.peers().expect("the transport has started");
    let weak = Arc::downgrade(&shared);
    peers.set_is_open(move || {
        weak.upgrade().is_some_and(|shared| {
            // A member that no cluster has accepted yet may need this very caller to catch up.
            let is_new =
                lock(&shared.root).members.values().all(|member| member.incarnation.is_none());
            (is_new || shared.is_current(GroupId::ROOT))
                && F::authenticates_clients(&shared) == Some(false)
        })
    });
    if let Some(check) = caller_check {
        io.tasks.spawn("probation", TaskKind::Shared, Box::pin(check.run(peers.unknown_callers())));
    }
    let check = check_unseen_members(shared.clone(), data_dir.into(), incarnation);
    io.tasks.spawn("unseen-members", TaskKind::Shared, Box::pin(check));
    let mut running = tasks::spawn(shared, engine, streams);
    running.marker = Some(marker);
    running.outdated = Some(outdated);
    Ok(running)
}

impl<F: Frontend> Running<F> {
    /// Shuts the member down gracefully: transfers leadership, writes a final checkpoint and waits for
    /// every task. Returns early if that takes too long.
    pub async fn close(&self, clock: &dyn Clock) -> ExitReason {
        self.stop();
        let shared = &self.shared;
        // Wait for the leadership transfers. The core abandons them after two election timeouts, so
        // wait no longer than that.
        let election_ms = shared.election_ms.load(Ordering::Relaxed);
        let handover = 2 * Duration::from_millis(election_ms);
        until(clock, clock.now() + handover, shared.stopping()).await;

        let limit = Duration::from_millis(scaled_timeout_ms(STOP_LIMIT_MS, election_ms));
        let Some(ended) = until(clock, clock.now() + limit, self.ended()).await else {
            tracing::warn!("graceful shutdown timed out; acknowledged writes are safe in the WAL");
            return self.why();
        };
        if let (ExitReason::Asked, Some(marker)) = (&ended, &self.marker)
            && let Err(error) = marker.write(&*shared.io.disk, &self.final_positions())
        {
            tracing::warn!(
                %error,
                "cannot record the clean shutdown on disk. No data is lost, but after its next \
                 start this member must contact a quorum before it serves clients"
            );
        }
        ended
    }
}
