//! Rate limits that clients share fairly.
//!
//! A request starts when the shared bucket allows it, or earlier if its client is within its own share of
//! the rate. Either way it is charged to both, so that those who take more than their share wait for it.
//! The rate is divided among the active identities first, and then among each one's connections. Opening
//! more connections thus takes nothing from another user or host.

use super::{Client, ConnectionId};
use bytes::Bytes;
use quorate_engine::io::Mono;
use quorate_engine::runtime::shared::lock;
use quorate_kv::types::audit::ClientLimit;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Burst allowance: unused rate accumulates for at most this long.
const BURST: Duration = Duration::from_millis(100);
/// Maximum delay for a rate-limited request. Beyond it, the request is refused. The delay depends
/// only on the rates, so a slow cluster does not lengthen it.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// An identity's connections have one share together for this many requests each. Otherwise a client
/// could get a fresh share for every request.
const FIRST_REQUESTS: u64 = 4;

const REQUESTS: usize = 0;
const BYTES: usize = 1;

/// A token bucket whose balance may become negative. Instead of a token count, it stores the time
/// at which the balance is back to zero.
#[derive(Clone, Copy, Debug, Default)]
struct TokenBucket {
    paid_until: Mono,
}

impl TokenBucket {
    /// Returns when the next caller may proceed. That depends only on the tokens that earlier callers
    /// took, so a large amount delays later callers but not its own.
    fn free_at(&self, now: Mono) -> Mono {
        Mono(self.paid_until.0.max(now.0.saturating_sub(BURST.as_nanos() as u64)))
    }

    fn take(&mut self, now: Mono, amount: u64, per_second: u64) {
        let nanos = amount.saturating_mul(1_000_000_000) / per_second;
        self.paid_until = Mono(self.free_at(now).0.saturating_add(nanos));
    }
}

/// The buckets for `REQUESTS` and `BYTES`.
type Buckets = [TokenBucket; 2];

#[derive(Debug, Default)]
pub struct Rates {
    /// For `REQUESTS` and `BYTES`. 0 means unlimited.
    per_second: [u64; 2],
    shared: Buckets,
    /// The buckets of the active clients, by identity and by connection.
    shares: BTreeMap<Bytes, BTreeMap<Option<ConnectionId>, Buckets>>,
    swept: Mono,
}

fn share_of(client: &Client) -> (&Bytes, Option<ConnectionId>) {
    let is_established = lock(&client.load).requests() > FIRST_REQUESTS;
    (&client.author.identity, is_established.then_some(client.connection_id))
}

impl Rates {
    pub fn new(requests_per_second: u64, bytes_per_second: u64) -> Rates {
        Rates { per_second: [requests_per_second, bytes_per_second], ..Rates::default() }
    }

    /// Returns whether no new request would be delayed.
    pub fn has_no_debt(&self, now: Mono) -> bool {
        self.shared.iter().all(|bucket| bucket.paid_until <= now)
    }

    /// Charges one request and returns when it may start, or `None` if the wait would be too long.
    pub fn request(&mut self, now: Mono, client: Option<&Client>) -> Option<Mono> {
        let at = self.free_at(now, client, &[REQUESTS, BYTES]);
        (at <= now + WAIT_MAX).then(|| self.charge(now, client, REQUESTS, 1)).map(|()| at)
    }

    /// Like `request`, for the bytes of a write.
    pub fn write(&mut self, now: Mono, client: Option<&Client>, bytes: u64) -> Option<Mono> {
        let at = self.free_at(now, client, &[BYTES]);
        (at <= now + WAIT_MAX).then(|| self.charge(now, client, BYTES, bytes)).map(|()| at)
    }

    /// Charges bytes that cannot be refused, and returns when they may be sent.
    pub fn bytes(&mut self, now: Mono, client: Option<&Client>, bytes: u64) -> Mono {
        let at = self.free_at(now, client, &[BYTES]);
        self.charge(now, client, BYTES, bytes);
        at
    }

    fn free_at(&self, now: Mono, client: Option<&Client>, kinds: &[usize]) -> Mono {
        let latest = |buckets: &Buckets| {
            kinds.iter().map(|kind| buckets[*kind].free_at(now)).max().unwrap_or(now)
        };
        let shared = latest(&self.shared);
        let Some((identity, connection)) = client.filter(|_| shared > now).map(share_of) else {
            return shared;
        };

        let own = self.shares.get(identity).and_then(|shares| shares.get(&connection));
        shared.min(own.map_or(now, latest))
    }

    fn charge(&mut self, now: Mono, client: Option<&Client>, kind: usize, amount: u64) {
        let per_second = self.per_second[kind];
        if per_second == 0 {
            return;
        }
        self.shared[kind].take(now, amount, per_second);

        let Some((identity, connection)) = client.map(share_of) else { return };
        self.sweep(now);
        self.shares.entry(identity.clone()).or_default().entry(connection).or_default();

        let identities = self.shares.len();
        let shares = self.shares.get_mut(identity).expect("it was just inserted");
        let parts = (identities * shares.len()) as u64;
        let own = &mut shares.get_mut(&connection).expect("it was just inserted")[kind];
        own.take(now, amount.saturating_mul(parts), per_second);

        // A client that has used what others left over must not pay for that long after.
        own.paid_until = own.paid_until.min(self.shared[kind].paid_until.max(now + 2 * WAIT_MAX));
    }

