//! The `watch` command. All watches share one stream, which resumes on another member if the
//! connection fails.

use super::output::{Printable as _, Printer, Renderings, list, object};
use super::{ByteArg, CommandResult, Ctl, Failure, INTERRUPTED, INVALID_INPUT, kv, parse};
use crate::common::go_quote;
use clap::{Args, Parser};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::mvccpb::event::EventType;
use quorate_engine::io::biased_select;
use std::io::BufRead as _;
use std::process::{Command, Stdio};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Streaming};

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[derive(Args)]
pub struct Watch {
    /// Key, and optional range end (exclusive). They can also be given in the environment variables ETCDCTL_WATCH_KEY and
    /// ETCDCTL_WATCH_RANGE_END
    #[arg(value_name = "KEY [END]")]
    args: Vec<ByteArg>,
    /// Command to run for each event. The event is passed in the environment variables ETCD_WATCH_KEY, ETCD_WATCH_VALUE, ETCD_WATCH_EVENT_TYPE and ETCD_WATCH_REVISION
    #[arg(last = true, value_name = "COMMAND")]
    exec: Vec<String>,
    /// Read `watch ...` and `progress` commands from standard input, one per line
    #[arg(short, long)]
    pub interactive: bool,
    /// Watch all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Revision to start watching from; a past revision replays earlier changes (default: only new
    /// changes)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Also print the previous key-value pair of each event
    #[arg(long)]
    prev_kv: bool,
    /// Request periodic progress notifications with the current revision
    #[arg(long)]
    progress_notify: bool,
}

#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
enum InputLine {
    Watch(Watch),
    Progress,
}

impl Watch {
    fn create(&self) -> Result<pb::WatchCreateRequest, Failure> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let key = variable("ETCDCTL_WATCH_KEY");
        let end = variable("ETCDCTL_WATCH_RANGE_END");
        let args = match (key, end) {
            (None, Some(end)) => {
                let end = go_quote::quote(end.as_bytes());
                let why =
                    format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}");
                return Err(Failure::usage(why));
            }
            (Some(_), _) if !self.args.is_empty() => {
                return Err(Failure::usage(
                    "bad number of arguments (found conflicting environment key)",
                ));
            }
            (Some(key), end) => std::iter::once(key).chain(end).map(ByteArg::from).collect(),
            (None, None) => self.args.clone(),
        };

        let args = match &args[..] {
            [] => return Err(Failure::usage("bad number of arguments")),
            [_] | [_, _] => &args[..],
            // With more than two arguments, watch only the first one, as etcdctl does.
            _ => {
                eprintln!(
                    "Warning: watch takes at most two arguments, KEY and END. Only the key in the \
                     first argument is watched; the other arguments are ignored"
                );
                &args[..1]
            }
        };
        if self.prefix && args.len() == 2 {
            return Err(Failure::usage("`range_end` and `--prefix` are mutually exclusive"));
        }

        let (key, range_end) = kv::range(args, self.prefix, false)?;
        Ok(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        })
    }

    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut watches = Watches::new(ctl);
        if self.interactive {
            return run_interactive(ctl, watches).await;
        }

        watches.add(self.create()?);
        loop {
            let response = watches.next().await?;
            show(ctl, &response, &self.exec, Stdio::inherit)?;
            if response.canceled {
                return Err(Failure::new(INTERRUPTED, "watch is canceled by the server"));
            }
        }
    }
}

