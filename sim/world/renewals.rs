//! Sends a client's renewal to the core in a batch, as the API does for the renewals that arrive on
//! one stream together. Each lease of the batch is checked as if it had been renewed alone.

use super::World;
use crate::checkers::call::{Answer, CallId};
use quorate::kv::types::limits::RENEWAL_BATCH_MAX;
use quorate::kv::types::{GroupId, LeaseId};
use quorate::kv::{Action, KvAction};
use quorate_dst::kit::raft::Checked;
use quorate_engine::core::action::Token;

/// In runs with long renewals, one call in this many names the keyspace's other leases too.
const LONG_ONE_IN: u64 = 4;
/// The position of the client's own lease in a batch.
const OWN: usize = 1;

#[easy_ext::ext(RenewalsExt)]
pub(crate) impl World {
    fn renew_in_batch(&mut self, m: usize, call: CallId, group: GroupId, own: LeaseId) -> Checked {
        // No lease has the default ID.
        let mut leases = vec![LeaseId::default(), own, own];
        if self.app.plan.has_long_renewals && call.is_multiple_of(LONG_ONE_IN) {
            leases.extend(self.app.history.model(group).lease_ids());
            leases.truncate(RENEWAL_BATCH_MAX);
        }

        self.app.frontend(m).renewals.insert(call, leases.clone());
        let renew = KvAction::Renew { group, token: Token(call), leases: leases.into() };
        self.act(m, Action::Extension(renew))
    }

    fn batch_renewed(&mut self, call: CallId, leases: &[LeaseId], ttls: &[i64]) -> Checked {
        let ttl_seconds = ttls[OWN];
        assert_eq!(ttls.len(), leases.len(), "each lease of a batch gets a TTL");
        assert_eq!(ttls[..3], [0, ttl_seconds, ttl_seconds], "the TTLs of a batch");

        for (id, ttl_seconds) in leases.iter().zip(ttls).skip(3) {
            self.app.history.renewed_with(self.now_us, call, *id, *ttl_seconds)?;
        }
        self.answer(call, Answer::KeptAlive { ttl_seconds });
        Ok(())
    }
}
