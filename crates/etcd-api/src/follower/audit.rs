//! Reads who made a keyspace's changes. A server that does not record that has nothing to report.

use super::source::{Protocol, Source};
use crate::proto::quorate as pb;
use crate::proto::quorate::audit_client::AuditClient;
use crate::proto::quorate::keyspaces_client::KeyspacesClient;
use crate::rpc;
use quorate_kv::types::limits::ORIGINS_MAX;
use tonic::{Code, Status};

/// Treats a server without the Audit service like one that has recorded nothing.
pub fn if_recorded<T: Default>(response: Result<T, Status>) -> Result<T, Status> {
    match response {
        Err(status) if status.code() == Code::Unimplemented => Ok(T::default()),
        response => response,
    }
}

impl Source {
    /// Returns the origins of those `revisions` that have one.
    pub async fn origins(&self, revisions: &[i64]) -> Result<Vec<pb::RevisionOrigin>, Status> {
        let mut found = Vec::new();
        for revisions in revisions.chunks(ORIGINS_MAX).filter(|_| self.is_quorate) {
            found.extend(match self.protocol {
                Protocol::Native => {
                    let request =
                        pb::KeyspaceProbeRequest { origins: revisions.into(), ..self.request() };
                    rpc!(self.admin, self.timeout, KeyspacesClient.probe(request)).await?.origins
                }
                Protocol::Etcd => {
                    let request = pb::OriginsRequest { revisions: revisions.into() };
                    let response = rpc!(self.client, self.timeout, AuditClient.origins(request));
                    if_recorded(response.await)?.origins
                }
            });
        }
        Ok(found)
    }

    /// Returns the first events after the number `after`, if a probe does not have them.
    pub async fn unprobed_events(&self, after: u64) -> Result<Vec<pb::AuditEvent>, Status> {
        if self.protocol == Protocol::Native || !self.is_quorate {
            return Ok(Vec::new());
        }

        let request = pb::AuditEventsRequest { after };
        Ok(if_recorded(rpc!(self.client, self.timeout, AuditClient.events(request)).await)?.events)
    }
}
