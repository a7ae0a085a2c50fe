//! A tenant that sends small requests to every member, one of each kind at a time, and never retries.

use super::tenants::{POLITE, Tenants, connect, log_in};
use crate::grpc::{Connection, Outcome, ResponseStream};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use quorate::api::proto::etcdserverpb as pb;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Twice the server's own request timeout.
const PATIENCE: Duration = Duration::from_secs(14);
const PAUSE: Duration = Duration::from_millis(100);
/// A login costs the member a bcrypt hash.
const LOGIN_PAUSE: Duration = Duration::from_secs(2);
const LEASE_TTL_SECONDS: i64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Put,
    Get,
    Txn,
    /// A put, and the wait for its event.
    Watch,
    Renewal,
    Login,
    Livez,
    /// A get on a new connection.
    Connect,
}

#[derive(Default)]
pub struct Report {
    latencies: BTreeMap<Operation, Vec<Duration>>,
    pub failures: Vec<String>,
}

pub async fn run(tenants: &Tenants, duration: Duration) -> Report {
    use Operation::*;
    let (report, mut loops) = (RefCell::default(), Vec::new());
    for member in 0..tenants.addresses.len() {
        for operation in [Put, Get, Txn, Watch, Renewal, Login, Livez, Connect] {
            loops.push(repeat(tenants, member, operation, duration, &report));
        }
    }
    join_all(loops).await;
    report.into_inner()
}

async fn repeat(
    tenants: &Tenants,
    member: usize,
    operation: Operation,
    duration: Duration,
    report: &RefCell<Report>,
) {
    let mut client = Client {
        address: &tenants.addresses[member],
        token: &tenants.tokens[&(member, POLITE, "user")],
        key: format!("p/{member}/{operation:?}").into(),
        connection: None,
        stream: None,
        lease: 0,
    };
    let begun = Instant::now();
    while begun.elapsed() < duration {
        let sent = Instant::now();
        let outcome = tokio::time::timeout(PATIENCE, client.perform(operation)).await;
        report.borrow_mut().latencies.entry(operation).or_default().push(sent.elapsed());
        if let Err(error) = outcome.unwrap_or_else(|_| Err("no response".into())) {
            let second = (sent - begun).as_secs();
            let failure = format!("{operation:?} at m{} in second {second}: {error}", member + 1);
            report.borrow_mut().failures.push(failure);
            (client.connection, client.stream) = (None, None);
        }
        tokio::time::sleep(if operation == Operation::Login { LOGIN_PAUSE } else { PAUSE }).await;
    }
}

struct Client<'a> {
    address: &'a str,
    token: &'a str,
    key: Bytes,
    connection: Option<Connection>,
    /// Its watch or its stream of renewals.
    stream: Option<ResponseStream>,
    lease: i64,
}

async fn next<M: Message + Default>(stream: &mut ResponseStream) -> Outcome<M> {
    M::decode(stream.next().await?.ok_or("the stream has ended")?)
        .map_err(|error| error.to_string())
}

impl Client<'_> {
    async fn perform(&mut self, operation: Operation) -> Outcome<()> {
        if self.connection.is_none() || operation == Operation::Connect {
            self.connection = Some(connect(self.address, POLITE).await?.with_token(self.token));
        }
        let connection = self.connection.clone().expect("opened above");
        let key = self.key.clone();
        let put = pb::PutRequest { key: key.clone(), value: "value".into(), ..Default::default() };
        match operation {
            Operation::Put => connection.call("/etcdserverpb.KV/Put", &put).await,
            Operation::Get | Operation::Connect => {
                let get = pb::RangeRequest { key: "p/0/Put".into(), ..Default::default() };
                connection.call("/etcdserverpb.KV/Range", &get).await
            }
            Operation::Txn => {
                let put =
                    vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
                let compare = vec![pb::Compare { key, ..Default::default() }];
                let txn = pb::TxnRequest { compare, success: put.clone(), failure: put };
                connection.call("/etcdserverpb.KV/Txn", &txn).await
            }
            Operation::Watch => self.watch(&connection, &put).await,
            Operation::Renewal => self.renew(&connection).await,
            Operation::Login => log_in(&connection, "user").await.map(drop),
            Operation::Livez => self.livez().await.map_err(|error| error.to_string()),
        }
    }

    async fn watch(&mut self, connection: &Connection, put: &pb::PutRequest) -> Outcome<()> {
        if self.stream.is_none() {
            let create = pb::WatchCreateRequest { key: self.key.clone(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let requests = [pb::WatchRequest { request_union }];
            let stream = connection.stream("/etcdserverpb.Watch/Watch", &requests).await?;
            next::<pb::WatchResponse>(self.stream.insert(stream)).await?;
        }
        let written: pb::PutResponse = connection.call("/etcdserverpb.KV/Put", put).await?;
        let revision = written.header.unwrap_or_default().revision;
        loop {
            let response: pb::WatchResponse =
                next(self.stream.as_mut().expect("opened above")).await?;
            if response.canceled {
                return Err(format!("cancelled: {}", response.cancel_reason));
            }
            if response
                .events
                .iter()
                .flat_map(|event| &event.kv)
                .any(|kv| kv.mod_revision == revision)
            {
                return Ok(());
            }
        }
    }

    async fn renew(&mut self, connection: &Connection) -> Outcome<()> {
        if let Some(stream) = &mut self.stream {
            stream.send(&pb::LeaseKeepAliveRequest { id: self.lease })?;
        } else {
            let grant = pb::LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 };
            let granted: pb::LeaseGrantResponse =
                connection.call("/etcdserverpb.Lease/LeaseGrant", &grant).await?;
            self.lease = granted.id;
            let requests = [pb::LeaseKeepAliveRequest { id: self.lease }];
            self.stream =
                Some(connection.stream("/etcdserverpb.Lease/LeaseKeepAlive", &requests).await?);
        }
        let renewed: pb::LeaseKeepAliveResponse =
            next(self.stream.as_mut().expect("opened above")).await?;
        if renewed.ttl > 0 { Ok(()) } else { Err("the lease has expired".into()) }
    }

    async fn livez(&self) -> std::io::Result<()> {
        let mut socket = tokio::net::TcpStream::connect(self.address).await?;
        let request = format!("GET /livez HTTP/1.0\r\nhost: {}\r\n\r\n", self.address);
        socket.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        match response.split(' ').nth(1) {
            Some("200") => Ok(()),
            _ => Err(std::io::Error::other(response)),
        }
    }
}

fn p99_ms(latencies: &[Duration]) -> f64 {
    let mut sorted = latencies.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() * 99 / 100].as_secs_f64() * 1e3
}

pub fn print_latencies(alone: &Report, beside: &Report) {
    println!("polite   requests  p99 alone, ms  p99 beside, ms   ratio");
    let print = |name: &str, alone: &[Duration], beside: &[Duration]| {
        let (count, alone, beside) = (beside.len(), p99_ms(alone), p99_ms(beside));
        println!("{name:8} {count:8} {alone:14.1} {beside:15.1} {:7.1}", beside / alone);
    };
    let (mut all_alone, mut all_beside) = (Vec::new(), Vec::new());
    for (operation, latencies) in &beside.latencies {
        print(&format!("{operation:?}"), &alone.latencies[operation], latencies);
        all_alone.extend(&alone.latencies[operation]);
        all_beside.extend(latencies);
    }
    print("all", &all_alone, &all_beside);
}
