//! Tests a tenant's limits in the fault-free phase: `fill` those on keys, leases, watchers and
//! storage, and `flood` those on rates.

use super::{COUNT, KEYS, Tenant, authenticate, done_or, everything, read, watchers};
use crate::checkers::invariants::control::control;
use crate::plan::{MS, SECOND};
use crate::servers::rpc::{Channel, is};
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::{etcdserverpb as pb, quorate as own};
use quorate::kv::types::ApiError;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::codegen::BoxFuture;

/// The keyspace rate limit that `flood` tests. It is set either as a limit on requests, or as a
/// limit on bytes per second that admits this many requests.
const REQUESTS_PER_SECOND: u64 = 20;
/// A long key that is never written. A request to delete it changes nothing, but uses up part of
/// the keyspace's limit on bytes per second.
const LONG_KEY: &[u8] = &[b'k'; 1_000];
/// Number of refusals in a row that show that a request is paced. A full queue causes the same
/// error, but only briefly.
const REFUSALS_MAX: u32 = 20;

impl Tenant {
    async fn grant(&self, id: i64) {
        self.retry_in_keyspace("is granted a lease", id, |channel, id| {
            Box::pin(async move { done_or(grant(channel, id).await, &ApiError::LeaseExists) })
        })
        .await;
    }

