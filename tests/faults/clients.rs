//! Clients that put, get, delete and compare-and-swap a few keys, and record every call.

use crate::cluster::{RECOVERY_TIMEOUT, open, within_timeout};
use crate::grpc::{Connection, Outcome};
use quorate::api::convert::{
    delete_to_proto, key_value_from_proto, put_to_proto, range_to_proto, txn_to_proto,
};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::quorate::KeyspaceCreateRequest;
use quorate::kv::types::command::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use quorate::kv::types::reply::{DeleteRangeReply, PutReply, RangeReply, Reply, ReplyOp, TxnReply};
use quorate::kv::types::{ApiError, Command, GroupId, KeyRange, LogIndex};
use quorate_dst::kit::raft::Violation;
use quorate_model::checkers::call::{Answer, Call};
use quorate_model::checkers::linearizability::{Record, Verdict};
use quorate_raft::types::prng::Prng;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The clients move on to new keys after this time. That limits each key's unanswered calls, on
/// which the cost of the linearizability search depends.
const KEY_LIFETIME: Duration = Duration::from_secs(3);
const KEYS_AT_ONCE: u64 = 3;
const PAUSE: Duration = Duration::from_millis(15);
const PAUSE_IN_KEYSPACE: Duration = Duration::from_millis(60);
pub const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(200);

/// The recorded calls, and the signals that move and end the clients and the watchers.
pub struct History {
    /// `None` stands for the default keyspace.
    keyspace: Option<String>,
    /// The URLs of the members that receive writes, and of those that receive reads and watches.
    urls: RefCell<[Vec<String>; 2]>,
    record: RefCell<Record>,
    calls: Cell<u64>,
    begun: Instant,
    is_stopping: Cell<bool>,
    final_revision: Cell<Option<i64>>,
}

impl History {
    pub fn new(urls: &[String]) -> History {
        History {
            keyspace: None,
            urls: RefCell::new([urls.to_vec(), urls.to_vec()]),
            record: RefCell::default(),
            calls: Cell::new(0),
            begun: Instant::now(),
            is_stopping: Cell::new(false),
            final_revision: Cell::new(None),
        }
    }

    /// Creates the keyspace `name`, and returns its history.
    pub async fn in_new_keyspace(urls: &[String], name: String) -> History {
        let create = KeyspaceCreateRequest { name: name.clone(), ..Default::default() };
        let connection = Connection::open(&urls[0]).await.expect("a healthy member");
        connection.measure("/quorate.Keyspaces/Create", &create).await.expect("a new keyspace");
        History { keyspace: Some(name), ..History::new(urls) }
    }

    pub async fn connect(&self, url: &str) -> Outcome<Connection> {
        let connection = open(url).await?;
        Ok(self.keyspace.as_ref().map_or(connection.clone(), |name| connection.for_keyspace(name)))
    }

    pub fn move_clients(&self, writers: &[String], readers: &[String]) {
        self.urls.replace([writers.to_vec(), readers.to_vec()]);
    }

    /// Returns the URL for the client with this number.
    pub fn url(&self, client: usize, is_reader: bool) -> String {
        let urls = &self.urls.borrow()[usize::from(is_reader)];
        urls[client % urls.len()].clone()
    }

    pub fn stop_clients(&self) {
        self.is_stopping.set(true);
    }

    pub fn end_at(&self, revision: i64) {
        self.final_revision.set(Some(revision));
    }

    pub fn final_revision(&self) -> Option<i64> {
        self.final_revision.get()
    }

    pub fn check_linearizable(&self) -> Result<Verdict, Violation> {
        self.record.borrow().check_linearizable()
    }

    /// Makes and records a call. After an error the call stays unanswered, so it may or may not
    /// have taken effect. Only a write that has met the fence of a migration must have had none.
    async fn call(&self, connection: &Connection, call: Call, is_stale: bool) -> Outcome<Answer> {
        let id = self.calls.replace(self.calls.get() + 1);
        self.record.borrow_mut().begin(id, GroupId::ROOT, &call);
        let answer = match within_timeout(send(connection, call, is_stale)).await {
            Err(error) if error.contains("corrupt") => {
                Answer::Failed { error: ApiError::Corrupt, never: true }
            }
            outcome => outcome?,
        };
        self.record.borrow_mut().end(id, &answer);
        Ok(answer)
    }
}

pub fn all_keys() -> KeyRange {
    KeyRange::new("key/", "key0")
}