    /// Forgets the clients whose buckets are full.
    fn sweep(&mut self, now: Mono) {
        if now.since(self.swept) < BURST {
            return;
        }

        self.swept = now;
        self.shares.retain(|_, shares| {
            shares.retain(|_, buckets| buckets.iter().any(|it| now.since(it.paid_until) < BURST));
            !shares.is_empty()
        });
    }
}

/// The rates that an operator has set for some clients of a keyspace.
#[derive(Debug, Default)]
pub struct ClientRates {
    /// Spares the requests of other keyspaces the lock.
    has_any: AtomicBool,
    limits: Mutex<Vec<(ClientLimit, Rates)>>,
}

impl ClientRates {
    /// Takes the keyspace's current limits. Those that are unchanged keep their buckets.
    pub fn set(&self, current: &Arc<[ClientLimit]>) {
        if !self.has_any.load(Ordering::Acquire) && current.is_empty() {
            return;
        }
        let mut limits = lock(&self.limits);
        if limits.iter().map(|(limit, _)| limit).eq(current.iter()) {
            return;
        }

        limits.retain(|(limit, _)| current.contains(limit));
        for (at, limit) in current.iter().enumerate() {
            if limits.get(at).is_none_or(|(kept, _)| kept != limit) {
                let rates = Rates::new(limit.requests_per_second, limit.bytes_per_second);
                limits.insert(at, (limit.clone(), rates));
            }
        }
        self.has_any.store(!current.is_empty(), Ordering::Release);
    }

    /// Calls `charge` for each limit of `client`. Returns the latest time that it has returned, if any
    /// limit applies, and fails if one refuses.
    pub fn charge(
        &self,
        client: Option<&Client>,
        mut charge: impl FnMut(&mut Rates) -> Option<Mono>,
    ) -> Result<Option<Mono>, ()> {
        let Some(client) = client.filter(|_| self.has_any.load(Ordering::Acquire)) else {
            return Ok(None);
        };

        let mut limits = lock(&self.limits);
        let mut own = limits.iter_mut().filter(|(limit, _)| client.is_named(&limit.clients));
        own.try_fold(None, |latest, (_, rates)| Ok(latest.max(Some(charge(rates).ok_or(())?))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::clients::Connection;
    use quorate_etcd_api::proto::quorate::ClientConnection;
    use quorate_kv::types::GroupId;

    fn ms(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    /// Returns a client that has made `requests` so far.
    fn client(user: &str, number: u64, requests: u64) -> Arc<Client> {
        let connection = Connection::new(ClientConnection { number, ..Default::default() }, ms(0));
        let client = connection.client(GroupId::ROOT, user, false);
        client.count(ms(0), requests, 0);
        client
    }

    #[test]
    fn requests_pass_then_wait_then_are_refused_and_a_refusal_costs_nothing() {
        let alone = client("a", 1, 100);
        for client in [None, Some(&*alone)] {
            let mut rates = Rates::new(100, 0);
            let let_in =
                Vec::from_iter((0..1_000).filter_map(|_| rates.request(ms(5_000), client)));
            assert_eq!(let_in, (0..=110).map(|n| ms(4_900 + 10 * n)).collect::<Vec<_>>());
            assert_eq!(rates.request(ms(5_010), client), Some(ms(6_010)));
            assert_eq!(rates.request(ms(60_000), client), Some(ms(59_900)), "little is saved up");
        }
    }

    #[test]
    fn a_large_answer_leaves_at_once_and_is_paid_by_what_follows() {
        let mut rates = Rates::new(0, 1_000);
        assert_eq!(rates.bytes(ms(5_000), None, 3_100), ms(4_900));
        assert_eq!((rates.request(ms(6_999), None), rates.write(ms(6_999), None, 1)), (None, None));
        assert_eq!(rates.request(ms(7_000), None), Some(ms(8_000)));
        assert_eq!(rates.bytes(ms(7_000), None, u64::MAX), ms(8_000));
    }

    #[test]
    fn a_polite_client_never_waits_beside_a_flood_and_the_rate_holds() {
        type ClientOfRequest = fn(u64) -> Arc<Client>;
        let floods: [(&str, ClientOfRequest); 3] = [
            ("one connection of the same user", |_| client("polite", 2, 100)),
            ("many connections", |n| client("noisy", 2 + n % 500, 100)),
            ("a new connection for each request", |n| client("noisy", 2 + n, 1)),
        ];
        for (name, flooder) in floods {
            let mut rates = Rates::new(100, 0);
            let polite = client("polite", 1, 100);

            let mut admitted = 0;
            for now in 1_000..101_000 {
                admitted += u64::from(rates.request(ms(now), Some(&flooder(now))).is_some());
                if now % 50 == 0 {
                    let at = rates.request(ms(now), Some(&polite));
                    assert!(at.is_some_and(|at| at <= ms(now)), "{name}: {at:?} at {now} ms");
                    admitted += 1;
                }
            }
            assert!((9_900..11_000).contains(&admitted), "{name}: {admitted} in 100 s");
        }
    }
}