/// Runs `watch --interactive`, which reads one `watch` or `progress` command per line.
async fn run_interactive(ctl: &Ctl, mut watches: Watches<'_>) -> CommandResult {
    // Reading standard input blocks, so it needs its own thread.
    let (line_sender, mut lines) = unbounded_channel();
    quorate_engine::io::threads::spawn("input", move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if line_sender.send(line).is_err() {
                break;
            }
        }
    })?;

    // The command of each watch, indexed by watch ID minus 1.
    let mut execs: Vec<Vec<String>> = Vec::new();
    loop {
        let line = biased_select! {
            response = watches.next() => {
                let response = response?;
                let exec = usize::try_from(response.watch_id - 1).ok().and_then(|at| execs.get(at));
                // The command must not read the lines that are meant for this loop.
                show(ctl, &response, exec.map_or(&[], Vec::as_slice), Stdio::null)?;
                continue;
            },
            line = lines.recv() => line,
        };
        let Some(line) = line else {
            return Err(Failure::new(INVALID_INPUT, "error reading watch request line: EOF"));
        };

        match go_quote::words(&line).map(parse) {
            Some(Ok(InputLine::Watch(watch))) => match watch.create() {
                Ok(create) => {
                    watches.add(create);
                    execs.push(watch.exec);
                }
                Err(Failure { text, .. }) => eprintln!("Invalid command {line} ({text})"),
            },
            Some(Ok(InputLine::Progress)) => watches.request_progress(),
            _ => eprintln!("Invalid command: {line} (watch and progress supported)"),
        }
    }
}

/// A set of watches on one stream. If the stream breaks, each watch resumes on any reachable
/// member, after the last revision that it delivered.
pub struct Watches<'a> {
    ctl: &'a Ctl,
    /// The create request of each watch, indexed by watch ID minus 1, or `None` if the watch was
    /// canceled.
    all: Vec<Option<pb::WatchCreateRequest>>,
    stream: Option<(UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    /// Whether a watch stream has ever been opened. Until then a connection failure is returned as
    /// an error; afterwards it is retried.
    has_connected: bool,
}

impl Watches<'_> {
    pub fn new(ctl: &Ctl) -> Watches<'_> {
        Watches { ctl, all: Vec::new(), stream: None, has_connected: false }
    }

    pub fn add(&mut self, create: pb::WatchCreateRequest) {
        let create = pb::WatchCreateRequest { watch_id: self.all.len() as i64 + 1, ..create };
        self.all.push(Some(create.clone()));
        self.send_request(RequestUnion::CreateRequest(create));
    }

    /// Requests a progress notification for all watches. The server does not answer while any watch
    /// is still catching up.
    pub fn request_progress(&mut self) {
        self.send_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    fn send_request(&mut self, request: RequestUnion) {
        if let Some((requests, _)) = &self.stream {
            // The send fails only if the stream has broken. That is harmless, because all watches
            // are recreated when the stream is reopened.
            let _ = requests.send(pb::WatchRequest { request_union: Some(request) });
        }
    }

    /// Opens a stream to any member and creates all active watches on it.
    pub async fn open(&mut self) -> CommandResult {
        let (requests, sent) = unbounded_channel();
        for create in self.all.iter().flatten() {
            let request_union = Some(RequestUnion::CreateRequest(create.clone()));
            requests.send(pb::WatchRequest { request_union }).expect("the receiver is still alive");
        }

        let mut client = WatchClient::new(self.ctl.connection.any_stream().await?);
        let mut stream_request = Request::new(UnboundedReceiverStream::new(sent));
        // Set etcd's `hasleader` header. A member that loses its leader, for example in a
        // partition, then ends the stream with an error instead of silently sending no events.
        stream_request
            .metadata_mut()
            .insert("hasleader", "true".parse().expect("a valid header value"));

        self.stream = Some((requests, client.watch(stream_request).await?.into_inner()));
        self.has_connected = true;
        Ok(())
    }

    /// Returns the next watch response, skipping creation acknowledgements. Never completes while
    /// there is no active watch.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Failure> {
        loop {
            if self.all.iter().all(Option::is_none) {
                std::future::pending::<()>().await;
            }

            if !self.has_connected {
                self.open().await?;
            } else if !self.is_open() {
                self.reopen().await;
            }
            if let Some(response) = self.next_if_open().await? {
                return Ok(response);
            }
        }
    }

    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Replaces a broken stream, however long that takes.
    pub async fn reopen(&mut self) {
        while !self.is_open() {
            tokio::time::sleep(super::connection::RETRY_DELAY).await;
            let _ = self.open().await;
        }
    }

    /// Like `next`, but returns `None` if the stream has broken. Cancel-safe.
    pub async fn next_if_open(&mut self) -> Result<Option<pb::WatchResponse>, Failure> {
        while let Some((_, stream)) = &mut self.stream {
            match stream.message().await {
                Ok(Some(response)) => {
                    self.update_resume_revision(&response);
                    if response.canceled || !response.created {
                        return Ok(Some(response));
                    }
                }
                Err(status) if status.code() == Code::PermissionDenied => return Err(status.into()),
                Ok(None) | Err(_) => self.stream = None,
            }
        }
        Ok(None)
    }

    /// Updates the revision at which the response's watch resumes if the stream breaks.
    fn update_resume_revision(&mut self, response: &pb::WatchResponse) {
        let slot = usize::try_from(response.watch_id - 1).ok().and_then(|at| self.all.get_mut(at));
        let Some(slot) = slot else { return };
        if response.canceled {
            *slot = None;
        }
        let Some(create) = slot else { return };

        let revisions =
            response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let next = revisions.max().unwrap_or(response.header.unwrap_or_default().revision) + 1;

        // If the watch has an explicit start revision, do not advance it on the `created` response.
        // That response carries the current revision but arrives before the past events, so
        // resuming from it would skip those events.
        if !response.created || create.start_revision == 0 {
            create.start_revision = create.start_revision.max(next);
        }
    }
}

