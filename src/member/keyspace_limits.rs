//! Per-keyspace rate and queue limits, which keep one keyspace from slowing down the others.
//!
//! Each member enforces a keyspace's `Limits` on its own clients, before proposing. So rate and
//! watcher limits apply per member. The key and lease limits count only applied commands, so
//! requests in flight can overshoot them, just as they can overshoot the storage quota. A request
//! that exceeds a rate limit is delayed, or refused if the delay would be long. With auth enabled,
//! only authenticated requests count towards the rate limits.
//!
//! At a limit, those who have used it up wait or are refused. The others get their share of a rate
//! (`clients::rates`), and a reserve of places in the queues and of watchers and leases.
//!
//! Two more limits apply to every named keyspace, whatever its settings. It gets at most a quarter
//! of each queue that the keyspaces share. And its users, roles and alarms, which the storage quota
//! does not count, may take at most `META_BYTES_MAX`.

use super::NodeHandle;
use super::clients::{Client, Holdings, Rates};
use super::growth::Growth;
use bytes::BytesMut;
use quorate_engine::io::{Mono, until};
use quorate_engine::runtime::shared::lock;
use quorate_kv::codec::command::encode_command;
use quorate_kv::mvcc::quota_cost;
use quorate_kv::types::auth::AuthCommand;
use quorate_kv::types::command::AlarmAction;
use quorate_kv::types::keyspace::{Limit, Limits};
use quorate_kv::types::limits::{
    LONG_READS_MAX, LONG_READS_WAITING_MAX, PENDING_PROPOSALS_MAX, UNCOMMITTED_BYTES_MAX,
};
use quorate_kv::types::{ApiError, Command};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

const SHARE_DIVISOR: usize = 4;
const REQUESTS_MAX: usize = PENDING_PROPOSALS_MAX / SHARE_DIVISOR;
/// Additional places for the clients that have few requests in flight.
const RESERVED_REQUESTS: usize = REQUESTS_MAX / 4;
/// Such a client's write of up to this size does not wait behind the large writes of others.
const SMALL_WRITE_BYTES: u32 = 16 << 10;
/// For how long a count of each client's watchers or leases is used. A refused client may keep asking.
const HOLDINGS_AGE_MAX: Duration = Duration::from_secs(1);
pub(super) const WAITING_READS_MAX: usize = LONG_READS_WAITING_MAX / SHARE_DIVISOR;
const WRITING_BYTES_MAX: usize = UNCOMMITTED_BYTES_MAX / SHARE_DIVISOR;

/// Maximum size of a keyspace's users, roles and alarms, enough for several thousand. Every member
/// also keeps them in memory.
const META_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of a keyspace's leases that are being renewed through this member.
const RENEWALS_MAX: usize = 65_536;
/// A request counts as at least this many renewals, which limits the number of requests.
pub(super) const RENEWAL_PERMITS_MIN: usize = 2 * RENEWALS_MAX / REQUESTS_MAX;
/// Maximum number of a keyspace's writes in flight that scan for more than a time slice.
const SCANNING_WRITES_MAX: usize = 4;

/// The permits that every keyspace has, including the default one.
#[derive(Debug)]
pub(super) struct Permits {
    pub renewals: Arc<Semaphore>,
    pub scanning_writes: Semaphore,
    /// Permits for the bytes of the writes that the long-read worker has to compress.
    pub compressing_bytes: Arc<Semaphore>,
    /// One long read, for when the member's permits are all taken.
    pub reserved_read: Arc<Semaphore>,
    /// One listing of the clients at a time, because that involves all members.
    pub client_lists: Semaphore,
}

impl Default for Permits {
    fn default() -> Permits {
        Permits {
            renewals: Arc::new(Semaphore::new(RENEWALS_MAX)),
            scanning_writes: Semaphore::new(SCANNING_WRITES_MAX),
            compressing_bytes: Arc::new(Semaphore::new(WRITING_BYTES_MAX)),
            reserved_read: Arc::new(Semaphore::new(1)),
            client_lists: Semaphore::new(1),
        }
    }
}

