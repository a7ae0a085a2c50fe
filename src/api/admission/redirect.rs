//! Sends etcd's Go client to its other endpoints, if this member can neither serve nor forward a call.
//!
//! That client spreads its calls over all endpoints, and repeats one up to 100 times if it is refused in
//! the right words. Other clients stay with the endpoint that they have, so a refusal would only fail
//! their calls.
//!
//! A member that is cut off cannot know whether the others do better, or whether the client has them. So
//! it spends only a few of a call's attempts. Once a call keeps coming back, the calls of that connection
//! wait here, as they would with etcd.

use super::authentication::Credentials;
use super::require_leader::{is_go_client, needs_leader};
use crate::api::errors::is_no_leader;
use crate::api::rpc_table::{Kind, Rpc};
use quorate_engine::io::Mono;
use quorate_engine::runtime::lock;
use quorate_etcd_api::grpc::headers;
use quorate_kv::types::GroupId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

/// The only kind of error after which the client repeats a write. It promises that nothing was proposed.
const NOT_PROCESSED: &str = "there is no connection available";

/// A call keeps coming back if it has been refused this often, and for this long. The client pauses for
/// 25 ms between its rounds over the endpoints, so that leaves it most of its attempts.
const REFUSALS_MAX: u32 = 8;
const REFUSING_MAX: Duration = Duration::from_millis(250);
/// A call that stays away for this long is forgotten. If it is only slow to return, its attempts last
/// longer than a request timeout anyway.
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// The calls of a connection that are followed at a time. Any one of them speaks for all.
const CALLS_MAX: usize = 64;
/// Deadlines are compared only this exactly, because each attempt takes its own time to arrive.
const DEADLINE_PRECISION_NS: u64 = 100_000_000;
/// How long a connection's calls are first left alone. That doubles while they keep coming back, so that
/// the attempts of a read outlast any outage.
const RESPITE_MIN: Duration = Duration::from_secs(15);
/// A member that is merely slow serves this many calls of a connection before it refuses any. A command
/// that makes only a few would lose more than it gains.
const TOLERATED_CALLS: u32 = 16;

/// Returns whether the client would repeat the call at another endpoint. It repeats neither `RangeStream`
/// nor `Observe`.
pub(crate) fn is_repeated_elsewhere(rpc: &Rpc, headers: &HeaderMap) -> bool {
    let is_etcds = rpc.path.starts_with("/etcdserverpb.") || rpc.path.starts_with("/v3");
    is_etcds && rpc.kind != Kind::ServerStream && is_go_client(headers)
}

/// Returns an error after which the client repeats the call, and which gives the `reason` if it can.
pub(crate) fn refusal(rpc: &Rpc, reason: &str) -> Status {
    let is_read =
        rpc.service() == "etcdserverpb.Lease" || rpc.kind != Kind::Unary || rpc.method() == "Range";
    if !is_read {
        return Status::unavailable(NOT_PROCESSED);
    }
    Status::unavailable(format!("quorate: this member is out of service, because {reason}"))
}

/// Rewords the error of a login that has only met an outage. The client logs in before it reopens a watch,
/// and closes that for good after any error that it knows as etcd's. Only `no leader` is meant to do so,
/// and only if the client `needs_leader`.
pub(crate) fn reword_failed_login(response: Response<Body>, needs_leader: bool) -> Response<Body> {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let is_outage = status.code() == Code::Unavailable && !(needs_leader && is_no_leader(&status));

    match status.message().strip_prefix("etcdserver: ").filter(|_| is_outage) {
        Some(cause) => {
            Status::unavailable(format!("quorate: the login has failed: {cause}")).into_http()
        }
        None => response,
    }
}

/// Returns whether the call is a write that etcd keeps until there is a leader, and may be from the client.
/// etcd's grpc-proxy passes the error on to it, but shows only that it is written in Go.
pub(crate) fn is_patient_write(rpc: &Rpc, headers: &HeaderMap) -> bool {
    let is_write = match rpc.service() {
        "etcdserverpb.KV" | "etcdserverpb.Auth" => !rpc.may_be_repeatable(),
        _ => rpc.waits_for_turn() || matches!(rpc.method(), "Unlock" | "Proclaim" | "Resign"),
    };
    let is_go = is_go_client(headers)
        || headers.get("user-agent").is_some_and(|it| it.as_bytes().starts_with(b"grpc-go/"));
    is_write && is_go && !needs_leader(headers)
}

