//! The calls of a burst, which all concern one key and the client's newest lease.

use super::Client;
use crate::checkers::call::Call;
use crate::plan::Plan;
use quorate::kv::types::command::{DeleteRangeRequest, PutRequest, RangeRequest};
use quorate::kv::types::{Command, GroupId, KeyRange, LeaseId};
use quorate_dst::world::CallKind;
use quorate_raft::types::prng::Prng;

impl Client {
    pub fn racing_call(&self, plan: &Plan, group: GroupId, kind: CallKind, mut rng: Prng) -> Call {
        let (key, value) = (plan.key(true, 0), format!("{:016x}", rng.next_u64()).into());
        let range = KeyRange::single(key.clone());
        let put = |lease| Command::Put(PutRequest { key, value, lease, ..PutRequest::default() });
        let lease = self.memory.get(&group).and_then(|memory| memory.leases.last().copied());
        match (kind, rng.below(8), lease) {
            (CallKind::Write, 0, _) => {
                Call::Write(Command::DeleteRange(DeleteRangeRequest { range, prev_kv: true }))
            }
            (CallKind::Write, 1, Some(id)) => {
                Call::Write(Command::LeaseRevoke { ids: vec![id], leader: None })
            }
            (CallKind::Write, 2 | 3, Some(id)) => Call::Write(put(id)),
            (CallKind::Write, ..) => Call::Write(put(LeaseId::NONE)),
            (_, 0..=2, Some(id)) => Call::KeepAlive(id),
            (_, 3, Some(id)) => Call::LeaseTtl(id),
            _ => Call::Range(RangeRequest { range, ..RangeRequest::default() }),
        }
    }
}
