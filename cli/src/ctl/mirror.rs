//! The `make-mirror` command. It copies all keys to another cluster and then replays every change,
//! each revision as one transaction.

use super::connection::{Connection, Secret};
use super::kv;
use super::kv::Pages;
use super::password::Input;
use super::watch::{COMPACTED, Watches};
use super::{ClientChannel, CommandResult, Ctl, Failure};
use bytes::Bytes;
use clap::{ArgAction, Args};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::request_op::Request;
use quorate::api::proto::mvccpb::event::EventType;
use quorate::api::proto::mvccpb::{Event, KeyValue};
use quorate::api::proto::quorate::KeyspaceListRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::types::ApiError;
use quorate_engine::io::biased_select;
use std::path::PathBuf;
use std::time::Duration;
use tonic::{Code, Status};

/// Maximum size of the keys and values in one transaction of the initial copy: half of etcd's
/// default request limit.
const TXN_BYTES: usize = 768 << 10;
/// How often `make-mirror` prints the number of keys that it has copied. It limits no request.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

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
    /// Keyspace at the destination. With --keyspace, this is required to write to a default keyspace
    #[arg(long, value_name = "NAME")]
    dest_keyspace: Option<String>,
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
    /// Password for --dest-user. With this flag, give only the user name in --dest-user
    #[arg(long)]
    dest_password: Option<Secret>,
}

/// The connection to the destination cluster, and the mapping of key prefixes.
struct Mirror<'a> {
    dest: Connection,
    client: KvClient<ClientChannel>,
    prefix: &'a [u8],
    dest_prefix: &'a [u8],
    copied: u64,
}

impl MakeMirror {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let [destination] = &self.args[..] else {
            return Err(Failure::usage("make-mirror takes one destination argument"));
        };
        if self.no_dest_prefix && !self.dest_prefix.is_empty() {
            return Err(Failure::usage(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }

        let mut dest = Connection {
            endpoints: vec![destination.clone()],
            cacert: self.dest_cacert.clone(),
            cert_file: self.dest_cert.clone(),
            key_file: self.dest_key.clone(),
            insecure_transport: self.dest_insecure_transport,
            user: self.dest_user.clone(),
            password: self.dest_password.clone(),
            keyspace: self.dest_keyspace.clone(),
            dial_timeout: ctl.connection.dial_timeout,
            command_timeout: ctl.connection.command_timeout,
            ..Connection::default()
        };
        dest.ask_password("Destination Password: ", Input::Free)?;

        let channel = dest.any().await?;
        if let Some(name) = ctl.connection.named_keyspace()
            && self.dest_keyspace.is_none()
            && is_default_keyspace(channel.clone()).await
        {
            return Err(Failure::usage(format!(
                "--keyspace={name} selects only the source, and {destination} is a default keyspace. \
                 Name the destination with --dest-keyspace=NAME or --dest-keyspace=default"
            )));
        }

        let keeps_prefix = self.dest_prefix.is_empty() && !self.no_dest_prefix;
        let dest_prefix = if keeps_prefix { &self.prefix } else { &self.dest_prefix };
        let mut mirror = Mirror {
            client: KvClient::new(channel),
            dest,
            prefix: self.prefix.as_bytes(),
            dest_prefix: dest_prefix.as_bytes(),
            copied: 0,
        };

        let first =
            if self.rev > 1 { self.rev } else { self.copy_all(ctl, &mut mirror).await? + 1 };
        self.follow(ctl, &mut mirror, first).await
    }

    /// Copies all keys as of one revision, and returns that revision.
    async fn copy_all(&self, ctl: &Ctl, mirror: &mut Mirror<'_>) -> Result<i64, Failure> {
        let mut pages = Pages::new(ctl, "make-mirror", self.prefix.clone().into()).await?;
        while let Some(page) = pages.next().await? {
            let mut batch = Vec::new();
            let mut bytes = 0;
            for kv in page.kvs {
                let length = kv.key.len() + kv.value.len();
                if batch.len() >= self.max_txn_ops.max(1) || bytes + length > TXN_BYTES {
                    mirror.apply(&std::mem::take(&mut batch)).await?;
                    bytes = 0;
                }
                bytes += length;
                batch.push(Event { kv: Some(kv), ..Default::default() });
            }
            mirror.apply(&batch).await?;
        }
        Ok(pages.revision)
    }

    async fn follow(
        &self,
        ctl: &Ctl,
        mirror: &mut Mirror<'_>,
        start_revision: i64,
    ) -> CommandResult {
        let (key, range_end) = kv::range(&[self.prefix.clone().into()], true, false)?;
        let mut watches = Watches::new(ctl);
        watches.add(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        });

        // The first tick completes at once, when there is nothing to report yet.
        let mut report_timer = tokio::time::interval(REPORT_INTERVAL);
        report_timer.tick().await;

        loop {
            let response = biased_select! {
                response = watches.next() => response?,
                _ = report_timer.tick() => {
                    say!("{}", mirror.copied);
                    continue;
                },
            };
            if response.compact_revision != 0 {
                return Err(Failure::new(1, COMPACTED));
            }
            if response.canceled {
                return Err(Failure::new(1, response.cancel_reason));
            }

            let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
            for one in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
                for batch in one.chunks(self.max_txn_ops.max(1)) {
                    mirror.apply(batch).await?;
                }
            }
        }
    }
}

/// Returns false for a named keyspace, and for a server without keyspaces.
async fn is_default_keyspace(channel: ClientChannel) -> bool {
    let Err(refusal) = KeyspacesClient::new(channel).list(KeyspaceListRequest::default()).await
    else {
        return true;
    };
    refusal.code() != Code::Unimplemented
        && refusal.message() != Status::from(ApiError::OnlyInDefaultKeyspace).message()
}

impl Mirror<'_> {
    async fn apply(&mut self, events: &[Event]) -> CommandResult {
        if events.is_empty() {
            return Ok(());
        }

        let request = |event: &Event| {
            let KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
            let rest = key.strip_prefix(self.prefix).unwrap_or(&key);
            let key = Bytes::from([self.dest_prefix, rest].concat());

            let request = if event.r#type == EventType::Delete as i32 {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            } else {
                Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
            };
            pb::RequestOp { request: Some(request) }
        };
        let success = events.iter().map(request).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };

        if self.client.txn(txn.clone()).await.is_err() {
            // Reconnect and retry once, because the member may be down or the token may have
            // expired. The transaction is idempotent.
            self.client = KvClient::new(self.dest.any().await?);
            self.client.txn(txn).await?;
        }

        self.copied += events.len() as u64;
        Ok(())
    }
}