/// Returns the error of a write that has waited for a leader in vain, and so was never proposed. The client
/// then repeats it until its own deadline, as it does with etcd.
pub(crate) fn unsent_write() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

pub(crate) fn reword_unsent_write(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()).filter(is_no_leader) {
        Some(_) => unsent_write().into_http(),
        None => response,
    }
}

/// Identifies the attempts of one call: they have the same request and the same deadline.
pub(crate) fn call_key(rpc: &Rpc, headers: &HeaderMap, beginning: &[u8], now: Mono) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(rpc.path.as_bytes());
    hasher.update(beginning);

    let deadline = headers::timeout(headers).map_or(0, |it| (now + it).0 / DEADLINE_PRECISION_NS);
    deadline << 32 | u64::from(hasher.finalize())
}

/// The recent refusals on one connection.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    calls: BTreeMap<u64, Call>,
    /// When the latest respite ends, and how long it is.
    respite: Option<(Mono, Duration)>,
    tolerated: u32,
    /// Those of the latest stream that was sent away.
    credentials: Option<(GroupId, Credentials)>,
}

#[derive(Debug)]
struct Call {
    refusals: u32,
    first: Mono,
    latest: Mono,
}

impl Refusals {
    /// Returns whether the connection's calls are left alone, because they have nowhere else to go.
    pub fn has_respite(&self, now: Mono) -> bool {
        lock(&self.0).respite.is_some_and(|(end, _)| now < end)
    }

    pub fn note_stream_sent_away(&self, group: GroupId, credentials: Credentials) {
        lock(&self.0).credentials = Some((group, credentials));
    }

    pub fn credentials_sent_away(&self, group: GroupId) -> Option<Credentials> {
        let (noted, credentials) = lock(&self.0).credentials.clone()?;
        (noted == group).then_some(credentials)
    }

    /// Counts a call at a member that is merely slow. Returns whether it is one of the first.
    pub fn tolerates_slowness(&self) -> bool {
        let mut state = lock(&self.0);
        state.tolerated = state.tolerated.saturating_add(1);
        state.tolerated <= TOLERATED_CALLS
    }

    /// Returns whether this attempt of the call `key` may be refused, and counts it as refused if so.
    pub fn spend_attempt(&self, key: u64, now: Mono) -> bool {
        if self.has_respite(now) {
            return false;
        }

        let mut state = lock(&self.0);
        state.calls.retain(|_, call| now.since(call.latest) <= PAUSE_MAX);
        if state.calls.len() >= CALLS_MAX && !state.calls.contains_key(&key) {
            return true;
        }

        let call = state.calls.entry(key).or_insert(Call { refusals: 0, first: now, latest: now });
        if call.refusals < REFUSALS_MAX || now.since(call.first) < REFUSING_MAX {
            *call = Call { refusals: call.refusals + 1, latest: now, ..*call };
            return true;
        }

        let recent = state.respite.filter(|(end, length)| now < *end + *length);
        let length = recent.map_or(RESPITE_MIN, |(_, length)| 2 * length);
        state.respite = Some((now + length, length));
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0) + Duration::from_millis(ms)
    }

    /// Returns for how many milliseconds the 100 attempts of a read last, if an admitted one waits for 7 s.
    fn patience_ms(refusals: &Refusals) -> u64 {
        let attempt = |ms, _| ms + if refusals.spend_attempt(7, at(ms)) { 25 } else { 7_000 };
        (0..100).fold(0, attempt)
    }

    #[test]
    fn a_client_with_one_endpoint_keeps_most_of_its_attempts() {
        assert!(patience_ms(&Refusals::default()) > 300_000);
    }

    #[test]
    fn equal_calls_at_once_get_a_respite_as_soon_as_a_single_one() {
        let refusals = Refusals::default();
        let round = |ms: &u64| (0..8).all(|_| refusals.spend_attempt(7, at(*ms)));
        assert_eq!((0..).step_by(25).find(|ms| !round(ms)), Some(250));
        assert!(!refusals.spend_attempt(8, at(300)), "the respite is for all calls");
    }

    #[test]
    fn calls_that_do_not_come_back_are_always_refused_in_bounded_memory() {
        let refusals = Refusals::default();
        assert!((0..10_000).all(|call| refusals.spend_attempt(call, at(call / 10))));
        assert!(lock(&refusals.0).calls.len() <= CALLS_MAX);

        assert!((2..100).all(|second| refusals.spend_attempt(7, at(second * 1_000))));
    }
}
