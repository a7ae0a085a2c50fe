//! A wait lasts as long as the configured timeouts allow, and ends once it cannot succeed.

use super::fairness::tenant;
use super::runtime::{open, started};
use super::{lone_config, lone_member};
use crate::api::admission::require_leader::first_leader;
use crate::member::long_reads::ResponseTimeouts;
use crate::member::start;
use futures_util::future::{join, join_all, join4};
use quorate_engine::boot::Bootstrap;
use quorate_engine::io::{MemDisk, until};
use quorate_kv::types::command::{DeleteRangeRequest, PutRequest};
use quorate_kv::types::limits::LONG_READS_MAX;
use quorate_kv::types::{Command, GroupId, KeyRange, Member, NodeId};
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::test]
async fn a_long_election_timeout_lengthens_the_waits_for_permits_and_for_readers() {
    let (io, running) = started(&MemDisk::new(1), 2).await;
    let node = tenant(&running.handle, 2_000).await;
    node.shared.election_ms.store(30_000, Ordering::Relaxed);

    let put = PutRequest { key: "k0".into(), ..PutRequest::default() };
    let large = Command::Put(PutRequest { value: vec![0; 16 << 20].into(), ..put.clone() });
    let rewrite = Command::Put(PutRequest { ignore_value: true, ..put });
    let scan = DeleteRangeRequest { range: KeyRange::new("k", "l"), ..Default::default() };
    let scan = Command::DeleteRange(scan);

    // Slow requests hold all permits of each kind, and a response waits for its reader.
    let held = (
        node.admit(true, &large).await,
        join_all((0..64).map(|_| node.admit_growth(true, &rewrite))).await,
        join_all((0..4).map(|_| node.admit_scans(true, &scan))).await,
        join_all((0..LONG_READS_MAX / 4).map(|_| node.acquire_read_permit())).await,
    );
    let response = node.hold_suspendable_response("unread", ResponseTimeouts::ANSWER, |_| None);

    // With the default timeouts, every wait would have ended by then.
    let release_at = node.now() + Duration::from_secs(11);
    let release = async {
        node.sleep_until(release_at).await;
        drop(held);
    };
    let waited = |is_admitted: bool| is_admitted && node.now() >= release_at;
    let waits = join4(
        async { waited(node.admit(true, &large).await.is_ok()) },
        async { waited(node.admit_growth(true, &rewrite).await.is_ok()) },
        async { waited(node.admit_scans(true, &scan).await.is_ok()) },
        async { waited(node.acquire_read_permit().await.is_ok()) },
    );
    let (outcomes, ()) = join(waits, release).await;

    assert_eq!((outcomes, response.take()), ((true, true, true, true), Some("unread")));
    start::close(&running, &*io.clock).await;
}

#[tokio::test]
async fn the_wait_for_a_first_leader_ends_when_the_member_begins_to_stop() {
    // The other member has no URL, so there is never a quorum.
    let members = vec![lone_member("t"), Member { id: NodeId(7), ..Member::default() }];
    let mut boot = lone_config(1, 1);
    boot.bootstrap = Bootstrap::New { members, groups: vec![GroupId::ROOT] };
    let (io, running) = open(&MemDisk::new(1), boot, "127.0.0.1:0").await;
    let node = &running.handle;

    let mut headers = http::HeaderMap::new();
    headers.insert("hasleader", http::HeaderValue::from_static("true"));
    let wait = first_leader(node, &headers, true);
    let stop = async { node.drain() };

    // A watch would otherwise wait for several request timeouts.
    let deadline = node.now() + node.request_timeout();
    let (outcome, ()) = until(&*io.clock, deadline, join(wait, stop)).await.expect("the wait ends");
    assert_eq!(outcome.unwrap_err().code(), tonic::Code::Unavailable);
    start::close(&running, &*io.clock).await;
}
