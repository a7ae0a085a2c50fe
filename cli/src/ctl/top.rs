//! `top`: the members side by side, as they are now.

use super::connect::timeout;
use super::survey::{Survey, Told};
use super::{Ctl, Done, Failure, interrupted};
use crate::print::{human_bytes, table};
use clap::Args;
use quorate::api::proto::etcdserverpb::Member;
use quorate::io::biased_select;
use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

#[derive(Args)]
pub struct Top {
    /// Between two looks
    #[arg(long, default_value = "2s", value_parser = timeout)]
    interval: Duration,
    /// Look once and end
    #[arg(long)]
    once: bool,
}

impl Top {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let mut interrupted = std::pin::pin!(interrupted()?);
        let mut before = ctl.survey().await;
        loop {
            biased_select! {
                () = interrupted.as_mut() => return Ok(()),
                () = tokio::time::sleep(self.interval) => {},
            }
            let now = ctl.survey().await;
            if std::io::stdout().is_terminal() && !self.once {
                // To the upper left, and nothing below.
                write!(std::io::stdout(), "\x1b[H\x1b[J")?;
            }
            say!("{}", show(&before, &now).trim_end());
            if self.once {
                let answers = now.endpoints.iter().any(|told| told.status.is_ok());
                return answers.then_some(()).ok_or(Failure::silent(1));
            }
            before = now;
        }
    }
}

fn show(before: &Survey, now: &Survey) -> String {
    let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
    let newest =
        now.endpoints.iter().filter_map(|told| Some(told.status.as_ref().ok()?.raft_index));
    let newest = newest.max().unwrap_or(0);
    let row = |told: &Told| {
        let id = told.id();
        let is_it = |one: &&Member| one.id == id || one.client_ur_ls.contains(&told.endpoint);
        let name = now.members.iter().find(is_it).map(|member| member.name.escape_debug());
        let name = name.map_or(String::new(), |name| name.to_string());
        let status = match &told.status {
            Ok(status) => status,
            Err(why) => {
                let mut row = vec![told.endpoint.clone(), name, format!("away: {why}")];
                row.resize(NAMES.len(), String::new());
                return row;
            }
        };
        let past = before.endpoints.iter().find(|past| past.endpoint == told.endpoint);
        let unknown = || "-".to_string();
        let has_metrics = |told: &&Told| !told.metrics.is_empty();
        let rate = |metric: &str| {
            let both = Some(told).filter(has_metrics).zip(past.filter(has_metrics));
            let grown = both.map(|(now, past)| (now.sum(metric) - past.sum(metric)).max(0.0));
            grown.map_or_else(unknown, |grown| format!("{:.0}", grown / seconds))
        };
        let took = |metric: &str| {
            told.p99(metric, past).map_or_else(unknown, |p99| format!("{:.0} ms", p99 * 1e3))
        };
        let role = match (status.leader == id, status.is_learner) {
            _ if status.leader == 0 => "no leader",
            (true, _) => "leader",
            (false, true) => "learner",
            (false, false) => "follower",
        };
        let alarms: BTreeSet<String> =
            told.alarms().map(|(_, alarm)| format!(" {alarm}")).collect();
        let memory = |told: &Told| human_bytes(told.sum("process_resident_memory_bytes") as u64);
        vec![
            told.endpoint.clone(),
            name,
            role.to_string(),
            (newest - status.raft_applied_index.min(newest)).to_string(),
            rate("etcd_mvcc_put_total"),
            rate("grpc_server_handled_total"),
            told.read.map_or_else(unknown, |read| format!("{:.1} ms", read.as_secs_f64() * 1e3)),
            took("etcd_disk_wal_fsync_duration_seconds"),
            format!(
                "{} of {}{}",
                human_bytes(status.db_size_in_use.unsigned_abs()),
                human_bytes(status.db_size_quota.unsigned_abs()),
                String::from_iter(alarms)
            ),
            Some(told).filter(has_metrics).map_or_else(unknown, memory),
        ]
    };
    let rows: Vec<Vec<String>> = now.endpoints.iter().map(row).collect();
    table(&NAMES, &rows)
}

const NAMES: [&str; 10] = [
    "ENDPOINT", "NAME", "ROLE", "BEHIND", "PUTS/S", "CALLS/S", "READ", "SYNC P99", "STORE",
    "MEMORY",
];
