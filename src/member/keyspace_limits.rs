//! Per-keyspace rate and queue limits, which keep one keyspace from slowing down the others.
//!
//! Each member enforces a keyspace's `Limits` on its own clients, before proposing. So rate and
//! watcher limits apply per member. The key and lease limits count only applied commands, so
//! requests in flight can overshoot them, just as they can overshoot the storage quota. A request
//! that exceeds a rate limit is delayed, or refused if the delay would be long. With auth enabled,
//! only authenticated requests count towards the rate limits.
//!
//! Two more limits apply to every named keyspace, whatever its settings. It gets at most a quarter
//! of each queue that the keyspaces share. And its users, roles and alarms, which the storage quota
//! does not count, may take at most `META_BYTES_MAX`.

use super::NodeHandle;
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
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Burst allowance: unused rate accumulates for at most this long.
const BURST: Duration = Duration::from_millis(100);
/// Maximum delay for a rate-limited request. Beyond it, the request is refused. The delay depends
/// only on the rates, so a slow cluster does not lengthen it.
const WAIT_MAX: Duration = Duration::from_secs(1);
const SHARE_DIVISOR: usize = 4;
const REQUESTS_MAX: usize = PENDING_PROPOSALS_MAX / SHARE_DIVISOR;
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
}

impl Default for Permits {
    fn default() -> Permits {
        Permits {
            renewals: Arc::new(Semaphore::new(RENEWALS_MAX)),
            scanning_writes: Semaphore::new(SCANNING_WRITES_MAX),
            compressing_bytes: Arc::new(Semaphore::new(WRITING_BYTES_MAX)),
            reserved_read: Arc::new(Semaphore::new(1)),
        }
    }
}

/// The rate limiters and queue permits of a named keyspace. The default keyspace has only the
/// member-wide limits.
#[derive(Debug)]
pub struct KeyspaceLimiter {
    rates: Mutex<Rates>,
    /// Limits how many of the keyspace's requests may be queued for the member's main event loop
    /// (the core) at once.
    request_permits: Arc<Semaphore>,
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
            rates: Mutex::default(),
            clients: Default::default(),
            request_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            write_permits: Arc::new(Semaphore::new(WRITING_BYTES_MAX)),
            permits: Permits::default(),
            read_permits: Arc::new(Semaphore::new(LONG_READS_MAX / SHARE_DIVISOR)),
            read_queue_permits: Arc::new(Semaphore::new(WAITING_READS_MAX)),
            refused: AtomicU64::new(refused),
            growth,
        }
    }

    pub(super) fn request_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let permit = self.request_permits.clone().try_acquire_owned();
        permit.map_err(|_| self.refuse(ApiError::TooManyRequests))
    }

    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns whether neither rate limit (requests or bytes) would delay a new request.
    pub(super) fn has_no_debt(&self, now: Mono) -> bool {
        let rates = lock(&self.rates);
        rates.requests.paid_until.max(rates.bytes.paid_until) <= now
    }

    /// Sets the limits. A change resets the token buckets.
    pub(super) fn set_limits(&self, limits: &Limits) {
        let mut rates = lock(&self.rates);
        if rates.limits != *limits {
            *rates = Rates { limits: limits.clone(), ..Rates::default() };
        }
    }

    pub(super) fn refuse(&self, error: ApiError) -> ApiError {
        self.refused.fetch_add(1, Ordering::Relaxed);
        error
    }

    fn is_reached(&self, limit: Limit, count: impl FnOnce() -> u64) -> bool {
        let most = lock(&self.rates).limits.of(limit);
        most.is_some_and(|most| count() >= most)
    }
}

#[derive(Debug, Default)]
struct Rates {
    limits: Limits,
    requests: TokenBucket,
    bytes: TokenBucket,
}

impl Rates {
    /// Charges one request and returns when it may start, or `None` if the wait would exceed
    /// `WAIT_MAX`.
    fn request(&mut self, now: Mono) -> Option<Mono> {
        let at = self.requests.paid_until.max(self.bytes.paid_until);
        let rate = self.limits.of(Limit::RequestsPerSecond);
        (at <= now + WAIT_MAX).then(|| self.requests.take(now, 1, rate).max(at))
    }

    /// Charges the bytes of a write and returns when it may start, or `None` if the wait would
    /// exceed `WAIT_MAX`.
    fn write(&mut self, now: Mono, bytes: u64) -> Option<Mono> {
        (self.bytes.paid_until <= now + WAIT_MAX).then(|| self.bytes(now, bytes))
    }

