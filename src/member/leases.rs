//! Renews, inspects and lists a keyspace's leases, however many they are.

use super::NodeHandle;
use super::handle::LeaseTtl;
use super::keyspace_limits::RENEWAL_PERMITS_MIN;
use super::long_reads::{ReadPermit, slice_steps};
use super::time_slice::TimeSlice;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_engine::types::version::ClusterVersion;
use quorate_kv::auth::Need;
use quorate_kv::mvcc::{KeyspaceView, LeaseInfo, LeaseKeysRead, ReadError};
use quorate_kv::types::auth::Caller;
use quorate_kv::types::limits::RENEWAL_BATCH_MAX;
use quorate_kv::types::{ApiError, LeaseId};
use quorate_kv::{Action, Answer, KvAction, KvAnswer};
use quorate_raft::buggify;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum number of requests to the core that one call of `renew` has at a time.
const REQUESTS_MAX: usize = 2_048;

impl NodeHandle {
    /// Renews a lease at the leader. Returns its TTL in seconds, or 0 if the lease is unknown or
    /// expired.
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<i64, ApiError> {
        Ok(self.renew_batch([lease].into()).await?[0])
    }

    /// Like `keep_alive` for each of `leases`, all at once.
    pub(crate) async fn renew(&self, leases: &[LeaseId]) -> Result<Vec<i64>, ApiError> {
        let size = if self.cluster_state().version >= ClusterVersion::V4 {
            buggify::limit("renewal-batch", RENEWAL_BATCH_MAX, 2)
        } else {
            1
        };
        let batches: Vec<Arc<[LeaseId]>> = leases.chunks(size).map(Arc::from).collect();
        let requests = stream::iter(batches).map(|batch| self.renew_batch(batch));
        requests.buffered(REQUESTS_MAX).try_concat().await
    }

    async fn renew_batch(&self, leases: Arc<[LeaseId]>) -> Result<Vec<i64>, ApiError> {
        // Renewals have their own permits, so that no other request can crowd them out.
        let count = leases.len().max(RENEWAL_PERMITS_MIN) as u32;
        let permit = self.permits().renewals.clone().acquire_many_owned(count).await;
        let group = self.group();
        let action = move |token| Action::Extension(KvAction::Renew { group, token, leases });
        let ttls = match self.request_holding(permit, action).await? {
            Answer::Extension(KvAnswer::KeptAlive { ttl_seconds }) => vec![ttl_seconds],
            Answer::Extension(KvAnswer::Renewed(ttls)) => ttls,
            other => unreachable!("a keepalive was answered with {other:?}"),
        };
        let renewed = ttls.iter().filter(|ttl| **ttl > 0).count() as u64;
        self.shared.frontend.metrics.leases_renewed.fetch_add(renewed, Ordering::Relaxed);
        Ok(ttls)
    }

    /// Returns the lease's granted and remaining TTL according to the leader.
    pub async fn lease_time_to_live(&self, lease: LeaseId) -> Result<LeaseTtl, ApiError> {
        let group = self.slot.group;
        match self
            .request(|token| {
                Action::Extension(KvAction::Lease { group, token, lease, renew: false })
            })
            .await?
        {
            Answer::Extension(KvAnswer::LeaseTtl { granted_seconds, remaining_seconds }) => {
                Ok(LeaseTtl { ttl: remaining_seconds, granted: granted_seconds })
            }
            other => unreachable!("a TTL question was answered with {other:?}"),
        }
    }

    /// Returns the position of the first lease to whose keys `caller` lacks the access `need`, with the
    /// error for it.
    pub(crate) async fn first_refused(
        &self,
        view: &KeyspaceView,
        caller: Option<Caller>,
        need: Need,
        leases: &[LeaseId],
    ) -> Option<(usize, ApiError)> {
        // An administrator may use every lease.
        view.auth().check_admin(caller.as_ref()).err()?;

        let caller = caller.map(Arc::new);
        let mut time_slice = TimeSlice::begin(self);
        let mut sorted = leases.to_vec();
        sorted.sort_unstable_by_key(|lease| lease.0 as u64);
        sorted.dedup();

        let mut refused = BTreeMap::new();
        for part in sorted.chunks(slice_steps()).map(Vec::from) {
            let view = view.clone();
            let caller = caller.clone();
            match self.read_short(move || view.refused_leases(caller.as_deref(), need, &part)).await
            {
                Ok(found) => refused.extend(found),
                Err(error) => return Some((0, error)),
            }
            time_slice.yield_if_over(self).await;
        }

        leases
            .iter()
            .enumerate()
            .find_map(|(position, lease)| Some((position, refused.remove(lease)?)))
    }

    /// Lists the keys of a lease. A long list shares the memory limit of sorted ranges.
    pub(crate) async fn keys_of(
        &self,
        view: KeyspaceView,
        lease: LeaseId,
    ) -> Result<Vec<Bytes>, ApiError> {
        let first_slice = move || {
            let mut read = view.read_lease_keys(lease)?;
            let keys = read.advance(slice_steps())?;
            // Many reads may wait for a permit, so an unfinished one keeps no keys.
            Ok::<_, ReadError>(keys.ok_or(view.read_lease_keys(lease)?))
        };
        let mut read: LeaseKeysRead = match self.read_short(first_slice).await? {
            Ok(keys) => return Ok(keys),
            Err(read) => read,
        };

        let mut permit = self.acquire_read_permit().await?;
        let mut slice = move || {
            permit.set_order_bytes(read.held_bytes)?;
            Ok(read.advance(slice_steps())?)
        };
        let keys = self.run_in_slices(move || slice().transpose()).await?;
        keys.map_err(|error| self.read_failed(error))
    }

    /// Lists what `select` takes from each lease, in the order of their IDs. A long list comes with a
    /// permit, which accounts for its memory.
    pub(crate) async fn leases_of<T: Ord + Send + 'static>(
        &self,
        view: KeyspaceView,
        select: fn(&LeaseInfo) -> T,
    ) -> Result<(Vec<T>, Option<ReadPermit>), ApiError> {
        let count = view.lease_count() as usize;
        if count <= slice_steps() {
            let leases = self.read_short(move || view.leases()).await?;
            return Ok((leases.iter().map(select).collect(), None));
        }

        let mut permit = self.acquire_read_permit().await?;
        permit.set_order_bytes(count * size_of::<T>())?;
        let mut listed = Vec::with_capacity(count);
        let mut last = None;
        let mut slice = move || {
            let page = view.leases_after(last, slice_steps())?;
            listed.extend(page.iter().map(select));
            last = page.last().map(|lease| lease.id);
            Ok(page.is_empty().then(|| {
                listed.sort();
                std::mem::take(&mut listed)
            }))
        };

        let listed = self.run_in_slices(move || slice().transpose()).await?;
        Ok((listed.map_err(|error| self.read_failed(error))?, Some(permit)))
    }
}
