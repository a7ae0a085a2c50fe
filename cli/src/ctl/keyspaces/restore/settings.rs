//! The quota, limits and replica count that a restored or cloned keyspace inherits from its source,
//! and who may use it.

use crate::ctl::keyspaces::voting_members;
use crate::ctl::{Ctl, Failure};
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::backup::KeyspaceSummary;
use quorate::kv::types::KeyspaceInfo;
use quorate::kv::types::keyspace::Limit;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub quota_bytes: u64,
    pub limits: pb::KeyspaceLimits,
    /// Number of replicas; 0 means one on every member.
    pub replicas: u64,
    /// These two apply only to a source without authentication.
    pub open: bool,
    pub root_password: String,
}

impl From<&KeyspaceSummary> for Settings {
    fn from(keyspace: &KeyspaceSummary) -> Settings {
        Settings::of(&keyspace.info, keyspace.replicas.unwrap_or(0))
    }
}

impl Settings {
    pub fn of(info: &KeyspaceInfo, replicas: u64) -> Settings {
        let of = |limit| info.limits.of(limit);
        Settings {
            quota_bytes: info.quota_bytes,
            limits: pb::KeyspaceLimits {
                keys: of(Limit::Keys),
                leases: of(Limit::Leases),
                watchers: of(Limit::Watchers),
                requests_per_second: of(Limit::RequestsPerSecond),
                bytes_per_second: of(Limit::BytesPerSecond),
                history_ms: of(Limit::HistoryMs),
                history_revisions: of(Limit::HistoryRevisions),
            },
            replicas,
            ..Settings::default()
        }
    }
}

impl Settings {
    /// Returns the source keyspace's replica count, capped at the number of voting members in this
    /// cluster. Prints a warning if the cap applies.
    pub async fn possible_replicas(&self, ctl: &Ctl, name: &str) -> Result<u64, Failure> {
        if self.replicas <= 1 {
            return Ok(self.replicas);
        }
        let voters = voting_members(ctl).await?;
        if voters < self.replicas {
            eprintln!(
                "Warning: the source keyspace has {0} replicas, but this cluster has only \
                 {voters} voting members. To get {0} replicas, add members and then run `keyspace \
                 place {name} --replicas={0}`",
                self.replicas
            );
        }
        Ok(self.replicas.min(voters))
    }

    /// Sets the quota and the limits.
    pub async fn apply(&self, ctl: &Ctl, name: &str) -> Result<(), tonic::Status> {
        if self.quota_bytes == 0 && self.limits == pb::KeyspaceLimits::default() {
            return Ok(());
        }
        let request = pb::KeyspaceChangeRequest {
            name: name.into(),
            quota_bytes: Some(self.quota_bytes),
            limits: Some(self.limits),
            ..Default::default()
        };
        let member =
            ctl.member().await.map_err(|failure| tonic::Status::unavailable(failure.text))?;
        KeyspacesClient::new(member).change(request).await.map(drop)
    }
}
