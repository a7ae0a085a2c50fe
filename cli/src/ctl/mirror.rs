//! `make-mirror`: all keys to another cluster, and from then on every change, a revision as a txn.

use super::connect::{Connection, Secret};
use super::keys::{self, Pages};
use super::password::Input;
use super::watch::{COMPACTED, Watches};
use super::{Asker, Ctl, Done, Failure};
use bytes::Bytes;
use clap::{ArgAction, Args};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::request_op::Request;
use quorate::api::proto::mvccpb::event::EventType;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::io::biased_select;
use std::path::PathBuf;
use std::time::Duration;

/// Of keys and values in one txn while all are copied: half of what etcd takes.
const TXN_BYTES: usize = 768 << 10;
/// Between two lines with how many keys were copied.
const TELL_EVERY: Duration = Duration::from_secs(30);

#[derive(Args)]
pub struct MakeMirror {
    /// Endpoint of the destination cluster
    #[arg(value_name = "DESTINATION")]
    args: Vec<String>,
    /// Mirror only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Skip the initial copy of the keys, and mirror changes starting at this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Maximum number of operations in one transaction at the destination
    #[arg(long, default_value_t = 128)]
    max_txn_ops: usize,
    /// Prefix that replaces --prefix at the destination
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: String,
    /// Strip --prefix from the keys at the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// Client certificate for the destination (PEM)
    #[arg(long, requires = "dest_key")]
    dest_cert: Option<PathBuf>,
    /// Private key for --dest-cert (PEM)
    #[arg(long, requires = "dest_cert")]
    dest_key: Option<PathBuf>,
    /// CA certificates for verifying the destination (PEM)
    #[arg(long)]
    dest_cacert: Option<PathBuf>,
    /// Set to false to use TLS for the destination even if no certificate flag is given
    #[arg(long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    dest_insecure_transport: bool,
    /// User at the destination: NAME:PASSWORD, or NAME to be prompted for the password
    #[arg(long)]
    dest_user: Option<Secret>,
    /// Password for --dest-user. If set, --dest-user is read as a plain user name, not as NAME:PASSWORD
    #[arg(long)]
    dest_password: Option<Secret>,
}

/// The other cluster, and how keys are called there.
struct Mirror<'a> {
    there: Connection,
    client: KvClient<Asker>,
    prefix: &'a [u8],
    dest_prefix: &'a [u8],
    copied: u64,
}

impl MakeMirror {
    pub async fn run(&self, ctl: &Ctl) -> Done {
        let [destination] = &self.args[..] else {
            return Err(Failure::usage("make-mirror takes one destination argument"));
        };
        if self.no_dest_prefix && !self.dest_prefix.is_empty() {
            return Err(Failure::usage(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }
        let mut there = Connection {
            endpoints: vec![destination.clone()],
            cacert: self.dest_cacert.clone(),
            cert_file: self.dest_cert.clone(),
            key_file: self.dest_key.clone(),
            insecure_transport: self.dest_insecure_transport,
            user: self.dest_user.clone(),
            password: self.dest_password.clone(),
            dial_timeout: ctl.connection.dial_timeout,
            command_timeout: ctl.connection.command_timeout,
            ..Connection::default()
        };
        there.ask_password("Destination Password: ", Input::Free)?;
        let dest_prefix = match (&self.dest_prefix[..], self.no_dest_prefix) {
            ("", false) => &self.prefix,
            (given, _) => given,
        };
        let mut mirror = Mirror {
            client: KvClient::new(there.any().await?),
            there,
            prefix: self.prefix.as_bytes(),
            dest_prefix: dest_prefix.as_bytes(),
            copied: 0,
        };
        let first =
            if self.rev > 1 { self.rev } else { self.copy_all(ctl, &mut mirror).await? + 1 };
        self.follow(ctl, &mut mirror, first).await
    }

    /// Everything as it is at one revision, which is returned.
    async fn copy_all(&self, ctl: &Ctl, mirror: &mut Mirror<'_>) -> Result<i64, Failure> {
        let mut pages = Pages::new(ctl, "make-mirror", self.prefix.clone().into()).await?;
        while let Some(page) = pages.next().await? {
            let (mut some, mut bytes) = (Vec::new(), 0);
            for kv in page.kvs {
                let length = kv.key.len() + kv.value.len();
                if some.len() >= self.max_txn_ops.max(1) || bytes + length > TXN_BYTES {
                    mirror.apply(&std::mem::take(&mut some)).await?;
                    bytes = 0;
                }
                bytes += length;
                some.push(Event { kv: Some(kv), ..Default::default() });
            }
            mirror.apply(&some).await?;
        }
        Ok(pages.revision)
    }

    async fn follow(&self, ctl: &Ctl, mirror: &mut Mirror<'_>, start_revision: i64) -> Done {
        let (key, range_end) = keys::range(&[self.prefix.clone().into()], true, false)?;
        let mut watches = Watches::new(ctl);
        watches.add(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        });
        let mut tell = tokio::time::interval(TELL_EVERY);
        tell.tick().await;
        loop {
            let told = biased_select! {
                told = watches.next() => told?,
                _ = tell.tick() => {
                    say!("{}", mirror.copied);
                    continue;
                },
            };
            if told.compact_revision != 0 {
                return Err(Failure::new(1, COMPACTED));
            }
            if told.canceled {
                return Err(Failure::new(1, told.cancel_reason));
            }
            let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
            for one in told.events.chunk_by(|a, b| revision(a) == revision(b)) {
                for some in one.chunks(self.max_txn_ops.max(1)) {
                    mirror.apply(some).await?;
                }
            }
        }
    }
}

impl Mirror<'_> {
    async fn apply(&mut self, events: &[Event]) -> Done {
        if events.is_empty() {
            return Ok(());
        }
        let request = |event: &Event| {
            let KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
            let rest = key.strip_prefix(self.prefix).unwrap_or(&key);
            let key = Bytes::from([self.dest_prefix, rest].concat());
            pb::RequestOp {
                request: Some(match event.r#type == EventType::Delete as i32 {
                    true => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                        key,
                        ..Default::default()
                    }),
                    false => {
                        Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
                    }
                }),
            }
        };
        let success = events.iter().map(request).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        if self.client.txn(txn.clone()).await.is_err() {
            // The member may have gone, or the token be too old. What is written twice is the same.
            self.client = KvClient::new(self.there.any().await?);
            self.client.txn(txn).await?;
        }
        self.copied += events.len() as u64;
        Ok(())
    }
}
