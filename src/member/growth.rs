//! Limits the growth that the size of a request does not show.
//!
//! The quota counts compressed data, but snapshots, backups, hashes and clients get it uncompressed.
//! So a keyspace's uncompressed size is limited too, to a multiple of its quota.
//!
//! A put with `ignore_value` stores the key's value again. The core, which checks the quota, cannot
//! read that value, so it is measured here. Only a few such rewrites are in flight at a time, because
//! none of them sees the growth of the others. The same holds for keys that could share a very long prefix.

use super::{NodeHandle, Shared};
use bytes::Bytes;
use quorate_engine::apply::Pressure;
use quorate_engine::core::quota::fits;
use quorate_engine::runtime::shared::lock;
use quorate_kv::mvcc::{KeyspaceView, long_keys, quota_cost, rewritten_keys};
use quorate_kv::types::limits::UNCOMPRESSED_QUOTAS_MAX;
use quorate_kv::types::{ApiError, Command, GroupId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of a keyspace's values that are being rewritten through this member. A txn with
/// more runs alone.
const REWRITES_MAX: usize = 64;
/// A rewrite of at most this size is left to the core, which raises NOSPACE as etcd does.
const UNCHECKED_BYTES: u64 = 64 << 10;

/// What a member tracks of one keyspace's growth.
#[derive(Debug)]
pub(super) struct Growth {
    /// A named keyspace's uncompressed size and its own quota.
    uncompressed_bytes: AtomicU64,
    quota_bytes: AtomicU64,
    rewrites: Semaphore,
}

impl Default for Growth {
    fn default() -> Growth {
        Growth {
            uncompressed_bytes: 0.into(),
            quota_bytes: 0.into(),
            rewrites: Semaphore::new(REWRITES_MAX),
        }
    }
}

impl Growth {
    pub fn set_size(&self, view: &KeyspaceView) {
        self.uncompressed_bytes.store(view.uncompressed_bytes(), Ordering::Relaxed);
    }
    pub fn set_quota(&self, bytes: u64) {
        self.quota_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// The `Growth` of every keyspace on a member, including those that are evicted from memory.
#[derive(Debug, Default)]
pub(super) struct Growths {
    default: Growth,
    named: Mutex<BTreeMap<GroupId, Arc<Growth>>>,
}

/// Returns the `Growth` of a named keyspace that is being opened, and forgets destroyed keyspaces.
pub(super) fn open(shared: &Shared, group: GroupId, view: &KeyspaceView) -> Arc<Growth> {
    let mut named = lock(&shared.frontend.growths.named);
    // The caller holds the lock on all slots, so do not wait for another lock.
    if let Ok(root) = shared.root.try_lock()
        && named.len() > 2 * root.catalogue.groups.len()
    {
        named.retain(|group, growth| {
            Arc::strong_count(growth) > 1 || root.catalogue.groups.contains_key(group)
        });
    }
    let growth = named.entry(group).or_default();
    growth.set_size(view);
    growth.clone()
}

/// Why a write may not be proposed.
pub(crate) enum Refusal {
    Other(ApiError),
    /// A new key would share more than `SHARED_PREFIX_BYTES_MAX` with another.
    SharedPrefix,
    /// A txn would scan the same keys too often (see `Scans`).
    TooCostly,
    /// The keyspace's uncompressed size would be `bytes`.
    Uncompressed {
        bytes: u64,
        limit: u64,
    },
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Refusal {
        Refusal::Other(error)
    }
}

impl NodeHandle {
    fn growth(&self) -> &Growth {
        self.limiter().map_or(&self.shared.frontend.growths.default, |limiter| &limiter.growth)
    }

    /// Returns the uncompressed size of a named keyspace, without loading it into memory.
    pub(crate) fn uncompressed_bytes_of(&self, group: GroupId) -> u64 {
        let named = lock(&self.shared.frontend.growths.named);
        named.get(&group).map_or(0, |growth| growth.uncompressed_bytes.load(Ordering::Relaxed))
    }

    /// Returns the limit on the uncompressed size of a keyspace with the quota `own`; 0 means none.
    pub(crate) fn uncompressed_limit(&self, own: u64) -> u64 {
        let quotas = [own, self.shared.frontend.quota_bytes].into_iter().filter(|bytes| *bytes > 0);
        quotas.min().unwrap_or(0).saturating_mul(UNCOMPRESSED_QUOTAS_MAX)
    }

    /// Checks that the keyspace may grow by what `command` expands to. Keep the returned permit until
    /// the command is applied.
    pub(crate) async fn admit_growth(
        &self,
        has_caller: bool,
        command: &Command,
    ) -> Result<Option<SemaphorePermit<'_>>, Refusal> {
        let mut cost = quota_cost(command);
        let mut permit = None;
        // Applying refuses an unauthenticated write, whose sender must not learn any size.
        if cost == 0 || !has_caller && self.auth_enabled() {
            return Ok(None);
        }

        let rewritten = rewritten_keys(command);
        let long = long_keys(command);
        if !rewritten.is_empty() || !long.is_empty() {
            let (held, bytes) = Box::pin(self.admit_keys(rewritten, long)).await?;
            permit = Some(held);
            cost = cost.saturating_add(bytes);
        }

        let limit = self.uncompressed_limit(self.growth().quota_bytes.load(Ordering::Relaxed));
        let (stored, bytes) = {
            let view = lock(&self.slot.view);
            (view.bytes(), view.uncompressed_bytes())
        };
        // The core refuses a write that also exceeds the quota, with etcd's error and alarm.
        let exceeds_quota = || !fits(quota_cost(command), stored, limit / UNCOMPRESSED_QUOTAS_MAX);
        if bytes == stored || fits(cost, bytes, limit) || exceeds_quota() {
            return Ok(permit);
        }

        if let Some(limiter) = self.limiter() {
            limiter.refuse(ApiError::NoSpace);
        }
        Err(Refusal::Uncompressed { bytes: bytes.saturating_add(cost), limit })
    }

    /// Checks that the quotas and the disk have space for another copy of the values of `keys`, and
    /// that the key index can take the `long` keys. Returns the values' uncompressed size.
    async fn admit_keys(
        &self,
        mut keys: Vec<Bytes>,
        long: Vec<Bytes>,
    ) -> Result<(SemaphorePermit<'_>, u64), Refusal> {
        let permits = if long.is_empty() { keys.len().min(REWRITES_MAX) } else { REWRITES_MAX };
        let permit = self.growth().rewrites.acquire_many(permits as u32);
        let permit = self.wait_behind_writes(permit).await.ok_or(ApiError::TooManyRequests)?;
        if permits > 1 {
            // An earlier txn may still be running, although its request has ended.
            self.read_barrier().await?;
        }

        let view = self.view();
        let mut sum = (0_u64, 0_u64);
        let measured = self.run_in_slices(move || {
            let Some(key) = keys.pop() else {
                return Some(view.would_share_long_prefix(&long).map(|shares| (sum, shares)));
            };
            let add = |(stored, whole)| sum = (sum.0 + stored, sum.1.saturating_add(whole));
            view.version_bytes(key).map(add).err().map(Err)
        });
        let ((stored, uncompressed), shares_prefix) =
            measured.await?.map_err(|error| self.read_failed(error.into()))?;
        if shares_prefix {
            return Err(Refusal::SharedPrefix);
        }

        let pressure = *lock(&self.shared.pressure);
        let quotas =
            [self.shared.frontend.quota_bytes, self.growth().quota_bytes.load(Ordering::Relaxed)];
        if !can_rewrite(stored, &self.view(), pressure, quotas) {
            return Err(ApiError::NoSpace.into());
        }
        Ok((permit, uncompressed))
    }
}

/// Returns whether `bytes` of values may be stored again, under the quotas of the member and of the
/// keyspace.
fn can_rewrite(
    bytes: u64,
    view: &KeyspaceView,
    pressure: Pressure,
    [member, keyspace]: [u64; 2],
) -> bool {
    bytes <= UNCHECKED_BYTES
        || fits(bytes, pressure.in_use_bytes, member)
            && fits(bytes, view.bytes(), keyspace)
            && bytes <= pressure.free_bytes / 2
}

/// Like the check of rewrites in `admit_growth`, for the simulator's synchronous members.
#[cfg(feature = "inside")]
pub fn admits_rewrites(
    command: &Command,
    view: &KeyspaceView,
    pressure: Pressure,
    quota_bytes: u64,
) -> Result<bool, quorate_kv::types::StorageError> {
    let sizes =
        rewritten_keys(command).into_iter().map(|key| view.version_bytes(key).map(|sizes| sizes.0));
    Ok(can_rewrite(sizes.sum::<Result<u64, _>>()?, view, pressure, [quota_bytes, 0]))
}
