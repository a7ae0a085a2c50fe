//! Commands that take long to apply, and so hold up their keyspace. Only a few are proposed at a
//! time, the most costly are refused, and one that is running can be seen.

use super::growth::Refusal;
use super::long_reads::slice_steps;
use super::{NodeHandle, Shared};
use quorate_engine::codec::command_batch;
use quorate_engine::io::{LogThrottle, Mono};
use quorate_engine::multiraft::output::ApplyJob;
use quorate_engine::runtime::shared::lock;
use quorate_kv::codec::command::decode_proposal;
use quorate_kv::mvcc::Scans;
use quorate_kv::types::{ApiError, Command, Entry, GroupId, LogIndex, summary};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::SemaphorePermit;

/// The commands that are being applied in steps.
#[derive(Default)]
pub(super) struct LongCommands(Mutex<State>);

#[derive(Default)]
struct State {
    /// The first entry of the job whose step is about to begin.
    next: Option<Entry>,
    running: BTreeMap<GroupId, Running>,
}

struct Running {
    index: LogIndex,
    name: &'static str,
    summary: String,
    since: Mono,
    log: LogThrottle,
}

impl LongCommands {
    pub fn begin_step(&self, job: &ApplyJob) {
        lock(&self.0).next = job.entries.first().cloned();
    }

    pub fn end(&self, job: &ApplyJob) {
        let mut state = lock(&self.0);
        state.next = None;
        state.running.remove(&job.group);
    }
}

/// Notes that the step which is about to begin continues a command, and logs one that is long.
pub(super) fn continues(shared: &Shared, group: GroupId) {
    let now = shared.io.clock.now();
    let mut state = lock(&shared.frontend.long_commands.0);
    let Some(Entry { index, data, .. }) = state.next.take() else { return };

    let Some(running) = state.running.get(&group).filter(|running| running.index == index) else {
        let first = command_batch::proposals(&data).next().unwrap_or_default();
        let Ok(proposal) = decode_proposal(&first) else { return };
        let name = proposal.command.name();
        let summary = summary::command(&proposal.command);
        let log = LogThrottle::new();
        state.running.insert(group, Running { index, name, summary, since: now, log });
        return;
    };

    let logger = &shared.frontend.logger;
    let took = now - running.since;
    if took >= logger.long_command() && running.log.record(now).is_some() {
        tracing::warn!(
            keyspace = logger.keyspace(group),
            index = index.0,
            request = running.summary,
            "running-for" = ?took,
            "a long command is being applied; writes and linearizable reads in its keyspace wait"
        );
    }
}

impl NodeHandle {
    /// Returns the name and the age of each long command that this member is applying.
    pub(crate) fn long_commands(&self) -> BTreeMap<GroupId, (&'static str, Duration)> {
        let now = self.now();
        let running: Vec<_> = lock(&self.shared.frontend.long_commands.0)
            .running
            .iter()
            .map(|(group, running)| (*group, running.index, running.name, now.since(running.since)))
            .collect();
        // A Raft snapshot or the removal of the replica also ends a command.
        let is_unapplied =
            |group, index| self.shared.slot(group).is_some_and(|slot| slot.applied() < index);
        let long = running.into_iter().filter(|&(group, index, _, took)| {
            took >= self.logger().long_command() && is_unapplied(group, index)
        });
        long.map(|(group, _, name, took)| (group, (name, took))).collect()
    }

    /// Checks how much stored data `command` scans. Keep the returned permit until it is applied.
    pub(crate) async fn admit_scans(
        &self,
        has_caller: bool,
        command: &Command,
    ) -> Result<Option<SemaphorePermit<'_>>, Refusal> {
        // A write without credentials is refused anyway, and its sender must not learn any size.
        match Scans::of(command).filter(|_| has_caller || !self.auth_enabled()) {
            Some(scans) => Box::pin(self.measure_scans(scans)).await,
            None => Ok(None),
        }
    }

    async fn measure_scans(&self, scans: Scans) -> Result<Option<SemaphorePermit<'_>>, Refusal> {
        let view = self.view();
        let all = scans.clone();
        let first_slice = move || all.clone().measure(view.clone()).advance(slice_steps());
        match self.read_short(first_slice).await {
            // Applying meets the same damage, and waits for its repair.
            Ok(Some(true)) | Err(ApiError::Damaged) => return Ok(None),
            verdict => verdict?,
        };

        let permit = self.permits().scanning_writes.acquire();
        let permit = self.wait_behind_writes(permit).await.ok_or(ApiError::TooManyRequests)?;
        // Earlier commands may still be running, although their requests have ended.
        self.read_barrier().await?;

        if scans.may_be_excessive() {
            let mut cost = scans.measure(self.view());
            let verdict =
                self.run_in_slices(move || cost.advance(slice_steps()).transpose()).await?;
            if !verdict.map_err(|error| self.read_failed(error.into()))? {
                return Err(Refusal::TooCostly);
            }
        }
        Ok(Some(permit))
    }
}
