//! `watch`: one stream for all that is watched, which goes on at another member when its own goes away.

use super::page::{Answer as _, Forms, Page, list, object};
use super::{Ctl, Done, Failure, INTERRUPTED, INVALID_INPUT, Typing, keys, parse};
use crate::go_text;
use clap::{Args, Parser};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::watch_client::WatchClient;
use quorate::api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::api::proto::mvccpb::event::EventType;
use quorate::io::biased_select;
use std::io::BufRead as _;
use std::process::Command;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Streaming};

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[derive(Args)]
pub struct Watch {
    /// Key, and optional range end (exclusive). They can also be given in the environment variables ETCDCTL_WATCH_KEY and
    /// ETCDCTL_WATCH_RANGE_END
    #[arg(value_name = "KEY [END]")]
    args: Vec<Typing>,
    /// Command to run for each event. The event is passed in the environment variables ETCD_WATCH_KEY, ETCD_WATCH_VALUE, ETCD_WATCH_EVENT_TYPE and ETCD_WATCH_REVISION
    #[arg(last = true, value_name = "COMMAND")]
    exec: Vec<String>,
    /// Read `watch ...` and `progress` commands from standard input, one per line
    #[arg(short, long)]
    pub interactive: bool,
    /// Watch all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Revision to start from, which may be in the past (default: the next revision)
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
enum Typed {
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
                let end = go_text::quote(end.as_bytes());
                let why =
                    format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}");
                return Err(Failure::usage(why));
            }
            (Some(_), _) if !self.args.is_empty() => {
                return Err(Failure::usage(
                    "bad number of arguments (found conflicting environment key)",
                ));
            }
            (Some(key), end) => std::iter::once(key).chain(end).map(Typing::from).collect(),
            (None, None) => self.args.clone(),
        };
        let args = match &args[..] {
            [] => return Err(Failure::usage("bad number of arguments")),
            [_] | [_, _] => &args[..],
            // As in etcdctl.
            _ => {
                eprintln!(
                    "Warning: watch was given more than two arguments: only the first is \
                     used, as the key to watch"
                );
                &args[..1]
            }
        };
        if self.prefix && args.len() == 2 {
            return Err(Failure::usage("`range_end` and `--prefix` are mutually exclusive"));
        }
        let (key, range_end) = keys::range(args, self.prefix, false)?;
        Ok(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        })
    }

    pub async fn run(&self, ctl: &Ctl) -> Done {
        let mut watches = Watches::new(ctl);
        if self.interactive {
            return obey(ctl, watches).await;
        }
        watches.add(self.create()?);
        loop {
            let told = watches.next().await?;
            show(ctl, &told, &self.exec)?;
            if told.canceled {
                return Err(Failure::new(INTERRUPTED, "watch is canceled by the server"));
            }
        }
    }
}

/// Does what is typed, a line for each watch.
async fn obey(ctl: &Ctl, mut watches: Watches<'_>) -> Done {
    // Standard input can only be waited for by a thread of its own.
    let (typed, mut lines) = unbounded_channel();
    std::thread::spawn(move || {
        let lines = std::io::stdin().lock().lines().map_while(Result::ok);
        lines.take_while(|line| typed.send(line.clone()).is_ok()).for_each(drop);
    });
    let mut execs: Vec<Vec<String>> = Vec::new();
    loop {
        let line = biased_select! {
            told = watches.next() => {
                let told = told?;
                let exec = usize::try_from(told.watch_id - 1).ok().and_then(|at| execs.get(at));
                show(ctl, &told, exec.map_or(&[], Vec::as_slice))?;
                continue;
            },
            line = lines.recv() => line,
        };
        let Some(line) = line else {
            return Err(Failure::new(INVALID_INPUT, "error reading watch request line: EOF"));
        };
        match go_text::words(&line).map(parse) {
            Some(Ok(Typed::Watch(watch))) => match watch.create() {
                Ok(create) => {
                    watches.add(create);
                    execs.push(watch.exec);
                }
                Err(Failure { text, .. }) => eprintln!("Invalid command {line} ({text})"),
            },
            Some(Ok(Typed::Progress)) => watches.ask_progress(),
            _ => eprintln!("Invalid command: {line} (watch and progress supported)"),
        }
    }
}

/// Watches on one stream. When that breaks, they go on at another member, each behind what it has told.
pub struct Watches<'a> {
    ctl: &'a Ctl,
    /// Each at the place of its id, less one; `None` where it was canceled.
    all: Vec<Option<pb::WatchCreateRequest>>,
    stream: Option<(UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    /// Whether there was a stream before: then a cluster that is away comes back.
    is_known: bool,
}

