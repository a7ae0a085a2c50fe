//! The `check perf` and `check datascale` commands, which load-test a cluster.

use super::{CommandResult, Ctl, Failure, INVALID_INPUT, UNSUPPORTED, kv};
use crate::common::go_quote;
use crate::common::progress::Progress;
use clap::{Args, Subcommand};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::telemetry::series::Series;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;

#[derive(Subcommand)]
pub enum Check {
    /// Write for 60 seconds and check throughput and latency. The --load flag sets the writes per
    /// second: 150 (s), 1000 (m), 8000 (l) or 15000 (xl)
    Perf(Load<'p'>),
    /// Write many keys and report the member's memory use. The --load flag sets the number of keys:
    /// 10000 (s), 100000 (m), 1000000 (l) or 3000000 (xl)
    Datascale(Load<'d'>),
}

/// Options of a load test. The const parameter `WHAT` selects the default key prefix: `'p'` for
/// `check perf`, and `'d'` for `check datascale`.
#[derive(Args)]
pub struct Load<const WHAT: char> {
    /// Size of the workload: s (small), m (medium), l (large) or xl (extra large)
    #[arg(long, default_value = "s")]
    load: String,
    /// Prefix of the test keys; the test refuses to run if keys with this prefix already exist
    #[arg(long, default_value = if WHAT == 'p' { "/etcdctl-check-perf/" } else { "/etcdctl-check-datascale/" })]
    prefix: String,
    /// Compact the key history after the test
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the endpoints after the test
    #[arg(long)]
    auto_defrag: bool,
}

/// The length of the measurement, as in etcdctl. A slow cluster is meant to fail it.
const PERF_TIME: Duration = Duration::from_secs(60);

/// The workloads of `check perf`, as (clients, writes per second) for each `--load` size.
/// `DATASCALE` below lists those of `check datascale`, as (clients, total writes).
const PERF: [(usize, u64); 4] = [(50, 150), (200, 1_000), (500, 8_000), (1_000, 15_000)];
const DATASCALE: [(usize, u64); 4] =
    [(50, 10_000), (200, 100_000), (500, 1_000_000), (1_000, 3_000_000)];

/// The latencies of the successful writes, in seconds, and the number of times each error occurred.
#[derive(Default)]
struct Report {
    took: Vec<f64>,
    errors: BTreeMap<String, u64>,
}

impl Check {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        match self {
            Check::Perf(load) => load.perf(ctl).await,
            Check::Datascale(load) => load.datascale(ctl).await,
        }
    }
}

impl<const WHAT: char> Load<WHAT> {
    fn size(&self, sizes: &[(usize, u64); 4]) -> Result<(usize, u64), Failure> {
        let at = match self.load.as_str() {
            "s" | "small" => 0,
            "m" | "medium" => 1,
            "l" | "large" => 2,
            "xl" | "xLarge" => 3,
            other => {
                return Err(Failure::new(UNSUPPORTED, format!("unknown load option {other}")));
            }
        };
        Ok(sizes[at])
    }

    fn range(&self) -> Result<(bytes::Bytes, bytes::Bytes), Failure> {
        kv::range(&[self.prefix.clone().into()], true, false)
    }

    async fn must_be_empty(&self, ctl: &Ctl) -> CommandResult {
        let (key, range_end) = self.range()?;
        let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
        if ctl.kv().await?.range(request).await?.into_inner().kvs.is_empty() {
            return Ok(());
        }

        let quoted = go_quote::quote(self.prefix.as_bytes());
        let why = format!(
            "prefix {quoted} has keys. Delete with 'etcdctl del --prefix {}' first",
            quorate::shell::operand(&self.prefix)
        );
        Err(Failure::new(INVALID_INPUT, why))
    }

    /// Runs `clients` concurrent clients, which together make one put for each number received from
    /// `key_numbers`.
    async fn write(
        &self,
        ctl: &Ctl,
        clients: usize,
        value_bytes: usize,
        key_bytes: usize,
        key_numbers: mpsc::Receiver<u64>,
    ) -> Result<Report, Failure> {
        let key_numbers = Arc::new(Mutex::new(key_numbers));
        let mut running = JoinSet::new();
        for _ in 0..clients {
            let mut client = KvClient::new(ctl.member().await?);
            let (key_numbers, prefix) = (key_numbers.clone(), self.prefix.clone());
            running.spawn(async move {
                let mut report = Report::default();
                loop {
                    let Some(key_number) = key_numbers.lock().await.recv().await else {
                        return report;
                    };

                    // Hash the key's sequence number, so that the keys are spread evenly over the
                    // key range.
                    let name = key_number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                    let key = format!("{prefix}{name:0key_bytes$x}");
                    let value = vec![b'v'; value_bytes];
                    let request = pb::PutRequest {
                        key: key.into(),
                        value: value.into(),
                        ..Default::default()
                    };

                    let begun = Instant::now();
                    match client.put(request).await {
                        Ok(_) => report.took.push(begun.elapsed().as_secs_f64()),
                        Err(status) => *report.errors.entry(super::text(status)).or_default() += 1,
                    }
                }
            });
        }

        let mut all = Report::default();
        while let Some(report) = running.join_next().await {
            let report = report.map_err(|error| error.to_string())?;
            all.took.extend(report.took);
            report.errors.into_iter().for_each(|(why, n)| *all.errors.entry(why).or_default() += n);
        }
        Ok(all)
    }