/// The rate limiters and queue permits of a named keyspace. The default keyspace has only the
/// member-wide limits.
#[derive(Debug)]
pub struct KeyspaceLimiter {
    limits: Mutex<Limits>,
    rates: Mutex<Rates>,
    watchers: RecentHoldings,
    leases: RecentHoldings,
    /// Limits how many of the keyspace's requests may be queued for the member's main event loop
    /// (the core) at once.
    request_permits: Arc<Semaphore>,
    reserved_permits: Arc<Semaphore>,
    /// Permits for the bytes of writes in flight.
    write_permits: Arc<Semaphore>,
    permits: Permits,
    /// Limits how many long reads of this keyspace may run at once. `read_queue_permits` limits how
    /// many may wait to start.
    pub(super) read_permits: Arc<Semaphore>,
    pub(super) read_queue_permits: Arc<Semaphore>,
    refused: AtomicU64,
    pub(super) growth: Arc<Growth>,
    pub(super) clients: super::sources::Clients,
}

impl KeyspaceLimiter {
    pub(super) fn new(refused: u64, growth: Arc<Growth>) -> KeyspaceLimiter {
        KeyspaceLimiter {
            limits: Mutex::default(),
            rates: Mutex::default(),
            watchers: Default::default(),
            leases: Default::default(),
            clients: Default::default(),
            request_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            reserved_permits: Arc::new(Semaphore::new(RESERVED_REQUESTS)),
            write_permits: Arc::new(Semaphore::new(WRITING_BYTES_MAX)),
            permits: Permits::default(),
            read_permits: Arc::new(Semaphore::new(LONG_READS_MAX / SHARE_DIVISOR)),
            read_queue_permits: Arc::new(Semaphore::new(WAITING_READS_MAX)),
            refused: AtomicU64::new(refused),
            growth,
        }
    }

    pub(super) fn request_permit(
        &self,
        client: Option<&Arc<Client>>,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        let mut permit = self.request_permits.clone().try_acquire_owned();
        if permit.is_err() && client.is_some_and(|client| client.is_light()) {
            permit = self.reserved_permits.clone().try_acquire_owned();
        }
        permit.map_err(|_| self.refuse(ApiError::TooManyRequests))
    }

    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns whether neither rate limit (requests or bytes) would delay a new request.
    pub(super) fn has_no_debt(&self, now: Mono) -> bool {
        lock(&self.rates).has_no_debt(now)
    }

    /// Sets the limits. A change resets the token buckets.
    pub(super) fn set_limits(&self, limits: &Limits) {
        if std::mem::replace(&mut *lock(&self.limits), limits.clone()) != *limits {
            let rate = |limit| limits.of(limit).unwrap_or(0);
            *lock(&self.rates) =
                Rates::new(rate(Limit::RequestsPerSecond), rate(Limit::BytesPerSecond));
        }
    }

    pub(super) fn refuse(&self, error: ApiError) -> ApiError {
        self.refused.fetch_add(1, Ordering::Relaxed);
        error
    }

    /// Returns `None` below `limit`, and otherwise whether the reserve for modest clients has a place left.
    fn reserve_at(&self, limit: Limit, count: impl FnOnce() -> u64) -> Option<bool> {
        let most = lock(&self.limits).of(limit)?;
        Some(count().checked_sub(most)? < most / 4)
    }
}

/// Who held the watchers or the leases when their limit was last reached.
#[derive(Debug, Default)]
struct RecentHoldings(tokio::sync::Mutex<Option<(Mono, Holdings)>>);

impl RecentHoldings {
    /// Returns whether the handle's client is modest. `count` is awaited if the holdings are outdated.
    async fn is_modest(
        &self,
        node: &NodeHandle,
        count: impl Future<Output = Result<Holdings, ApiError>>,
    ) -> Result<bool, ApiError> {
        let Some(client) = node.client() else { return Ok(false) };

        let mut known = self.0.lock().await;
        if known.as_ref().is_none_or(|(at, _)| node.now().since(*at) >= HOLDINGS_AGE_MAX) {
            let holdings = count.await?;
            *known = Some((node.now(), holdings));
        }
        Ok(known.as_ref().is_some_and(|(_, holdings)| holdings.is_modest(&client.author)))
    }
}

impl NodeHandle {
    pub(super) fn permits(&self) -> &Permits {
        self.limiter().map_or(&self.shared.frontend.default_permits, |limiter| &limiter.permits)
    }

    /// Waits until the client's own limits and the keyspace's rates allow one more request.
    pub async fn pace_request(&self) -> Result<(), ApiError> {
        let client = self.client().map(Arc::as_ref);
        let own =
            self.slot.frontend.client_rates.charge(client, |it| it.request(self.now(), client));
        let own = own.map_err(|()| ApiError::TooManyRequests)?;

        let shared = self.limiter().map(|limiter| {
            let at = lock(&limiter.rates).request(self.now(), client);
            at.ok_or_else(|| limiter.refuse(ApiError::TooManyRequests))
        });
        if let Some(at) = own.max(shared.transpose()?).filter(|at| *at > self.now()) {
            self.sleep_until(at).await;
        }
        Ok(())
    }