    fn bytes(&mut self, now: Mono, bytes: u64) -> Mono {
        self.bytes.take(now, bytes, self.limits.of(Limit::BytesPerSecond))
    }
}

/// A token bucket whose balance may become negative. Instead of a token count, it stores the time
/// at which the balance is back to zero.
#[derive(Debug, Default)]
struct TokenBucket {
    paid_until: Mono,
}

impl TokenBucket {
    /// Takes `amount` tokens, and returns the time at which the caller may proceed. That time
    /// depends only on the tokens that earlier callers took, so a large `amount` delays later
    /// callers but not this one.
    fn take(&mut self, now: Mono, amount: u64, per_second: Option<u64>) -> Mono {
        let Some(per_second) = per_second else { return now };
        let from = self.paid_until.0.max(now.0.saturating_sub(BURST.as_nanos() as u64));
        self.paid_until =
            Mono(from.saturating_add(amount.saturating_mul(1_000_000_000) / per_second));
        Mono(from)
    }
}

impl NodeHandle {
    pub(super) fn permits(&self) -> &Permits {
        self.limiter().map_or(&self.shared.frontend.default_permits, |limiter| &limiter.permits)
    }

    /// Waits until the keyspace's rates allow one more request.
    pub async fn pace_request(&self) -> Result<(), ApiError> {
        let Some(limiter) = self.limiter() else { return Ok(()) };
        let now = self.now();
        let at = lock(&limiter.rates).request(now);
        let at = at.ok_or_else(|| limiter.refuse(ApiError::TooManyRequests))?;
        if at > now {
            self.sleep_until(at).await;
        }
        Ok(())
    }

    /// Charges `bytes` to the keyspace's byte rate limit. Returns the time until which the caller
    /// must wait, or `None` if it need not wait.
    pub fn pace_bytes(&self, bytes: u64) -> Option<Mono> {
        let limiter = self.limiter()?;
        let now = self.now();
        Some(lock(&limiter.rates).bytes(now, bytes)).filter(|at| *at > now)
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
            return Ok(Some([writing, limiter.request_permit()?]));
        }
        // The default keyspace leaves one share of the queue to the named ones.
        let is_full =
            self.shared.waiters.waiting() >= (PENDING_PROPOSALS_MAX - REQUESTS_MAX) as u64;
        if is_full && !self.cluster_state().catalogue.groups.is_empty() {
            return Err(ApiError::TooManyRequests);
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
            && limiter.is_reached(Limit::Leases, || self.view().lease_count())
        {
            return Err(limiter.refuse(ApiError::TooManyLeases));
        }

        let limits = lock(&limiter.rates).limits.clone();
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
            let at = lock(&limiter.rates).write(now, cost).ok_or_else(too_many)?;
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
    pub fn check_watchers(&self) -> Result<(), ApiError> {
        let watchers = || lock(&self.slot.frontend.watches).limited_watcher_count() as u64;
        let full = self.limiter().filter(|limiter| limiter.is_reached(Limit::Watchers, watchers));
        full.map_or(Ok(()), |limiter| Err(limiter.refuse(ApiError::TooManyWatchers)))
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

    fn ms(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    fn rates(limit: Limit, most: u64) -> Rates {
        let mut rates = Rates::default();
        rates.limits.set(limit, most);
        rates
    }

    #[test]
    fn requests_pass_then_wait_then_are_refused_and_a_refusal_costs_nothing() {
        let mut rates = rates(Limit::RequestsPerSecond, 100);
        let let_in: Vec<Mono> = (0..1_000).filter_map(|_| rates.request(ms(5_000))).collect();
        assert_eq!(let_in, (0..=110).map(|n| ms(4_900 + 10 * n)).collect::<Vec<_>>());
        assert_eq!(rates.request(ms(5_010)), Some(ms(6_010)));
        assert_eq!(rates.request(ms(60_000)), Some(ms(59_900)), "little is saved up");
    }

    #[test]
    fn a_large_answer_leaves_at_once_and_is_paid_by_what_follows() {
        let mut rates = rates(Limit::BytesPerSecond, 1_000);
        assert_eq!(rates.bytes(ms(5_000), 3_100), ms(4_900));
        assert_eq!((rates.request(ms(6_999)), rates.write(ms(6_999), 1)), (None, None));
        assert_eq!(rates.request(ms(7_000)), Some(ms(8_000)));
        assert_eq!(rates.bytes(ms(7_000), u64::MAX), ms(8_000));
    }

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
