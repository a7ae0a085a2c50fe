//! What `keyspace restore` and `keyspace clone` make of a keyspace.

use super::{Lease, Model};
use quorate_kv::types::LeaseId;
use std::collections::BTreeMap;

impl Model {
    /// Returns the keyspace that results from restoring this one to revision `until`, and then
    /// bumping its revision by `skipped`. Leases and users have no history, so they keep their
    /// newest state. `recreated` has the TTLs of the ended leases that the restore grants again.
    pub fn restored(&self, until: i64, skipped: i64, recreated: &BTreeMap<LeaseId, i64>) -> Model {
        let mut model = self.clone();
        model.revision = until;
        model.events.truncate(until as usize - 1);
        model.keys.values_mut().for_each(|versions| versions.retain(|it| it.main <= until));
        model.alarms.clear();
        model.users.forget_tokens();
        let ttls = self.lease_ttls().chain(recreated.iter().map(|(id, ttl)| (*id, *ttl)));
        let lease = |(id, ttl)| {
            let keys = self.lease_keys_at(id, until).into_iter().collect();
            (id, Lease { ttl, keys, ..Lease::default() })
        };
        model.leases = ttls.map(lease).collect();
        model.rebase(skipped);
        model
    }
}
