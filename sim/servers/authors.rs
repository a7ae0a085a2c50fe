//! Remembers which client wrote each revision, to compare that with the origins that the members report.

use super::checker::Response;
use crate::checkers::invariants::control::control;
use quorate::api::proto::quorate as own;
use quorate::kv::types::GroupId;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;

/// What is known of a write's author when the call begins.
#[derive(Clone, Debug)]
pub struct Writer {
    pub user: &'static str,
    pub address: Option<String>,
    /// Without auth, no member knows the user.
    pub has_auth: bool,
}

#[derive(Default)]
pub struct Authors {
    pub writers: BTreeMap<GroupId, BTreeMap<i64, Writer>>,
    /// Whether every member has reached the cluster version from which on authors are recorded.
    pub are_recorded: bool,
}

impl Writer {
    pub fn check(&self, revision: i64, origin: Option<&own::Origin>) -> Checked {
        let is_right = origin.is_some_and(|origin| {
            (origin.user == self.user || origin.user.is_empty() && !self.has_auth)
                && self
                    .address
                    .as_ref()
                    .map_or(!origin.address.is_empty(), |it| *it == origin.address)
                && origin.time_ms > 0
        });
        ensure!(
            is_right,
            "wrong-author",
            "revision {revision} was written by {self:?}, but its origin is {origin:?}"
        );
        Ok(())
    }
}

impl Authors {
    pub fn wrote(&mut self, group: GroupId, response: &Response, writer: Option<Writer>) {
        let is_new = match response {
            Response::Put(_) => true,
            Response::Delete(response) => response.deleted > 0,
            _ => false,
        };
        let revision = response.header().filter(|_| is_new).map(|header| header.revision);
        self.writers.entry(group).or_default().extend(revision.zip(writer));
    }

    /// Expects a clone to have the authors of its source, up to the revision `last`.
    pub fn copy(&mut self, source: GroupId, clone: GroupId, last: i64) {
        let mut writers = self.writers.get(&source).cloned().unwrap_or_default();
        writers.retain(|revision, _| *revision <= last);
        self.writers.insert(clone, writers);
    }
}

/// Checker self-test.
pub fn self_check() {
    control("wrong-author", |corrupt| {
        let writer = Writer { user: "app", address: Some("10.9.0.1:2".into()), has_auth: true };
        let address = if corrupt { "10.0.0.1:2380" } else { "10.9.0.1:2" }.to_string();
        writer.check(
            2,
            Some(&own::Origin { time_ms: 1, user: "app".into(), address, ..Default::default() }),
        )
    });
}