    async fn perf(&self, ctl: &Ctl) -> CommandResult {
        let (clients, rate) = self.size(&PERF)?;
        self.must_be_empty(ctl).await?;

        let (sender, key_numbers) = mpsc::channel(clients);
        let begun = Instant::now();
        let feed = async move {
            let mut progress = Progress::of_steps("check perf", PERF_TIME.as_secs());
            let mut pace = tokio::time::interval(Duration::from_secs(1) / rate as u32);
            let (mut key_number, mut seconds) = (0, 0);
            while begun.elapsed() < PERF_TIME && sender.send(key_number).await.is_ok() {
                key_number += 1;
                let now = begun.elapsed().as_secs();
                progress.add(now - seconds);
                seconds = now;
                pace.tick().await;
            }
        };
        tokio::spawn(feed);

        let report = self.write(ctl, clients, 1024, 256, key_numbers).await?;
        let verdicts = report.verdicts(rate, begun.elapsed());

        let mut is_good = report.has_no_errors()?;
        for verdict in verdicts {
            is_good &= verdict.is_ok();
            say!("{}", verdict.unwrap_or_else(|bad| bad));
        }
        say!("{}", if is_good { "PASS" } else { "FAIL" });

        self.clean_up(ctl).await?;
        if is_good { Ok(()) } else { Err(Failure::silent(1)) }
    }

    async fn datascale(&self, ctl: &Ctl) -> CommandResult {
        let (clients, keys) = self.size(&DATASCALE)?;
        self.must_be_empty(ctl).await?;
        let before = resident_bytes(ctl, "before").await?;
        say!(
            "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, \
             {clients} concurrent clients]."
        );

        let (sender, key_numbers) = mpsc::channel(clients);
        let feed = async move {
            let mut progress = Progress::of_steps("check datascale", keys);
            for key_number in 0..keys {
                if sender.send(key_number).await.is_err() {
                    break;
                }
                progress.add(1);
            }
        };
        tokio::spawn(feed);
        let report = self.write(ctl, clients, 512, 512, key_numbers).await?;
        let after = resident_bytes(ctl, "after").await?;

        let is_good = report.has_no_errors()?;
        if is_good {
            let used = (after - before) / f64::from(1 << 20);
            say!("PASS: Approximate system memory used : {used:.2} MB.");
        }

        self.clean_up(ctl).await?;
        if is_good { Ok(()) } else { Err(Failure::silent(1)) }
    }

    async fn clean_up(&self, ctl: &Ctl) -> CommandResult {
        // Use a connection without a timeout, because deleting millions of keys takes longer than
        // `--command-timeout`.
        let mut client = KvClient::new(ctl.connection.any_stream().await?);
        let (key, range_end) = self.range()?;
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let gone = client.delete_range(request).await?.into_inner();

        if self.auto_compact {
            let revision = gone.header.unwrap_or_default().revision;
            say!("Compacting with revision {revision}");
            client.compact(pb::CompactionRequest { revision, physical: true }).await?;
            say!("Compacted with revision {revision}");
        }

        if self.auto_defrag {
            for endpoint in ctl.connection.resolve_endpoints().await? {
                let quoted = go_quote::quote(endpoint.as_bytes());
                say!("Defragmenting {quoted}");
                let member = ctl.connection.stream_channel(&endpoint).await?;
                MaintenanceClient::new(member).defragment(pb::DefragmentRequest {}).await?;
                say!("Defragmented {quoted}");
            }
        }
        Ok(())
    }
}

impl Report {
    /// Checks the writes of `check perf` against etcdctl's limits, with etcdctl's messages.
    fn verdicts(&self, rate: u64, duration: Duration) -> [Result<String, String>; 3] {
        let count = self.took.len() as f64;
        let per_second = count / duration.as_secs_f64();
        let writes = per_second as u64 + 1;

        let slowest = self.took.iter().copied().fold(0.0, f64::max);
        let mean = self.took.iter().sum::<f64>() / count.max(1.0);
        let squares = self.took.iter().map(|took| (took - mean).powi(2)).sum::<f64>();
        let deviation = (squares / count.max(1.0)).sqrt();

        [
            if per_second / rate as f64 > 0.9 {
                Ok(format!("PASS: Throughput is {writes} writes/s"))
            } else {
                Err(format!("FAIL: Throughput too low: {writes} writes/s"))
            },
            if slowest <= 0.5 {
                Ok(format!("PASS: Slowest request took {slowest:.6}s"))
            } else {
                Err(format!("Slowest request took too long: {slowest:.6}s"))
            },
            if deviation <= 0.1 {
                Ok(format!("PASS: Stddev is {deviation:.6}s"))
            } else {
                Err(format!("Stddev too high: {deviation:.6}s"))
            },
        ]
    }

    /// Prints the errors, and returns true if there were none.
    fn has_no_errors(&self) -> Result<bool, Failure> {
        if !self.errors.is_empty() {
            say!("FAIL: too many errors");
        }
        for (why, times) in &self.errors {
            say!("FAIL: ERROR({why}) -> {times}");
        }
        Ok(self.errors.is_empty())
    }
}

/// Reads the resident memory of the first endpoint's process from its `/metrics`.
async fn resident_bytes(ctl: &Ctl, when: &str) -> Result<f64, Failure> {
    let endpoints = ctl.connection.resolve_endpoints().await?;
    let metrics = ctl.connection.http_get(&endpoints[0], "/metrics").await.unwrap_or_default();
    if let Some(series) = Series::named(&metrics, "process_resident_memory_bytes").next() {
        return Ok(series.value);
    }

    say!("FAIL: Could not read process_resident_memory_bytes {when} the put operations.");
    Err(Failure::silent(1))
}
