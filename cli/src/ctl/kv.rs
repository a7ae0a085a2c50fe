//! The `get`, `put`, `del` and `compaction` commands.

use super::calls::{ATTEMPTS_MAX, Calls, has_stale_token};
use super::kubernetes::Form;
use super::moment::{Instant, Moment};
use super::output::Renderings;
use super::{
    ByteArg, ClientChannel, CommandResult, Ctl, Failure, UNSUPPORTED, lease_id, number, prefix_end,
};
use crate::common::go_quote;
use crate::common::progress::Progress;
use bytes::Bytes;
use clap::Args;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use std::io::Read as _;
use std::time::Duration;
use tonic::{Response, Status};

/// Delay before a range delete without `--range`, during which the user can still cancel it.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct Get {
    /// Key, and optional range end (exclusive)
    #[arg(value_name = "KEY [END]")]
    args: Vec<ByteArg>,
    /// Read consistency: `l` (linearizable) or `s` (serializable). A serializable read may return stale data
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Sort order: ASCEND or DESCEND (default: ASCEND)
    #[arg(long, default_value = "", hide_default_value = true)]
    order: String,
    /// Field to sort by: CREATE, KEY, MODIFY, VALUE or VERSION (default: KEY)
    #[arg(long, default_value = "", hide_default_value = true)]
    sort_by: String,
    /// Maximum number of keys to return (default: no limit)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    limit: i64,
    /// Select all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Select all keys greater than or equal to KEY, in byte order
    #[arg(long)]
    from_key: bool,
    /// Read at this revision (default: the latest)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Read as of this time: an RFC 3339 time, or a duration before now, such as 15m
    #[arg(long, value_name = "TIME", conflicts_with = "rev")]
    at: Option<Instant>,
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys; requires -w fields
    #[arg(long)]
    count_only: bool,
    /// Print only the values
    #[arg(long)]
    print_value_only: bool,
    /// Decode the values, including Kubernetes objects stored as protobuf, and print them in this
    /// format. The `kubernetes` format is YAML for `kubectl apply`
    #[arg(long = "as", value_name = "FORMAT", conflicts_with_all = ["keys_only", "count_only"])]
    form: Option<Form>,
    /// Return only keys created at or after this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    min_create_rev: i64,
    /// Return only keys created at or before this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    max_create_rev: i64,
    /// Return only keys last modified at or after this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    min_mod_rev: i64,
    /// Return only keys last modified at or before this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    max_mod_rev: i64,
    /// Receive the keys in chunks, with the RangeStream RPC
    #[arg(long)]
    stream: bool,
}

#[derive(Args)]
pub struct Put {
    /// Key and value; if the value is omitted, it is read from standard input
    #[arg(value_name = "KEY [VALUE]")]
    args: Vec<ByteArg>,
    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, default_value = "0", hide_default_value = true)]
    lease: String,
    /// Print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,
    /// Keep the key's current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the key's current lease
    #[arg(long)]
    ignore_lease: bool,
}

#[derive(Args)]
pub struct Del {
    /// Key, and optional range end (exclusive)
    #[arg(value_name = "KEY [END]")]
    args: Vec<ByteArg>,
    /// Select all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Select all keys greater than or equal to KEY, in byte order
    #[arg(long)]
    from_key: bool,
    /// Delete the range [KEY, END) without delay. By default, a range delete prints a warning and
    /// waits 2 seconds, so that you can cancel it
    #[arg(long)]
    range: bool,
    /// Print the deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
}

#[derive(Args)]
pub struct Compaction {
    /// Oldest revision that remains readable
    #[arg(value_name = "REVISION")]
    args: Vec<String>,
    /// Wait until the old revisions have been removed from the store
    #[arg(long)]
    pub physical: bool,
}

/// Returns the `key` and `range_end` of a request for the given arguments and flags.
pub fn range(args: &[ByteArg], prefix: bool, from_key: bool) -> Result<(Bytes, Bytes), Failure> {
    if prefix && from_key {
        let why = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
        return Err(Failure::usage(why));
    }
    if (prefix || from_key) && args.len() > 1 {
        return Err(Failure::usage(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ));
    }

    // A range end of one zero byte selects all keys from `key` on.
    let key = args[0].0.clone();
    let end = match args.get(1) {
        Some(end) => end.0.clone(),
        None if prefix => prefix_end(&key),
        None if from_key => vec![0],
        None => Vec::new(),
    };

    // Keys cannot be empty, so start at the smallest possible key.
    let key = if key.is_empty() && (prefix || from_key) { vec![0] } else { key };
    Ok((key.into(), end.into()))
}

