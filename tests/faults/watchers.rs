//! Watchers that resume at the next member whenever their stream ends or falls silent, and the
//! check of their events.

use crate::clients::{History, PAUSE_AFTER_ERROR, all_keys, range};
use crate::cluster::{RECOVERY_TIMEOUT, within_timeout};
use crate::grpc::Outcome;
use crate::violation;
use prost::Message as _;
use quorate::api::convert::key_value_from_proto;
use quorate::api::proto::{etcdserverpb as pb, mvccpb};
use quorate::kv::mvcc::watch::{EventRefs, Filters, Picked};
use quorate::kv::types::command::{DeleteRangeRequest, PutRequest, RangeRequest};
use quorate::kv::types::reply::{Event, EventKind, KeyValue};
use quorate::kv::types::{Command, KeyRange, Term};
use quorate_dst::kit::raft::Checked;
use quorate_model::Model;
use quorate_model::checkers::expected_events::WatchChecker;
use std::rc::Rc;
use std::time::Instant;

/// The revision of the first write.
const FIRST_REVISION: i64 = 2;

/// Watches all keys from the first revision to the final one, and returns the events.
pub async fn run(history: Rc<History>, first_member: usize) -> Vec<Event> {
    let (mut events, mut deadline) = (Vec::new(), None);
    for member in first_member.. {
        let _ = follow(&history, &history.url(member, true), &mut events).await;
        if let Some(last) = history.final_revision() {
            let deadline = *deadline.get_or_insert(Instant::now() + RECOVERY_TIMEOUT);
            if next_revision(&events) > last || Instant::now() > deadline {
                break;
            }
        }
        tokio::time::sleep(PAUSE_AFTER_ERROR).await;
    }
    events
}

fn next_revision(events: &[Event]) -> i64 {
    events.last().map_or(FIRST_REVISION, |event| event.kv.mod_revision + 1)
}

async fn follow(history: &History, url: &str, events: &mut Vec<Event>) -> Outcome<()> {
    let create = pb::WatchCreateRequest {
        key: all_keys().key,
        range_end: all_keys().end,
        start_revision: next_revision(events),
        prev_kv: true,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let (connection, requests) =
        (history.connect(url).await?, [pb::WatchRequest { request_union }]);
    let mut stream =
        within_timeout(connection.stream("/etcdserverpb.Watch/Watch", &requests)).await?;
    while let Some(message) = within_timeout(stream.next()).await? {
        let response = pb::WatchResponse::decode(message).expect("a watch response");
        events.extend(response.events.into_iter().map(event_from_proto));
    }
    Ok(())
}

fn event_from_proto(event: mvccpb::Event) -> Event {
    let is_put = event.r#type == mvccpb::event::EventType::Put as i32;
    Event {
        kind: if is_put { EventKind::Put } else { EventKind::Delete },
        kv: key_value_from_proto(event.kv.expect("every event has a key")),
        prev_kv: event.prev_kv.map(key_value_from_proto),
    }
}

/// Builds the model from reads of every revision, so that it owes nothing to a watch. Each revision
/// of this workload changes one key.
pub async fn rebuild_model(history: &History, newest: i64) -> Model {
    let connection = history.connect(&history.url(0, true)).await.expect("a healthy member");
    let read = async |request| range(&connection, request).await.expect("a healthy member").0.kvs;
    let (mut model, mut before) = (Model::default(), Vec::<KeyValue>::new());
    for revision in FIRST_REVISION..=newest {
        let at =
            RangeRequest { range: all_keys(), revision, serializable: true, ..Default::default() };
        let keys = read(RangeRequest { keys_only: true, ..at.clone() }).await;
        let command = match read(RangeRequest { min_mod_revision: revision, ..at }).await.pop() {
            Some(KeyValue { key, value, .. }) => {
                Command::Put(PutRequest { key, value, ..PutRequest::default() })
            }
            None => {
                let gone = before.iter().find(|old| keys.iter().all(|kv| kv.key != old.key));
                let range = KeyRange::single(gone.expect("a revision changes a key").key.clone());
                Command::DeleteRange(DeleteRangeRequest { range, prev_kv: false })
            }
        };
        assert_eq!(model.apply(&command, Term(1)).revision, revision);
        before = keys;
    }
    model
}

pub fn check(model: &Model, events: Vec<Event>) -> Checked {
    let mut checker =
        WatchChecker::new(all_keys(), Filters::default(), true, false, FIRST_REVISION);
    for event in events {
        let revision = event.kv.mod_revision;
        if revision > model.revision() {
            return Err(violation("watch-uncommitted", format!("no member has {event:?}")));
        }
        checker
            .events(model, &EventRefs { revision, events: [event].into(), picked: Picked::All })?;
    }
    checker.progress(model, model.revision())
}
