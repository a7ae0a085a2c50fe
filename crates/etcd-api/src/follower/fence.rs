//! What a switch leaves in its source: a *fence* and a *claim*.
//!
//! The fence is a CORRUPT alarm, under which the source refuses every change to keys and leases. The
//! claim is a lease without keys, which keeps other followers from taking over even after `alarm
//! disarm`. A follower sets both, and only then looks for those of others. So of two followers, at least
//! one sees the other.

use super::link::{Link, is};
use super::source::{Protocol, rpc};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{self as etcd, AlarmMember, AlarmType};
use crate::proto::quorate as pb;
use crate::proto::quorate::migration_client::MigrationClient;
use quorate_kv::types::ApiError;
use quorate_kv::types::migration::Migration;
use quorate_raft::probes::probe;
use tonic::Status;

/// The TTL by which a claim is recognised: about a century.
pub const CLAIM_SECONDS: i64 = 3_155_760_017;

/// Returns whether one of the migration's switches has raised `alarm`.
pub fn is_fence(migration: &Migration, alarm: &AlarmMember) -> bool {
    let switch = alarm.member_id.wrapping_sub(migration.fence(0));
    alarm.alarm() == AlarmType::Corrupt && (1..=migration.switches).contains(&switch)
}

/// Returns whether `alarms` include the fence of the last switch.
pub fn has_last_fence(migration: &Migration, alarms: &[AlarmMember]) -> bool {
    let member_id = migration.fence(migration.switches);
    alarms.contains(&AlarmMember { member_id, alarm: AlarmType::Corrupt as i32 })
}

/// Returns the lease ID of the last switch's claim.
pub fn last_claim(migration: &Migration) -> i64 {
    migration.fence(migration.switches) as i64 & i64::MAX
}

/// Returns whether one of the migration's switches has granted `lease`.
pub fn is_own_claim(migration: &Migration, lease: i64) -> bool {
    ((last_claim(migration).wrapping_sub(lease) & i64::MAX) as u64) < migration.switches
}

/// Returns whether a named keyspace is closed to this follower's ordinary requests.
fn is_closed(link: &Link, status: &Status) -> bool {
    !link.access.keyspace.is_empty() && is(status, &ApiError::KeyspaceSuspended)
}

/// Parses an error of `Status`, such as `memberID:7 alarm:NOSPACE`.
fn parse_alarm(error: &str) -> Option<AlarmMember> {
    let field = |name| error.split_whitespace().find_map(|field| field.strip_prefix(name));
    let alarm = AlarmType::from_str_name(field("alarm:")?)? as i32;
    Some(AlarmMember { member_id: field("memberID:").unwrap_or("0").parse().ok()?, alarm })
}

impl Link {
    async fn alarm(&self, request: etcd::AlarmRequest) -> Result<Vec<AlarmMember>, Status> {
        let timeout = self.source.timeout;
        if self.access.keyspace.is_empty() {
            let response = rpc!(self.keyspace, timeout, MaintenanceClient.alarm(request)).await?;
            return Ok(response.alarms);
        }

        let (keyspace, cluster_id) = (self.access.keyspace.clone(), self.head.cluster_id);
        let fence = pb::MigrationFenceRequest { keyspace, cluster_id, alarm: Some(request) };
        Ok(rpc!(self.source.admin, timeout, MigrationClient.fence(fence)).await?.alarms)
    }

    /// Returns the source's current alarms. That adds an entry to its log.
    pub async fn alarms(&self) -> Result<Vec<AlarmMember>, Status> {
        self.alarm(etcd::AlarmRequest::default()).await
    }

    /// Returns the alarms that the link's member knows of.
    pub async fn poll_alarms(&self) -> Result<Vec<AlarmMember>, Status> {
        let request = etcd::StatusRequest {};
        match rpc!(self.keyspace, self.source.timeout, MaintenanceClient.status(request)).await {
            Err(status) if is_closed(self, &status) => {}
            status => {
                return Ok(status?.errors.iter().filter_map(|error| parse_alarm(error)).collect());
            }
        }

        match self.alarms().await {
            Err(status) if is_closed(self, &status) => Ok(Vec::new()),
            alarms => alarms,
        }
    }

    pub async fn set_fence(&self, member_id: u64, action: AlarmAction) -> Result<(), Status> {
        let alarm = AlarmType::Corrupt as i32;
        self.alarm(etcd::AlarmRequest { action: action as i32, member_id, alarm }).await.map(drop)
    }

    /// Sets the claim and the fence of the migration's last switch. Returns false if the keyspace cannot
    /// have a claim. An alarm prevents one too, so the caller must look for it.
    pub async fn fence(&self, migration: &Migration) -> Result<bool, Status> {
        let claim = etcd::LeaseGrantRequest { id: last_claim(migration), ttl: CLAIM_SECONDS };
        let expected = [ApiError::LeaseExists, ApiError::Corrupt, ApiError::NoSpace];
        let granted =
            rpc!(self.keyspace, self.source.timeout, LeaseClient.lease_grant(claim)).await;
        let takes_claims = match granted {
            Err(status) if expected.iter().any(|error| is(&status, error)) => true,
            Err(status) if is_closed(self, &status) || status.message().contains("lease limit") => {
                false
            }
            granted => granted.map(|_| true)?,
        };
        self.set_fence(migration.fence(migration.switches), AlarmAction::Activate).await?;
        Ok(takes_claims)
    }

    /// Returns false if a CORRUPT alarm has prevented that.
    async fn revoke(&self, id: i64) -> Result<bool, Status> {
        let request = etcd::LeaseRevokeRequest { id };
        match rpc!(self.keyspace, self.source.timeout, LeaseClient.lease_revoke(request)).await {
            Err(status) if is(&status, &ApiError::Corrupt) => Ok(false),
            Err(status) if !is(&status, &ApiError::LeaseNotFound) => Err(status),
            _ => Ok(true),
        }
    }

    /// Returns whether a listed fence works. In etcd 3.4 and 3.5, a NOSPACE alarm ends its effect.
    pub async fn is_fence_effective(&self) -> Result<bool, Status> {
        // No lease has the ID 0.
        Ok(self.source.protocol == Protocol::Native || !self.revoke(0).await?)
    }

    /// Removes the fences and claims of the switches up to `migration.switches`, which must all be
    /// aborted. A claim stays for as long as the source has another CORRUPT alarm.
    pub async fn unfence(&self, migration: &Migration) -> Result<(), Status> {
        for alarm in self.alarms().await? {
            if is_fence(migration, &alarm) {
                probe("migration/fence-lifted");
                self.set_fence(alarm.member_id, AlarmAction::Deactivate).await?;
            }
        }
        for lease in self.lease_ids().await? {
            if is_own_claim(migration, lease) {
                self.revoke(lease).await?;
            }
        }
        Ok(())
    }

    /// Lists the source's leases, unless its keyspace is closed to this follower.
    pub async fn lease_ids(&self) -> Result<Vec<i64>, Status> {
        let request = etcd::LeaseLeasesRequest {};
        match rpc!(self.keyspace, self.source.timeout, LeaseClient.lease_leases(request)).await {
            Err(status) if is_closed(self, &status) => Ok(Vec::new()),
            listed => Ok(listed?.leases.iter().map(|lease| lease.id).collect()),
        }
    }
}