impl Watches<'_> {
    pub fn new(ctl: &Ctl) -> Watches<'_> {
        Watches { ctl, all: Vec::new(), stream: None, is_known: false }
    }

    pub fn add(&mut self, create: pb::WatchCreateRequest) {
        let create = pb::WatchCreateRequest { watch_id: self.all.len() as i64 + 1, ..create };
        self.all.push(Some(create.clone()));
        self.ask(RequestUnion::CreateRequest(create));
    }

    /// How far all of them are. Not answered while one has yet to catch up.
    pub fn ask_progress(&mut self) {
        self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    fn ask(&mut self, request: RequestUnion) {
        if let Some((requests, _)) = &self.stream {
            // Where the stream has just broken, the next one asks for all once more.
            let _ = requests.send(pb::WatchRequest { request_union: Some(request) });
        }
    }

    /// Begins all of them at some member.
    pub async fn open(&mut self) -> Done {
        let (requests, sent) = unbounded_channel();
        for create in self.all.iter().flatten() {
            let request_union = Some(RequestUnion::CreateRequest(create.clone()));
            requests.send(pb::WatchRequest { request_union }).expect("the other end is here");
        }
        let mut client = WatchClient::new(self.ctl.connection.any_stream().await?);
        let mut asked = Request::new(UnboundedReceiverStream::new(sent));
        // A member that has lost the others says so instead of staying silent.
        asked.metadata_mut().insert("hasleader", "true".parse().expect("it is text"));
        self.stream = Some((requests, client.watch(asked).await?.into_inner()));
        self.is_known = true;
        Ok(())
    }

    /// What is told next, creations left out. Waits while nothing is watched.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, Failure> {
        loop {
            if self.all.iter().all(Option::is_none) {
                std::future::pending::<()>().await;
            }
            let Some((_, stream)) = &mut self.stream else {
                match self.open().await {
                    Err(failure) if !self.is_known => return Err(failure),
                    Err(_) => tokio::time::sleep(super::connect::RETRY).await,
                    Ok(()) => {}
                }
                continue;
            };
            match stream.message().await {
                Ok(Some(told)) => {
                    self.follow(&told);
                    if told.canceled || !told.created {
                        return Ok(told);
                    }
                }
                Err(status) if status.code() == Code::PermissionDenied => return Err(status.into()),
                Ok(None) | Err(_) => {
                    self.stream = None;
                    tokio::time::sleep(super::connect::RETRY).await;
                }
            }
        }
    }

    /// Where a watch has to begin if the stream breaks now.
    fn follow(&mut self, told: &pb::WatchResponse) {
        let place = usize::try_from(told.watch_id - 1).ok().and_then(|at| self.all.get_mut(at));
        let Some(place) = place else { return };
        if told.canceled {
            *place = None;
        }
        let Some(create) = place else { return };
        let revisions =
            told.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let next = revisions.max().unwrap_or(told.header.unwrap_or_default().revision) + 1;
        // One that begins in the past is created long before it has told all.
        if !told.created || create.start_revision == 0 {
            create.start_revision = create.start_revision.max(next);
        }
    }
}

fn show(ctl: &Ctl, told: &pb::WatchResponse, exec: &[String]) -> Done {
    let revision = told.header.unwrap_or_default().revision;
    if told.canceled {
        let why = match told.compact_revision {
            0 => told.cancel_reason.as_str(),
            _ => COMPACTED,
        };
        eprintln!("watch was canceled ({why})");
    } else if told.events.is_empty() {
        say!("progress notify: {revision}");
    }
    ctl.print(&Forms {
        fields: Some(&|page| fields(page, told)),
        json: (ctl.write_out == "json").then(|| json(told)),
        ..Forms::of(told, &|page| simple(page, told))
    })?;
    told.events.iter().try_for_each(|event| run(exec, event, revision))
}

/// The command that somebody wants to run for every event.
fn run(exec: &[String], event: &quorate::api::proto::mvccpb::Event, revision: i64) -> Done {
    let [program, args @ ..] = exec else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let ended = Command::new(program)
        .args(args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", format!("\"{}\"", kind(event)))
        .env("ETCD_WATCH_KEY", go_text::quote(&kv.key))
        .env("ETCD_WATCH_VALUE", go_text::quote(&kv.value))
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

fn simple(page: &mut Page, told: &pb::WatchResponse) {
    for event in &told.events {
        page.line(format_args!("{}", kind(event)));
        event.prev_kv.iter().chain(&event.kv).for_each(|kv| page.pair(kv));
    }
}

fn fields(page: &mut Page, told: &pb::WatchResponse) {
    page.header(&told.header);
    for event in &told.events {
        page.field("Type", kind(event));
        event.prev_kv.iter().for_each(|kv| page.pair_fields("Prev", kv));
        event.kv.iter().for_each(|kv| page.pair_fields("", kv));
    }
}

fn json(told: &pb::WatchResponse) -> String {
    object(&[
        ("Header", told.header.unwrap_or_default().json()),
        ("Events", list(told.events.iter().map(|event| event.json()))),
        ("CompactRevision", told.compact_revision.to_string()),
        ("Canceled", told.canceled.to_string()),
        ("Created", told.created.to_string()),
    ])
}