/// Parses `--consistency`: `l` (linearizable) or `s` (serializable).
pub fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => {
            let why = format!("unknown consistency flag {}", go_quote::quote(other.as_bytes()));
            Err(Failure::new(UNSUPPORTED, why))
        }
    }
}

impl Get {
    /// Builds the request for a transaction.
    pub fn request(&self) -> Result<pb::RangeRequest, Failure> {
        if self.at.is_some() {
            return Err(Failure::usage("--at cannot be used in a transaction"));
        }
        self.request_without_time()
    }

    fn request_without_time(&self) -> Result<pb::RangeRequest, Failure> {
        if self.args.is_empty() {
            return Err(Failure::usage(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        }
        if self.keys_only && self.count_only {
            return Err(Failure::usage(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        for (what, min, max) in [
            ("CreateRev", self.min_create_rev, self.max_create_rev),
            ("ModRev", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                let why = format!("getMin{what}(={min}) > getMax{what}(={max})");
                return Err(Failure::new(UNSUPPORTED, why));
            }
        }

        let bad = |what, given: &str| Failure::new(UNSUPPORTED, format!("bad sort {what} {given}"));
        let sort_order = match self.order.to_uppercase().as_str() {
            "" => SortOrder::None,
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            _ => return Err(bad("order", &self.order)),
        };
        let sort_target = match self.sort_by.to_uppercase().as_str() {
            "" | "KEY" => SortTarget::Key,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(bad("target", &self.sort_by)),
        };

        let (key, range_end) = range(&self.args, self.prefix, self.from_key)?;
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: sort_order as i32,
            sort_target: sort_target as i32,
            serializable: is_serializable(&self.consistency)?,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }

    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut request = self.request_without_time()?;
        if self.count_only && ctl.write_out != "fields" {
            return Err(Failure::usage("--count-only is only for `--write-out=fields`"));
        }
        if self.print_value_only && ctl.write_out != "simple" {
            return Err(Failure::usage("print-value-only is only for `--write-out=simple`"));
        }

        if let Some(time) = self.at {
            request.revision = Moment::Time(time).revision(&mut Calls::new(ctl)).await?;
        }
        let reply = if self.stream {
            ctl.call_kv(request, range_stream).await?.into_inner()
        } else {
            ctl.call_kv(request, async |kv, req| kv.range(req).await).await?.into_inner()
        };

        if let Some(form) = self.form {
            return form.print(&reply.kvs);
        }
        ctl.print(&Renderings {
            fields: Some(&|out| out.range_fields(&reply)),
            ..Renderings::of(&reply, &|out| {
                if self.print_value_only {
                    reply.kvs.iter().for_each(|kv| out.bytes(&kv.value));
                } else {
                    out.range(&reply);
                }
            })
        })
    }
}

/// Joins the chunks of a streamed range into one response, so that it prints like any other range
/// and a failure leaves no partial output.
async fn range_stream(
    kv: &mut KvClient<ClientChannel>,
    request: pb::RangeRequest,
) -> Result<Response<pb::RangeResponse>, Status> {
    let mut chunks = kv.range_stream(request).await?.into_inner();
    let mut all = pb::RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap_or_default();
        all.header = chunk.header.or(all.header);
        all.kvs.extend(chunk.kvs);
        all.more |= chunk.more;
        all.count = all.count.max(chunk.count);
    }
    Ok(Response::new(all))
}

impl Put {
    /// Builds the request. `value` is called to get the value if the command line has none.
    pub fn request(
        &self,
        value: impl FnOnce() -> std::io::Result<Vec<u8>>,
    ) -> Result<pb::PutRequest, Failure> {
        let usage =
            || Failure::usage("put command needs 1 argument and input from stdin or 2 arguments");
        let Some(key) = self.args.first() else { return Err(usage()) };
        if self.ignore_value && self.args.len() > 1 {
            return Err(Failure::usage(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }

        let value = match self.args.get(1) {
            _ if self.ignore_value => Vec::new(),
            Some(value) => value.0.clone(),
            None => value().ok().filter(|value| !value.is_empty()).ok_or_else(usage)?,
        };
        let lease = lease_id(&self.lease).map_err(|error| {
            Failure::usage(format!("bad lease ID ({error}), expecting ID in Hex"))
        })?;

        Ok(pb::PutRequest {
            key: key.0.clone().into(),
            value: value.into(),
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }

    pub fn reads_input(&self) -> bool {
        self.args.len() == 1 && !self.ignore_value
    }

    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let request = self.request(|| {
            let mut bytes = Vec::new();
            std::io::stdin().read_to_end(&mut bytes).map(|_| bytes)
        })?;

        let reply = ctl.call_kv(request, async |kv, req| kv.put(req).await).await?.into_inner();
        ctl.print(&Renderings {
            fields: Some(&|out| out.put_fields(&reply)),
            ..Renderings::of(&reply, &|out| out.put(&reply))
        })
    }
}

impl Del {
    pub fn request(&self) -> Result<pb::DeleteRangeRequest, Failure> {
        if self.args.is_empty() || self.args.len() > 2 {
            return Err(Failure::usage(
                "del command needs one argument as key and an optional argument as range_end",
            ));
        }
        let (key, range_end) = range(&self.args, self.prefix, self.from_key)?;
        Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }

    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let request = self.request()?;

        if let [first, end] = &self.args[..]
            && !self.range
        {
            let [first, end] = [first, end].map(|key| go_quote::quote(&key.0));
            eprintln!(
                "Warning: Keys between {first} and {end} will be deleted. Please interrupt the command \
                 within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
            );
            tokio::time::sleep(RANGE_DELETE_DELAY).await;
        }

        let reply =
            ctl.call_kv(request, async |kv, req| kv.delete_range(req).await).await?.into_inner();
        ctl.print(&Renderings {
            fields: Some(&|out| out.deletion_fields(&reply)),
            ..Renderings::of(&reply, &|out| out.deletion(&reply))
        })
    }
}

impl Compaction {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let [revision] = &self.args[..] else {
            return Err(Failure::usage("compaction command needs 1 argument"));
        };
        let revision = number(revision)?;
        let request = pb::CompactionRequest { revision, physical: self.physical };
        ctl.call_kv(request, async |kv, req| kv.compact(req).await).await?;
        say!("compacted revision {revision}");
        Ok(())
    }
}

/// Pages through all keys with a prefix, at a single revision.
pub struct Pages {
    client: KvClient<ClientChannel>,
    next: Option<pb::RangeRequest>,
    /// The revision at which all pages are read, or 0 until the first page has been fetched.
    pub revision: i64,
    /// The progress indicator. Set to `None` once the caller has processed the last page.
    progress: Option<Progress>,
}

/// Maximum number of keys per page.
const PAGE_KEYS: i64 = 1_000;

impl Pages {
    pub async fn new(ctl: &Ctl, what: &'static str, prefix: ByteArg) -> Result<Pages, Failure> {
        let (key, range_end) = range(&[prefix], true, false)?;
        let next =
            Some(pb::RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() });
        Ok(Pages {
            client: ctl.kv().await?,
            next,
            revision: 0,
            progress: Some(Progress::of_steps(what, 0)),
        })
    }

    pub async fn next(&mut self) -> Result<Option<pb::RangeResponse>, Failure> {
        let (Some(request), Some(progress)) = (self.next.take(), &mut self.progress) else {
            self.progress = None;
            return Ok(None);
        };

        let page = self.client.range(request.clone()).await?.into_inner();
        progress.set_remaining(page.count.unsigned_abs());
        progress.add(page.kvs.len() as u64);

        // All pages are read at the revision of the first, so that they are consistent.
        if self.revision == 0 {
            self.revision = page.header.unwrap_or_default().revision;
        }
        if page.more
            && let Some(last) = page.kvs.last()
        {
            // The key with a zero byte appended is the smallest one after it.
            let key = [&last.key[..], &[0]].concat().into();
            self.next = Some(pb::RangeRequest { key, revision: self.revision, ..request });
        }
        Ok(Some(page))
    }
}

impl Ctl {
    /// Sends a KV request. If the auth token is stale, authenticates again and retries, which is
    /// safe because the rejected request had no effect.
    pub async fn call_kv<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(&mut KvClient<ClientChannel>, Q) -> Result<Response<A>, Status>,
    ) -> Result<Response<A>, Failure> {
        let mut attempts = 1;
        loop {
            let refused = match call(&mut self.kv().await?, request.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };

            if !has_stale_token(&refused) || attempts == ATTEMPTS_MAX {
                return Err(refused.into());
            }
            attempts += 1;
        }
    }

    pub async fn kv(&self) -> Result<KvClient<ClientChannel>, Failure> {
        Ok(KvClient::new(self.member().await?))
    }
}