    /// Fills the keyspace to each of its limits, and checks that requests beyond a limit are
    /// rejected while `neighbour` is unaffected. Runs in the fault-free phase.
    pub async fn fill(&mut self, neighbour: &mut Tenant) -> Checked {
        while self.writes.len() < KEYS {
            self.write().await?;
        }
        self.grant(1).await;

        // A limit can also be lowered below the number of keys, which must stay writable.
        let keys = Some(KEYS as u64 + 1 - self.draw(2));
        let (leases, watchers) = (Some(1), Some(1));
        let limits = Some(own::KeyspaceLimits { keys, leases, watchers, ..Default::default() });
        self.change_everywhere(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        let key = self.retry_in_keyspace("adds a key", "more", |channel, key| {
            is_taken(put(channel, key), ApiError::TooManyKeys)
        });
        check_limited(&self.name, "a key", key.await)?;
        let lease = self.retry_in_keyspace("adds a lease", 2, |channel, id| {
            is_taken(grant(channel, id), ApiError::TooManyLeases)
        });
        check_limited(&self.name, "a lease", lease.await)?;
        check_limited(
            &self.name,
            "a watcher",
            self.retry_in_keyspace("watches twice", (), watch_twice).await,
        )?;
        self.write().await?;
        // Lift the limit on watchers before the next tests. The watchers that were just closed may
        // still count against it for a while.
        let limits = Some(own::KeyspaceLimits { watchers: Some(0), ..Default::default() });
        let change =
            own::KeyspaceChangeRequest { limits, quota_bytes: Some(1), ..Default::default() };
        self.change_everywhere(change).await;
        let bytes = self.retry_in_keyspace("adds bytes", COUNT, |channel, key| {
            is_taken(put(channel, key), ApiError::NoSpace)
        });
        check_limited(&self.name, "a write", bytes.await)?;
        neighbour.grant(1).await;
        neighbour.grant(2).await;
        neighbour.write().await
    }

    /// Applies a change, and waits until every member has seen both the change and all of the
    /// keyspace's writes.
    async fn change_everywhere(&self, change: own::KeyspaceChangeRequest) {
        self.change(change).await;
        for host in 0..self.world.plan.members {
            self.retry("waits for a member", |_| {
                let channel = Channel::new(self.world.clone(), host, self.rng.clone());
                let (own, has_auth) = (channel.clone().within(&self.name), self.has_auth);
                Box::pin(async move {
                    read(channel, everything(0, false)).await?;
                    let token =
                        if has_auth { Some(authenticate(own.clone()).await?) } else { None };
                    read(own.with_token(token), everything(0, false)).await
                })
            })
            .await;
        }
    }

    /// Tests the keyspace's rate limit, which is set on requests, bytes read or bytes written.
    /// Sends one member far more requests than the limit allows, and checks that the member
    /// throttles them. The keyspace of the tenant `neighbour` must not be throttled. Runs in the
    /// fault-free phase.
    pub async fn flood(&self, neighbour: &Tenant) -> Checked {
        let held = self.content(self.revision());
        let held_bytes = held.iter().map(|(key, value, _)| key.len() + value.len()).sum();
        let (bytes_each, request): (Option<usize>, fn(Channel) -> _) = match self.draw(3) {
            0 => (None, read_all),
            1 => (Some(held_bytes), read_all),
            _ => (Some(LONG_KEY.len()), delete_long_key),
        };
        let limits = own::KeyspaceLimits {
            requests_per_second: bytes_each.is_none().then_some(REQUESTS_PER_SECOND),
            bytes_per_second: bytes_each.map(|bytes| bytes as u64 * REQUESTS_PER_SECOND),
            ..Default::default()
        };
        self.change(own::KeyspaceChangeRequest { limits: Some(limits), ..Default::default() })
            .await;
        // Give all members time to apply the new rate limit, because the member that receives a
        // request may relay it to another member.
        self.world.sleep_us(SECOND).await;
        let (own, other) = self
            .retry("finds a member that serves both", |channel| {
                let channels =
                    [self, neighbour].map(|it| (channel.clone().within(&it.name), it.has_auth));
                Box::pin(async move {
                    // After this linearizable read, the member has applied the limit.
                    read(channel, everything(0, false)).await?;
                    let mut served = Vec::new();
                    for (channel, has_auth) in channels {
                        let token = if has_auth {
                            Some(authenticate(channel.clone()).await?)
                        } else {
                            None
                        };
                        served.push(channel.with_token(token));
                    }
                    read(served[1].clone(), everything(0, false)).await?;
                    Ok((served.remove(0), served.remove(0)))
                })
            })
            .await;
        let began_us = self.world.recorder.now_us();
        let send = |_| tasks::spawn(request(own.clone()));
        let flood: Vec<_> = (0..4 * REQUESTS_PER_SECOND).map(send).collect();
        self.world.sleep_us(5 * MS).await;
        let neighbour_read = read_all(other).await;
        let neighbour_us = neighbour_read.ok().map(|_| self.world.recorder.now_us() - began_us);
        let mut served = 0;
        for handle in flood {
            served += u64::from(matches!(handle.await, Ok(Ok(_))));
        }
        check_rate_limit(served, self.world.recorder.now_us() - began_us, neighbour_us)?;
        self.check_unpaced(&own).await?;
        // Lift the limit on bytes per second. Otherwise `check_content` would later time out while
        // it watches the whole history.
        let limits = Some(own::KeyspaceLimits { bytes_per_second: Some(0), ..Default::default() });
        self.change(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        Ok(())
    }

    /// Uses up the byte rate limit for many minutes, so that the member behind `channel` refuses
    /// every request that it paces. Checks that keepalives and authentication still get through.
    async fn check_unpaced(&self, channel: &Channel) -> Checked {
        let limits = Some(own::KeyspaceLimits { bytes_per_second: Some(1), ..Default::default() });
        self.change(own::KeyspaceChangeRequest { limits, ..Default::default() }).await;
        // If the member has not applied the limit by then, the check passes without testing it.
        self.world.sleep_us(200 * MS).await;
        let _ = self.once(delete_long_key(channel.clone())).await;
        let requests: [(_, fn(Channel) -> _); 2] =
            [("a keepalive", keep_alive), ("an authentication", sign_in)];
        for (what, request) in requests {
            let mut refusals = 0;
            while refusals < REFUSALS_MAX {
                let response = self.once(request(channel.clone())).await;
                if !response.is_err_and(|status| is(&status, &ApiError::TooManyRequests)) {
                    break;
                }
                refusals += 1;
                self.world.sleep_us(self.world.plan.tick_us).await;
            }
            check_not_paced(&self.name, what, refusals)?;
        }
        Ok(())
    }
}

fn check_limited(name: &str, what: &str, was_taken: bool) -> Checked {
    ensure!(!was_taken, "tenant-limit", "keyspace {name} accepted {what} beyond its limit");
    Ok(())
}

/// Checks the result of flooding a rate-limited keyspace, in which `served` requests succeeded
/// within `took_us`. `neighbour_us` is the time until a concurrent request to another keyspace
/// succeeded, which must be well before the flood ended.
fn check_rate_limit(served: u64, took_us: u64, neighbour_us: Option<u64>) -> Checked {
    // The most requests that the rate limit may admit. Add 25 % to the elapsed time in case the
    // member's clock runs fast, and 0.1 s for the burst that the limiter allows.
    let most = (took_us + took_us / 4 + SECOND / 10) * REQUESTS_PER_SECOND / SECOND + 1;
    ensure!(
        (1..=most).contains(&served) && neighbour_us.is_some_and(|us| us < took_us * 3 / 4),
        "tenant-share",
        "the rate-limited keyspace served {served} requests in {took_us} us, and another \
         keyspace's request took {neighbour_us:?} us"
    );
    Ok(())
}

fn check_not_paced(name: &str, what: &str, refusals: u32) -> Checked {
    ensure!(
        refusals < REFUSALS_MAX,
        "tenant-share",
        "the rate-limited keyspace {name} refused {what} {refusals} times in a row"
    );
    Ok(())
}

pub(super) fn self_check() {
    control("tenant-limit", |corrupt| check_limited("a", "a key", corrupt));
    control("tenant-share", |corrupt| {
        check_rate_limit(if corrupt { 80 } else { 22 }, SECOND, Some(MS))
    });
    control("tenant-share", |corrupt| {
        check_rate_limit(22, SECOND, Some(if corrupt { SECOND } else { MS }))
    });
    control("tenant-share", |corrupt| {
        check_not_paced("a", "a keepalive", if corrupt { REFUSALS_MAX } else { 1 })
    });
}

/// Returns true if the request succeeds and false if it fails with `refusal`. Other errors are
/// returned, so that the caller retries.
fn is_taken(request: BoxFuture<(), Status>, refusal: ApiError) -> BoxFuture<bool, Status> {
    Box::pin(async move {
        let response = request.await;
        let is_taken = response.is_ok();
        done_or(response, &refusal).map(|()| is_taken)
    })
}

fn put(channel: Channel, key: &'static str) -> BoxFuture<(), Status> {
    let put = pb::PutRequest { key: key.into(), ..Default::default() };
    Box::pin(async { KvClient::new(channel).put(put).await.map(drop) })
}

/// Grants a lease that outlasts any run.
fn grant(channel: Channel, id: i64) -> BoxFuture<(), Status> {
    let grant = pb::LeaseGrantRequest { id, ttl: 1_000_000 };
    Box::pin(async move { LeaseClient::new(channel).lease_grant(grant).await.map(drop) })
}

fn read_all(channel: Channel) -> BoxFuture<(), Status> {
    Box::pin(async { read(channel, everything(0, true)).await.map(drop) })
}

fn delete_long_key(channel: Channel) -> BoxFuture<(), Status> {
    let delete = pb::DeleteRangeRequest { key: LONG_KEY.into(), ..Default::default() };
    Box::pin(async { KvClient::new(channel).delete_range(delete).await.map(drop) })
}

/// Creates two watchers on one stream, and returns whether both were accepted.
fn watch_twice(channel: Channel, (): ()) -> BoxFuture<bool, Status> {
    Box::pin(async {
        let (mut answers, mut taken) = (watchers(channel, 2, 0).await?, Vec::new());
        while taken.len() < 2 {
            let response =
                answers.message().await?.ok_or_else(|| Status::unknown("the stream ended"))?;
            taken.extend(response.created.then_some(!response.canceled));
        }
        Ok(taken == [true; 2])
    })
}

/// Sends one keepalive. It gets a response whether or not the lease exists.
fn keep_alive(channel: Channel) -> BoxFuture<(), Status> {
    let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 1 });
    Box::pin(async {
        let requests = requests.chain(tokio_stream::pending());
        let mut responses = LeaseClient::new(channel).lease_keep_alive(requests).await?;
        responses.get_mut().message().await.map(drop)
    })
}

fn sign_in(channel: Channel) -> BoxFuture<(), Status> {
    Box::pin(async { authenticate(channel).await.map(drop) })
}