/// Runs one client, which keeps to one member until it is moved. Some clients only read, so that
/// they keep calling a member whose writes time out.
pub async fn run(history: Rc<History>, client: usize, is_reader: bool, is_stale: bool) {
    let mut prng = Prng::new(2 * client as u64 + u64::from(is_reader));
    while !history.is_stopping.get() {
        let url = history.url(client, is_reader);
        if let Ok(connection) = history.connect(&url).await {
            while !history.is_stopping.get() && url == history.url(client, is_reader) {
                let call = draw(&history, &mut prng, is_reader);
                if history.call(&connection, call, is_stale).await.is_err() {
                    break;
                }
                sleep(if history.keyspace.is_some() { PAUSE_IN_KEYSPACE } else { PAUSE }).await;
            }
        }
        sleep(PAUSE_AFTER_ERROR).await;
    }
}

fn draw(history: &History, prng: &mut Prng, is_reader: bool) -> Call {
    let generation = history.begun.elapsed().as_secs() / KEY_LIFETIME.as_secs();
    let key = format!("key/{generation}/{}", prng.below(KEYS_AT_ONCE));
    let range = KeyRange::single(key.clone());
    // The value is unique, and long enough to be compressed.
    let value = format!("{} ", history.calls.get()).repeat(100).into();
    let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
    match prng.below(8) {
        _ if is_reader => Call::Range(RangeRequest { range, ..RangeRequest::default() }),
        0 => Call::Write(Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false })),
        1..=3 => {
            let target = CompareTarget::Version(prng.below(6) as i64);
            let compare = vec![Compare { range, result: CompareResult::Less, target }];
            let success = vec![RequestOp::Put(put)];
            Call::Write(Command::Txn(TxnRequest { compare, success, failure: Vec::new() }))
        }
        _ => Call::Write(Command::Put(PutRequest { prev_kv: true, ..put })),
    }
}

/// Records a read of all keys from every member, and returns the newest revision.
pub async fn read_everything(history: &History) -> i64 {
    let mut newest = 0;
    let [_, urls] = history.urls.borrow().clone();
    for member in urls {
        let connection = history.connect(&member).await.expect("a healthy member");
        let call = Call::Range(RangeRequest { range: all_keys(), ..RangeRequest::default() });
        // A named keyspace may elect its leader later than the default one.
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        newest = loop {
            match history.call(&connection, call.clone(), false).await {
                Ok(Answer::Range { revision, .. }) => break revision,
                Err(_) if history.keyspace.is_some() && Instant::now() < deadline => {
                    sleep(PAUSE_AFTER_ERROR).await
                }
                other => panic!("the healthy member {member} answered {other:?}"),
            }
        };
    }
    newest
}

pub async fn range(connection: &Connection, request: RangeRequest) -> Outcome<(RangeReply, i64)> {
    let pb::RangeResponse { header, kvs, more, count } =
        connection.call("/etcdserverpb.KV/Range", &range_to_proto(request)).await?;
    let kvs = kvs.into_iter().map(key_value_from_proto).collect();
    Ok((RangeReply { kvs, more, count }, revision_of(header)))
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}

async fn send(connection: &Connection, call: Call, is_stale: bool) -> Outcome<Answer> {
    let (reply, revision) = match call {
        Call::Range(request) => {
            let request = RangeRequest { serializable: is_stale, ..request };
            let (reply, revision) = range(connection, request).await?;
            return Ok(Answer::Range { reply, revision });
        }
        Call::Write(Command::Put(put)) => {
            let pb::PutResponse { header, prev_kv } =
                connection.call("/etcdserverpb.KV/Put", &put_to_proto(put)).await?;
            let prev_kv = prev_kv.map(key_value_from_proto);
            (Reply::Put(PutReply { prev_kv }), revision_of(header))
        }
        Call::Write(Command::DeleteRange(delete)) => {
            let pb::DeleteRangeResponse { header, deleted, .. } =
                connection.call("/etcdserverpb.KV/DeleteRange", &delete_to_proto(delete)).await?;
            let reply = DeleteRangeReply { deleted, prev_kvs: Vec::new() };
            (Reply::DeleteRange(reply), revision_of(header))
        }
        Call::Write(Command::Txn(txn)) => {
            let pb::TxnResponse { header, succeeded, responses } =
                connection.call("/etcdserverpb.KV/Txn", &txn_to_proto(txn)).await?;
            let revision = revision_of(header);
            let put = |_| ReplyOp::Put { revision, reply: PutReply::default() };
            let replies = responses.iter().map(put).collect();
            (Reply::Txn(TxnReply { succeeded, replies }), revision)
        }
        other => unreachable!("no client draws {other:?}"),
    };
    Ok(Answer::Wrote { reply: Ok(reply), revision, index: LogIndex::ZERO })
}
