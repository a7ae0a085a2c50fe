//! Checker self-tests for the watchers of the `servers` tier.

use super::Watcher;
use crate::checkers::invariants::control::control;
use crate::checkers::model::Model;
use quorate::api::proto::{etcdserverpb as pb, mvccpb};
use quorate::kv::types::command::PutRequest;
use quorate::kv::types::{Command, KeyRange, Term};
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::AtomicI64;

/// Returns a model in which one key is written at revisions 2 and 3.
fn model() -> Model {
    let mut model = Model::default();
    for value in ["a", "b"] {
        let put = PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() };
        model.apply(&Command::Put(put), Term(1)).reply.expect("the put succeeds");
    }
    model
}

/// Checks a response with header `revision` and events at the revisions in `events`, for a watcher
/// that has received everything up to `done`.
fn check_against_model(done: i64, revision: i64, events: &[i64]) -> Checked {
    let (range, done) = (KeyRange::single("k"), AtomicI64::new(done));
    let watcher = Watcher { range, done, ..Watcher::default() };
    let event = |at: &i64| mvccpb::Event {
        kv: Some(mvccpb::KeyValue {
            key: "k".into(),
            value: ["a", "b"][*at as usize - 2].into(),
            create_revision: 2,
            mod_revision: *at,
            version: *at - 1,
            ..Default::default()
        }),
        ..Default::default()
    };
    let response = pb::WatchResponse {
        header: Some(pb::ResponseHeader { revision, ..Default::default() }),
        events: events.iter().map(event).collect(),
        ..Default::default()
    };
    watcher.check_against_model(&model(), 0, &response).map(drop)
}

pub fn self_check() {
    control("watch-future", |corrupt| check_against_model(3, if corrupt { 4 } else { 3 }, &[]));
    control("watch-gap", |corrupt| check_against_model(if corrupt { 2 } else { 3 }, 3, &[]));
    control("watch-events", |corrupt| {
        check_against_model(1, 3, if corrupt { &[3] } else { &[2, 3] })
    });
    control("watch-order", |corrupt| {
        check_against_model(1, 3, if corrupt { &[3, 2] } else { &[2, 3] })
    });
}
