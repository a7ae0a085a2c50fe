//! The lease of a lock or a campaign, and the ways in which its holder learns that it has lost the name.

use crate::client::connection::RETRY_DELAY;
use crate::ctl::watch::Watches;
use crate::ctl::{Ctl, Failure};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::api::proto::etcdserverpb::watch_create_request::FilterType;
use quorate_engine::io::biased_select;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

pub struct Session {
    pub lease: i64,
    pub ttl: Duration,
    /// When the last acknowledged grant or renewal was sent. The TTL has run since then at most.
    renewed_at: Instant,
    /// The time until which the lease cannot have expired.
    pub trusted_until: watch::Sender<Instant>,
}

/// The key with which a session owns a name.
pub struct Ownership {
    pub key: Bytes,
    /// A revision at which the key existed.
    pub revision: i64,
}

/// Returns how long a renewal protects the lease. The rest allows for a leader whose clock is fast, and
/// for the time that it takes to act on a loss.
fn trusted_part(ttl: Duration) -> Duration {
    ttl - ttl / 20
}

impl Session {
    pub async fn begin(ctl: &Ctl, ttl: i64) -> Result<Session, Failure> {
        let member = ctl.connection.any_stream().await?;
        let renewed_at = Instant::now();
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted = LeaseClient::new(member).lease_grant(request).await?.into_inner();

        let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
        let trusted_until = watch::Sender::new(renewed_at + trusted_part(ttl));
        Ok(Session { lease: granted.id, ttl, renewed_at, trusted_until })
    }

    /// Keeps the lease alive, and returns once it has ended or is about to.
    pub async fn keep_alive_until_lost(&self, ctl: &Ctl) -> Failure {
        let mut renewed_at = self.renewed_at;
        loop {
            sleep_until(renewed_at + self.ttl / 3).await;

            let sent_at = Instant::now();
            let trusted_until = *self.trusted_until.borrow();
            if sent_at >= trusted_until {
                return expired();
            }

            match timeout_at(trusted_until, ctl.renew(self.lease)).await {
                Ok(Ok(response)) if response.ttl <= 0 => return expired(),
                Ok(Ok(_)) => {
                    renewed_at = sent_at;
                    self.trusted_until.send_replace(renewed_at + trusted_part(self.ttl));
                }
                Ok(Err(_)) => sleep(RETRY_DELAY).await,
                Err(_) => return expired(),
            }
        }
    }

    /// Returns once the owner's key has been deleted, for example because the lease was revoked.
    pub async fn until_deleted(&self, ctl: &Ctl, owned: &Ownership) -> Failure {
        // A watch is silent while its member is frozen. Each read chooses a member that answers.
        let polled = async {
            loop {
                sleep(self.ttl / 3).await;
                if owned.is_lost(ctl).await {
                    return;
                }
            }
        };
        let watched = async {
            while owned.watch(ctl).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };

        biased_select! {
            () = watched => deleted(),
            () = polled => deleted(),
        }
    }

    /// Revokes the lease, which releases the lock or leadership.
    pub async fn end(&self, ctl: &Ctl) {
        let request = pb::LeaseRevokeRequest { id: self.lease };
        // Ignore errors: if the revocation fails, the lease still expires after its TTL.
        if let Ok(mut leases) = ctl.leases().await {
            let _ = leases.lease_revoke(request).await;
        }
    }
}

impl Ownership {
    pub async fn read(&self, ctl: &Ctl) -> Result<pb::RangeResponse, Failure> {
        let request = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
        Ok(ctl.kv().await?.range(request).await?.into_inner())
    }

    /// Returns whether `reply` has the key, and not one that was created since under the same name.
    pub fn is_in(&self, reply: &pb::RangeResponse) -> bool {
        reply.kvs.iter().any(|found| found.create_revision <= self.revision)
    }

    /// Returns whether the cluster says that the key is gone.
    pub async fn is_lost(&self, ctl: &Ctl) -> bool {
        self.read(ctl).await.is_ok_and(|reply| !self.is_in(&reply))
    }

    /// Waits for the key's deletion. Fails if the watch ends first.
    async fn watch(&self, ctl: &Ctl) -> Result<(), Failure> {
        let reply = self.read(ctl).await?;
        if !self.is_in(&reply) {
            return Ok(());
        }

        let mut watches = Watches::new(ctl);
        watches.add(pb::WatchCreateRequest {
            key: self.key.clone(),
            start_revision: reply.header.unwrap_or_default().revision + 1,
            filters: vec![FilterType::Noput.into()],
            ..Default::default()
        });

        loop {
            let response = watches.next().await?;
            if response.canceled {
                return Err(response.cancel_reason.into());
            }
            if !response.events.is_empty() {
                return Ok(());
            }
        }
    }
}

fn expired() -> Failure {
    Failure::new(1, "session expired")
}

pub fn deleted() -> Failure {
    Failure::new(1, "session expired: its key is gone")
}
