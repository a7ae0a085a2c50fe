//! The `top` command, which shows each member's role, load, latency and size as a table or as JSON.

use super::connection::timeout;
use super::output::Format;
use super::survey::{Detail, EndpointReport, Survey};
use super::{CommandResult, Ctl, Failure, interrupted};
use crate::common::format::{human_limit, human_size, table};
use crate::common::terminal;
use clap::Args;
use quorate::api::proto::etcdserverpb::Member;
use quorate_engine::io::biased_select;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

const COLUMNS: [&str; 10] = [
    "ENDPOINT",
    "NAME",
    "ROLE",
    "RAFT LAG",
    "PUTS/S",
    "RPCS/S",
    "READ",
    "FSYNC P99",
    "STORE",
    "MEMORY",
];

#[derive(Args)]
pub struct Top {
    /// Time between refreshes; rates are averaged over this interval. With -w json, each refresh prints one line
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = timeout)]
    interval: Duration,
    /// Measure for one interval, print the result and exit
    #[arg(long)]
    once: bool,
}

impl Top {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut interrupted = std::pin::pin!(interrupted()?);
        let mut before = ctl.survey(Detail::Members).await?;
        loop {
            biased_select! {
                () = interrupted.as_mut() => return Ok(()),
                () = tokio::time::sleep(self.interval) => {},
            }

            let now = ctl.survey(Detail::Members).await?;
            let rows: Vec<_> =
                now.endpoints.iter().map(|report| Row::new(report, &before, &now)).collect();
            self.print(ctl, &rows)?;

            if self.once {
                let has_answer = now.endpoints.iter().any(|report| report.status.is_ok());
                return if has_answer { Ok(()) } else { Err(Failure::silent(1)) };
            }
            before = now;
        }
    }

    fn print(&self, ctl: &Ctl, rows: &[Row<'_>]) -> CommandResult {
        if ctl.format == Format::Json {
            say!("{}", json!({ "members": rows.iter().map(Row::json).collect::<Vec<_>>() }));
            return Ok(());
        }

        let is_terminal = terminal::stdout_is_terminal();
        if is_terminal && !self.once {
            // Move the cursor to the top left and clear the screen.
            write!(std::io::stdout(), "\x1b[H\x1b[J")?;
        }

        let cells: Vec<_> = rows.iter().map(Row::cells).collect();
        super::say_lines(table(&COLUMNS, &cells).trim_end())?;

        for row in rows {
            if is_terminal && let Err(why) = &row.figures {
                say!("{} is unreachable: {why}", row.endpoint);
            }
        }
        Ok(())
    }
}

/// One endpoint's measurements, or the error that prevented them.
struct Row<'a> {
    endpoint: &'a str,
    name: &'a str,
    figures: Result<Figures<'a>, &'a str>,
}

/// One member's measurements. A value that could not be measured is `None`.
struct Figures<'a> {
    role: &'static str,
    /// Number of committed Raft entries that the member has not applied.
    lag: u64,
    puts_per_second: Option<f64>,
    rpcs_per_second: Option<f64>,
    read_seconds: Option<f64>,
    fsync_p99_seconds: Option<f64>,
    used_bytes: u64,
    quota_bytes: u64,
    alarms: BTreeSet<&'a str>,
    memory_bytes: Option<u64>,
}

impl<'a> Row<'a> {
    fn new(report: &'a EndpointReport, before: &Survey, now: &'a Survey) -> Row<'a> {
        let id = report.id();
        let is_it = |one: &&Member| one.id == id || one.client_ur_ls.contains(&report.endpoint);
        let name = now.members.iter().find(is_it).map_or("", |member| &member.name);

        let statuses = now.endpoints.iter().filter_map(|report| report.status.as_ref().ok());
        let newest = statuses.map(|status| status.raft_index).max().unwrap_or(0);

        let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
        let past = before.endpoints.iter().find(|past| past.endpoint == report.endpoint);
        let sum = |report: &EndpointReport, metric: &str| {
            (!report.metrics.is_empty()).then(|| report.sum(metric))
        };
        let rate =
            |metric: &str| Some((sum(report, metric)? - sum(past?, metric)?).max(0.0) / seconds);

        let figures = report.status.as_ref().map_err(String::as_str).map(|status| Figures {
            role: match (status.leader == id, status.is_learner) {
                _ if status.leader == 0 => "no leader",
                (true, _) => "leader",
                (false, true) => "learner",
                (false, false) => "follower",
            },
            lag: newest.saturating_sub(status.raft_applied_index),
            puts_per_second: rate("etcd_mvcc_put_total"),
            rpcs_per_second: rate("grpc_server_handled_total"),
            read_seconds: report.read.map(|read| read.as_secs_f64()),
            fsync_p99_seconds: report.p99("etcd_disk_wal_fsync_duration_seconds", past),
            used_bytes: status.db_size_in_use.unsigned_abs(),
            quota_bytes: status.db_size_quota.unsigned_abs(),
            alarms: report.alarms().map(|(_, alarm)| alarm).collect(),
            memory_bytes: sum(report, "process_resident_memory_bytes").map(|bytes| bytes as u64),
        });
        Row { endpoint: &report.endpoint, name, figures }
    }

    fn json(&self) -> serde_json::Value {
        let Row { endpoint, name, figures } = self;
        match figures {
            Err(error) => {
                json!({ "endpoint": endpoint, "name": name, "role": "unreachable", "error": error })
            }
            Ok(it) => json!({
                "endpoint": endpoint,
                "name": name,
                "role": it.role,
                "raft_lag": it.lag,
                "puts_per_second": it.puts_per_second,
                "rpcs_per_second": it.rpcs_per_second,
                "read_seconds": it.read_seconds,
                "fsync_p99_seconds": it.fsync_p99_seconds,
                "used_bytes": it.used_bytes,
                "quota_bytes": it.quota_bytes,
                "alarms": it.alarms,
                "memory_bytes": it.memory_bytes,
            }),
        }
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.endpoint.to_string(), self.name.escape_debug().to_string()];
        let it = match &self.figures {
            Ok(figures) => figures,
            Err(why) => {
                // On a terminal, leave the error text out of the cell, where it would widen the
                // column. It is printed below the table instead.
                cells.push(if terminal::stdout_is_terminal() {
                    "unreachable".to_string()
                } else {
                    format!("unreachable: {why}")
                });
                cells.resize(COLUMNS.len(), String::new());
                return cells;
            }
        };

        let quota = match it.quota_bytes {
            0 => String::new(),
            bytes => format!(" of {}", human_limit(bytes)),
        };
        let alarms: String = it.alarms.iter().map(|alarm| format!(" {alarm}")).collect();

        let figures = [
            Some(it.role.to_string()),
            Some(it.lag.to_string()),
            it.puts_per_second.map(|rate| format!("{rate:.0}")),
            it.rpcs_per_second.map(|rate| format!("{rate:.0}")),
            it.read_seconds.map(|seconds| format!("{:.1} ms", seconds * 1e3)),
            it.fsync_p99_seconds.map(|seconds| format!("{:.0} ms", seconds * 1e3)),
            Some(format!("{}{quota}{alarms}", human_size(it.used_bytes, it.quota_bytes))),
            it.memory_bytes.map(|bytes| human_size(bytes, it.quota_bytes)),
        ];
        cells.extend(figures.map(|figure| figure.unwrap_or_else(|| "n/a".to_string())));
        cells
    }
}