fn show(
    ctl: &Ctl,
    response: &pb::WatchResponse,
    exec: &[String],
    input: fn() -> Stdio,
) -> CommandResult {
    let revision = response.header.unwrap_or_default().revision;
    if response.canceled {
        let why = match response.compact_revision {
            0 => response.cancel_reason.as_str(),
            _ => COMPACTED,
        };
        eprintln!("watch was canceled ({why})");
    } else if response.events.is_empty() {
        say!("progress notify: {revision}");
    }

    ctl.print(&Renderings {
        fields: Some(&|out| fields(out, response)),
        json: (ctl.write_out == "json").then(|| json(response)),
        ..Renderings::of(response, &|out| simple(out, response))
    })?;

    response.events.iter().try_for_each(|event| run(exec, event, revision, input()))
}

/// Runs the user's command, if any, for one event.
fn run(
    exec: &[String],
    event: &quorate::api::proto::mvccpb::Event,
    revision: i64,
    input: Stdio,
) -> CommandResult {
    let [program, args @ ..] = exec else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();

    crate::huge_pages::restore();
    let ended = Command::new(program)
        .args(args)
        .stdin(input)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", format!("\"{}\"", kind(event)))
        .env("ETCD_WATCH_KEY", go_quote::quote(&kv.key))
        .env("ETCD_WATCH_VALUE", go_quote::quote(&kv.value))
        .status();

    let why = match ended {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    eprintln!("command {exec:?} error ({why})");
    Err(Failure::silent(1))
}

pub fn kind(event: &quorate::api::proto::mvccpb::Event) -> &'static str {
    if event.r#type == EventType::Delete as i32 { "DELETE" } else { "PUT" }
}

fn simple(out: &mut Printer, response: &pb::WatchResponse) {
    for event in &response.events {
        out.line(format_args!("{}", kind(event)));
        event.prev_kv.iter().chain(&event.kv).for_each(|kv| out.pair(kv));
    }
}

fn fields(out: &mut Printer, response: &pb::WatchResponse) {
    out.header(&response.header);
    for event in &response.events {
        out.field("Type", kind(event));
        event.prev_kv.iter().for_each(|kv| out.pair_fields("Prev", kv));
        event.kv.iter().for_each(|kv| out.pair_fields("", kv));
    }
}

fn json(response: &pb::WatchResponse) -> String {
    object(&[
        ("Header", response.header.unwrap_or_default().json()),
        ("Events", list(response.events.iter().map(|event| event.json()))),
        ("CompactRevision", response.compact_revision.to_string()),
        ("Canceled", response.canceled.to_string()),
        ("Created", response.created.to_string()),
    ])
}
