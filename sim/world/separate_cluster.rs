//! Requests to a separate cluster of etcd members.

use crate::world::methods::*;
use quorate::kv::Action;
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::auth::{Caller, ROOT};
use quorate::kv::types::command::PutRequest;
use quorate::kv::types::{Command, GroupId};
use quorate_dst::kit::raft::Violation;
use quorate_engine::core::action::RequestResult;

pub type SideCluster = quorate_dst::world::cluster::Cluster<Keyspace>;

pub fn put(key: &'static str, value: &'static [u8]) -> Command {
    Command::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
}

/// Proposes `command` through member `m`. A restored state may have auth enabled, so it acts as root.
pub fn write(
    cluster: &mut SideCluster,
    m: usize,
    group: GroupId,
    command: Command,
) -> Result<RequestResult<Keyspace>, Violation> {
    let auth = cluster.live(m).auth(group).filter(|auth| auth.is_enabled());
    let caller = auth.map(|auth| Caller { user: ROOT.to_owned(), auth_revision: auth.revision() });
    cluster.request(m, |token| Action::Propose {
        group,
        token,
        command: quorate::kv::Request { caller, origin: None, command },
    })
}
