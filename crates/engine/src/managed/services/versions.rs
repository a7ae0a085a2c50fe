//! Asks the members which application versions they support, and activates one.
//!
//! A member's answer counts only for the request that asked for it, so a member that was rolled
//! back earlier is never mistaken for an upgraded one. One that is rolled back between its answer
//! and the activation stops at the log entry, with `VersionError::BinaryTooOld`.

use super::Answer;
use super::message::PeerMessage;
use crate::core::{Admission, Core};
use crate::effects::action::{AnswerOf, Token};
use crate::managed::{Command, Managed, Operation, RequestError, Stamp};
use crate::types::version::ClusterVersion;
use crate::types::{Error, GroupId, NodeId};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// Maximum number of requests that wait for answers.
const ROUNDS_MAX: usize = 64;

/// The application versions of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versions {
    /// The version that commands may use. No member can be rolled back to a binary without it.
    pub active: u32,
    /// The newest version that every member supports. It is `active` if a member does not answer.
    pub supported: u32,
    /// The `VERSION` of each member's binary, or `None` if the member did not answer. A member that
    /// has never started is not listed.
    pub members: BTreeMap<NodeId, Option<u32>>,
}

/// A request that is waiting for the members' answers.
#[derive(Debug)]
pub(super) struct Round {
    token: Token,
    /// The version to activate afterwards.
    activate: Option<u32>,
    deadline_ms: u64,
    answers: BTreeMap<NodeId, u32>,
}

pub(super) fn begin(core: &mut Core<Managed>, token: Token, activate: Option<u32>) {
    let is_full = core.extension.rounds.len() >= ROUNDS_MAX;
    let checked =
        if is_full { Err(Error::TooManyRequests) } else { core.check_open(GroupId::ROOT) };
    if let Err(error) = checked {
        return core.respond(token, Err(error.into()));
    }
    let answers = [(core.config().node, core.extension.machine_type.version)].into();
    let deadline_ms = core.now_ms() + 2 * core.config().election_ms();
    core.extension.rounds.push(Round { token, activate, deadline_ms, answers });
    review(core, true);
}

/// Records a member's answer to this process's request `token`.
pub(super) fn answered(core: &mut Core<Managed>, from: NodeId, token: u64, version: u32) {
    for round in core.extension.rounds.iter_mut().filter(|round| round.token.0 == token) {
        round.answers.insert(from, version);
    }
    review(core, false);
}

/// Ends the rounds that are complete or late. With `asks`, the others ask the silent members again.
pub(super) fn review(core: &mut Core<Managed>, asks: bool) {
    for round in std::mem::take(&mut core.extension.rounds) {
        let versions = tally(core, &round);
        let silent = versions.members.iter().filter(|(_, version)| version.is_none());
        let silent: Vec<NodeId> = silent.map(|(id, _)| *id).collect();
        if silent.is_empty() || core.now_ms() >= round.deadline_ms {
            match round.activate {
                Some(version) => activate(core, round.token, version, &versions),
                None => {
                    core.respond(round.token, Ok(AnswerOf::Extension(Answer::Versions(versions))))
                }
            }
            continue;
        }
        let ask = PeerMessage::AskVersion(core.request_id(round.token.0)).encode();
        silent.into_iter().filter(|_| asks).for_each(|to| core.send_extension(to, ask.clone()));
        core.extension.rounds.push(round);
    }
}

fn tally(core: &Core<Managed>, round: &Round) -> Versions {
    let peers = core.upgrade_status().members;
    let started = core.root().members.values().filter(|member| {
        member.incarnation.is_some()
            || peers.get(&member.id).is_some_and(|version| version.is_connected)
    });
    let members: BTreeMap<_, _> =
        started.map(|member| (member.id, round.answers.get(&member.id).copied())).collect();
    let active = core.extension.active;
    let supported = members.values().min().copied().flatten().unwrap_or(active);
    Versions { active, supported, members }
}

fn activate(core: &mut Core<Managed>, token: Token, version: u32, found: &Versions) {
    let refuse = |reason: String| Err(RequestError::VersionRefused { version, reason });
    let behind =
        found.members.iter().filter(|(_, newest)| **newest < Some(version)).map(|(id, newest)| {
            let name = core.root().names_of(&[*id].into());
            match newest {
                Some(newest) => format!("{name} supports only version {newest}"),
                None => format!("{name} does not answer"),
            }
        });
    let behind: Vec<String> = behind.collect();

    let answer = if version == found.active {
        Ok(AnswerOf::Extension(Answer::Done))
    } else if version < found.active {
        refuse(format!("version {} is active, and an activation cannot be undone", found.active))
    } else if !behind.is_empty() {
        probe("managed/activation-refused");
        refuse(behind.join(", "))
    } else if core.extension.machine_type.check(GroupId::ROOT, version).is_err() {
        refuse("this member's binary does not support it".to_string())
    } else if let Err(error) = core.check_open(GroupId::ROOT) {
        Err(error.into())
    } else if let Err(error) = core.check_version(ClusterVersion::V3) {
        Err(error.into())
    } else {
        let stamp = Stamp { version, ..super::time::stamp(core, true) };
        let command = Command { stamp, operation: Operation::Advance };
        return core.propose(GroupId::ROOT, token, &command, Admission::default());
    };
    core.respond(token, answer);
}
