//! The `scrub` command, which makes members search their files for damage and waits for the result.

use super::connection::ClientChannel;
use super::output::Format;
use super::{CommandResult, Ctl, Failure};
use crate::common::format::human_bytes;
use clap::Args;
use quorate::api::proto::quorate::storage_client::StorageClient;
use quorate::api::proto::quorate::{ScrubRequest, StorageStatusRequest, StorageStatusResponse};
use serde_json::json;
use std::time::{Duration, Instant};
use tonic::Code;

/// The pause between an answer and the next poll.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a member to start scrubbing, and how long to wait for its repairs after the
/// scrub has ended. It grows with `--command-timeout`.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub struct Scrub {
    /// Use the endpoints of all members in the member list instead of --endpoints
    #[arg(long)]
    cluster: bool,
}

/// A scrub in progress on one member: a single pass over its store and WAL, in search of damage.
struct Pass {
    member: StorageClient<ClientChannel>,
    ticket: u64,
    repairs_before: u64,
}

impl Scrub {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        ctl.format.check_text_or_json()?;

        // Start all scrubs before waiting for any, so that the members work at the same time.
        let mut passes = Vec::new();
        for endpoint in ctl.endpoints(self.cluster).await? {
            passes.push((Pass::start(ctl, &endpoint).await, endpoint));
        }

        let timeout = ctl.connection.scaled(TIMEOUT);
        let mut is_sound = true;
        let mut objects = Vec::new();
        for (pass, endpoint) in passes {
            let finished = match pass {
                Ok(pass) => pass.finish(timeout).await,
                Err(failure) => Err(failure),
            };
            let status = match finished {
                Ok(status) => status,
                Err(Failure { text, .. }) => {
                    eprintln!("Error: cannot scrub {endpoint}: {text}");
                    is_sound = false;
                    continue;
                }
            };

            is_sound &= status.damaged_keyspaces.is_empty();
            if ctl.format != Format::Json {
                say!("{endpoint}: {}", summary(&status));
            }
            objects.push(json!({
                "endpoint": endpoint,
                "scrubbed_bytes": status.scrubbed_bytes,
                "repairs": status.repairs,
                "damaged_entries": status.damaged_entries,
                "damaged_pages": status.damaged_pages,
                "damaged_keyspaces": status.damaged_keyspaces,
            }));
        }

        if ctl.format == Format::Json {
            say!("{}", json!(objects));
        }
        if is_sound { Ok(()) } else { Err(Failure::silent(1)) }
    }
}

impl Pass {
    async fn start(ctl: &Ctl, endpoint: &str) -> Result<Pass, Failure> {
        let mut member = StorageClient::new(ctl.connection.channel(endpoint).await?);
        let repairs_before = match member.status(StorageStatusRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => {
                return Err(Failure::new(1, "etcd does not support this command"));
            }
            status => status?.into_inner().repairs,
        };

        let ticket = member.scrub(ScrubRequest {}).await?.into_inner().ticket;
        Ok(Pass { member, ticket, repairs_before })
    }

    /// Waits for the scrub to end, and for the repairs of any damage that it found. The returned
    /// status counts only the repairs made since the scrub started.
    async fn finish(mut self, timeout: Duration) -> Result<StorageStatusResponse, Failure> {
        let mut deadline = Instant::now() + timeout;
        let mut was_complete = false;
        loop {
            let mut status = self.member.status(StorageStatusRequest {}).await?.into_inner();
            status.repairs = status.repairs.saturating_sub(self.repairs_before);

            let is_complete = status.completed_ticket >= self.ticket;
            if !is_complete && status.scrubbing {
                deadline = Instant::now() + timeout;
            }
            let is_late = Instant::now() >= deadline;

            // Poll once more after the scrub has completed, because damage that it found at the
            // very end may appear only in the next status response.
            if was_complete && is_complete && (is_late || status.damaged_keyspaces.is_empty()) {
                return Ok(status);
            }
            if is_late && !is_complete {
                return Err("the member restarted or is stopping".to_string().into());
            }

            was_complete = is_complete;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn summary(status: &StorageStatusResponse) -> String {
    let read = format!("read {}", human_bytes(status.scrubbed_bytes));
    let StorageStatusResponse { repairs, damaged_entries, damaged_pages, .. } = status;
    match (repairs, status.damaged_keyspaces.join(", ").as_str()) {
        (0, "") => format!("{read}, no damage found"),
        (_, "") => format!("{read}, all damage repaired (repairs: {repairs}). Check the disk"),
        (_, keyspaces) => format!(
            "{read}, damage remains (affected keyspaces: {keyspaces}; damaged pages: \
             {damaged_pages}; damaged Raft log entries: {damaged_entries}; completed repairs: \
             {repairs}). See docs/recovery/damage.md"
        ),
    }
}