    /// Charges `bytes` for `client` to its own limits and the keyspace's byte rate. Returns the time until
    /// which the caller must wait, or `None` if it need not wait.
    pub fn pace_bytes(&self, client: Option<&Arc<Client>>, bytes: u64) -> Option<Mono> {
        let own = self.charge_own_limits(client, bytes);
        let client = client.map(Arc::as_ref);
        let shared = self.limiter().map(|it| lock(&it.rates).bytes(self.now(), client, bytes));
        own.max(shared).filter(|at| *at > self.now())
    }

    /// Like `pace_bytes`, but only for the limits that an operator has set for `client`.
    pub(crate) fn charge_own_limits(
        &self,
        client: Option<&Arc<Client>>,
        bytes: u64,
    ) -> Option<Mono> {
        let client = client.map(Arc::as_ref);
        let rates = &self.slot.frontend.client_rates;
        rates.charge(client, |it| Some(it.bytes(self.now(), client, bytes))).ok()?
    }

    fn is_light_client(&self) -> bool {
        self.client().is_some_and(|client| client.is_light())
    }

    /// Waits until no other request lists the keyspace's clients.
    pub(crate) async fn client_list_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.permits().client_lists.acquire().await.ok()
    }

    /// Applies the keyspace's limits to `command`. Hold the permits until the command is done.
    pub(crate) async fn admit(
        &self,
        has_caller: bool,
        command: &Command,
    ) -> Result<Option<[OwnedSemaphorePermit; 2]>, ApiError> {
        if command.is_key_write() && !has_caller && self.auth_enabled() {
            Box::pin(self.refuse_anonymous(command)).await?;
        }
        if let Some(limiter) = self.limiter() {
            let writing = Box::pin(self.admit_command(limiter, command)).await?;
            return Ok(Some([writing, limiter.request_permit(self.client())?]));
        }

        // The default keyspace leaves one share of the queue to the named ones, and a reserve to its own
        // light clients.
        let waiting = self.shared.waiters.waiting() as usize;
        if waiting >= PENDING_PROPOSALS_MAX - REQUESTS_MAX {
            let places = match self.cluster_state().catalogue.groups.is_empty() {
                true => PENDING_PROPOSALS_MAX - RESERVED_REQUESTS,
                false => PENDING_PROPOSALS_MAX - REQUESTS_MAX,
            };
            if waiting >= places + usize::from(self.is_light_client()) * RESERVED_REQUESTS {
                return Err(ApiError::TooManyRequests);
            }
        }
        Ok(None)
    }

    /// Gives a write without credentials the error that applying it would, so that it takes no space in
    /// the Raft log and none of the keyspace's rate.
    async fn refuse_anonymous(&self, command: &Command) -> Result<(), ApiError> {
        // Auth may just have been disabled through another member.
        self.read_barrier().await?;
        let view = self.view();
        view.refused_by_alarm(command).map_or(Ok(()), Err)?;
        view.auth().check_authenticated(None)
    }

    /// Enforces the key, lease and metadata limits on a command, then waits for the byte rate limit
    /// and for write permits.
    async fn admit_command(
        &self,
        limiter: &KeyspaceLimiter,
        command: &Command,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        if let Command::LeaseGrant { .. } = command
            && let Some(has_reserve) =
                limiter.reserve_at(Limit::Leases, || self.view().lease_count())
            && !(has_reserve && limiter.leases.is_modest(self, self.lease_holdings()).await?)
        {
            return Err(limiter.refuse(ApiError::TooManyLeases));
        }

        let limits = lock(&limiter.limits).clone();
        if let Some(keys_max) = limits.of(Limit::Keys) {
            let view = self.view();
            let state = view.clone();
            let command = command.clone();
            let new_keys = self.read_short(move || state.new_keys(&command)).await?;
            if new_keys > 0 && view.live_keys() + new_keys > keys_max {
                return Err(limiter.refuse(ApiError::TooManyKeys));
            }
        }

        let mut cost = quota_cost(command);
        let now = self.now();
        let adds_meta = adds_meta(command);
        // `quota_cost` counts only the keys, values and leases that a command adds. That cost is
        // too low for deletes, txns, and commands that add users, roles or alarms, because they
        // take space in the Raft log too. So charge such a command at least its encoded size.
        let is_paced = limits.of(Limit::BytesPerSecond).is_some();
        if adds_meta || is_paced && matches!(command, Command::Txn(_) | Command::DeleteRange(_)) {
            let mut encoded = BytesMut::new();
            encode_command(command, &mut encoded);
            cost = cost.max(encoded.len() as u64);
        }

        let too_many = || limiter.refuse(ApiError::TooManyRequests);
        if cost > 0 {
            let at = lock(&limiter.rates)
                .write(now, self.client().map(Arc::as_ref), cost)
                .ok_or_else(too_many)?;
            if at > now {
                self.sleep_until(at).await;
            }
        }

        // The check of `META_BYTES_MAX` below sees only applied commands, so commands in flight can
        // exceed that limit. To bound the excess, allow at most four commands in flight that add
        // users, roles or alarms: each takes a quarter of the write permits.
        let bytes = if adds_meta { WRITING_BYTES_MAX / SHARE_DIVISOR } else { cost as usize };
        let bytes = bytes.min(WRITING_BYTES_MAX) as u32;
        let permit = match limiter.write_permits.clone().try_acquire_many_owned(bytes) {
            Ok(permit) => permit,
            Err(_) => {
                let is_exempt = bytes <= SMALL_WRITE_BYTES && self.is_light_client();
                let bytes = if is_exempt { 0 } else { bytes };
                let permit = limiter.write_permits.clone().acquire_many_owned(bytes);
                self.wait_behind_writes(permit).await.ok_or_else(too_many)?
            }
        };

        if adds_meta && self.view().meta_bytes() + cost > META_BYTES_MAX {
            return Err(limiter.refuse(ApiError::TooManyUsers));
        }
        Ok(permit)
    }

    /// Waits for a permit that earlier writes hold. They have the request timeout to finish, so a
    /// shorter wait would refuse writes merely because the cluster is slow.
    pub(super) async fn wait_behind_writes<P>(
        &self,
        permit: impl Future<Output = Result<P, AcquireError>>,
    ) -> Option<P> {
        let deadline = self.now() + self.request_timeout();
        until(&**self.clock(), deadline, permit).await?.ok()
    }

    /// Fails if the keyspace has reached its watcher limit on this member.
    pub async fn check_watchers(&self) -> Result<(), ApiError> {
        let Some(limiter) = self.limiter() else { return Ok(()) };
        let watches = || lock(&self.slot.frontend.watches);
        let count = || watches().limited_watcher_count() as u64;
        let Some(has_reserve) = limiter.reserve_at(Limit::Watchers, count) else { return Ok(()) };

        let holdings = async {
            let mut holdings = Holdings::default();
            for (client, count) in watches().watchers_by_client() {
                holdings.add(&client.author, count);
            }
            Ok(holdings)
        };
        if has_reserve && limiter.watchers.is_modest(self, holdings).await? {
            return Ok(());
        }
        Err(limiter.refuse(ApiError::TooManyWatchers))
    }

    /// Counts the keyspace's leases by the client that they were granted to.
    pub(crate) async fn lease_holdings(&self) -> Result<Holdings, ApiError> {
        let (authors, _permit) = self.leases_of(self.view(), |lease| lease.author.clone()).await?;

        let mut holdings = Holdings::default();
        for same in authors.chunk_by(|a, b| a == b) {
            holdings.add(&same[0], same.len() as u64);
        }
        Ok(holdings)
    }
}

fn adds_meta(command: &Command) -> bool {
    use AuthCommand::{RoleAdd, RoleGrantPermission, UserAdd, UserChangePassword, UserGrantRole};
    match command {
        Command::Alarm(alarm) => alarm.action == AlarmAction::Activate,
        Command::Auth(auth) => matches!(
            auth,
            UserAdd { .. }
                | UserChangePassword { .. }
                | UserGrantRole { .. }
                | RoleAdd { .. }
                | RoleGrantPermission { .. }
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_gets_a_quarter_of_the_writes_and_long_reads() {
        let limiter = KeyspaceLimiter::new(0, Arc::default());
        for (permits, of_member) in [
            (&limiter.request_permits, PENDING_PROPOSALS_MAX),
            (&limiter.write_permits, UNCOMMITTED_BYTES_MAX),
            (&limiter.read_permits, LONG_READS_MAX),
            (&limiter.read_queue_permits, LONG_READS_WAITING_MAX),
        ] {
            assert_eq!(permits.available_permits(), of_member / 4);
        }
    }
}
