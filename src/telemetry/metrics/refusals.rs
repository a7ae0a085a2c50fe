//! The metrics of refused peer connections.

use super::{Page, Type};
use quorate_engine::transport::{Refusal, RefusedBy};
use quorate_kv::types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A refused member dials again within 2 s, which leaves 8 s for the round trips of its handshake.
/// A slower one only clears the gauge until it arrives.
const RECENT: Duration = Duration::from_secs(10);

pub fn write(
    page: &mut Page,
    refusals: &BTreeMap<(NodeId, RefusedBy), Refusal>,
    since_unknown_call: Option<Duration>,
) {
    let help = "1 if this member has refused a peer connection from a member that it does not know \
                in the last 10 seconds, otherwise 0.";
    let is_called = since_unknown_call.is_some_and(|since| since < RECENT);
    page.one("quorate_peer_unknown_caller", Type::Gauge, help, u8::from(is_called));
    let name = "quorate_peer_refused";
    let help = "1 for each peer that has not connected since a handshake with it was refused, by \
                this member (local) or by the peer (remote). The reason is cluster_id, \
                data_directory, diverged, duplicate, forked, identity, initial_state, older_copy, \
                removed, unknown_member, version or wrong_member. With diverged and older_copy, \
                the refusing side describes itself.";
    page.family(name, Type::Gauge, help);
    for ((peer, by), refusal) in refusals {
        let by = if *by == RefusedBy::Us { "local" } else { "remote" };
        page.value(
            name,
            &[("Remote", &peer.to_string()), ("by", by), ("reason", reason(refusal))],
            1,
        );
    }
    let name = "quorate_peer_initial_state_mismatch";
    let help = "1 for each peer that was bootstrapped from different data than this member, for \
                example because the two were restored from different snapshots. This member \
                refuses to connect to such peers.";
    page.family(name, Type::Gauge, help);
    for ((peer, _), refusal) in refusals {
        if matches!(refusal, Refusal::InitialStateMismatch { .. }) {
            page.value(name, &[("Remote", &peer.to_string())], 1);
        }
    }
}

pub(crate) fn write_duplicates(page: &mut Page, peers: &[NodeId]) {
    let name = "quorate_peer_duplicate";
    let help = "1 for each peer under whose ID a second process has called in the last minute.";
    page.family(name, Type::Gauge, help);
    for peer in peers {
        page.value(name, &[("Remote", &peer.to_string())], 1);
    }
}

fn reason(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::ClusterIdMismatch { .. } => "cluster_id",
        Refusal::IncarnationMismatch { .. } => "data_directory",
        Refusal::Unproven { .. } | Refusal::NotMet { .. } => "identity",
        Refusal::InitialStateMismatch { .. } => "initial_state",
        Refusal::RemovedMember { .. } => "removed",
        Refusal::UnknownMember { .. } => "unknown_member",
        Refusal::Duplicate { .. } => "duplicate",
        Refusal::OlderCopy { .. } => "older_copy",
        Refusal::Forked { .. } => "forked",
        Refusal::Diverged { .. } => "diverged",
        Refusal::Version { .. } => "version",
        Refusal::WrongMember { .. } | Refusal::OwnId { .. } => "wrong_member",
    }
}
