//! Fetches a keyspace from another member with `Keyspaces.Export`, over a connection between the
//! peer ports.
//!
//! This member has already authenticated the client, and sends only the user's name. The name goes
//! in the header that normally forwards a client certificate's name. The other member checks that
//! user's permissions again.
//!
//! The client's token is not forwarded, for two reasons. It may expire while earlier keyspaces are
//! fetched, and a member forgets simple tokens when it restarts.

use super::spool::Spool;
use super::with_timeout;
use crate::api::admission::authentication::CertificateName;
use crate::api::connection::server::ConnectionInfo;
use crate::api::relay_channels::Relay;
use crate::api::routing::forwarding;
use crate::api::services::access::{KeyspaceAccess, MayLag};
use quorate_backup::snapshot::SnapshotHasher;
use quorate_engine::io::File;
use quorate_etcd_api::proto::etcdserverpb::SnapshotResponse;
use quorate_etcd_api::proto::quorate::KeyspaceExportRequest;
use quorate_etcd_api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate_kv::types::NodeId;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::{Request, Streaming};

/// How long to wait for the first message of an export. It is long because the other member reads
/// the keyspace's whole history before it sends anything.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long to wait for each further message, which needs no sync and no quorum.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches the exports for one snapshot, one at a time.
pub struct Fetcher {
    node: KeyspaceAccess,
    relay: Arc<Relay>,
    /// The authenticated user, or `None` while auth is disabled.
    user: Option<String>,
    spool: Arc<Mutex<Spool>>,
}

impl Fetcher {
    pub fn new(node: &KeyspaceAccess, relay: Arc<Relay>, user: Option<String>) -> Fetcher {
        let view = node.local_view(MayLag);
        let dir = view.store_path().parent().expect("the store is in a directory");
        let spool = Arc::new(Mutex::new(Spool::new(node.disk(), dir)));
        Fetcher { node: node.clone(), relay, user, spool }
    }

    /// Fetches a keyspace's export from `member` and verifies its checksum. `timeout` limits how
    /// long that member may take to confirm with a quorum that its replica is current.
    pub async fn fetch(
        &self,
        name: &str,
        member: NodeId,
        timeout: Duration,
    ) -> Result<Arc<dyn File>, String> {
        let mut headers = http::HeaderMap::new();
        let via = ConnectionInfo {
            certificate: self.user.clone().map(CertificateName),
            ..ConnectionInfo::default()
        };
        forwarding::write_origin_headers(&mut headers, DEFAULT_KEYSPACE, &via);
        headers.insert(super::LAST_APPLIED_HEADER, 1.into());
        let mut request = Request::new(KeyspaceExportRequest { name: name.into() });
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        let mut client = KeyspacesClient::new(self.relay.to(&self.node, member));
        let response = with_timeout(&self.node, timeout, client.export(request)).await;
        let response = response.ok_or("the request timed out")?;
        let mut stream = response.map_err(|status| status.message().to_string())?.into_inner();

        let mut message = self.receive(&mut stream, FIRST_MESSAGE_TIMEOUT).await?;
        let len = message.remaining_bytes.saturating_add(message.blob.len() as u64);
        let mut section = self.with_spool(move |spool| spool.reserve(len)).await?;
        let mut sum = SnapshotHasher::default();
        while section.remaining() > 0 {
            let blob = message.blob;
            sum.add(&blob);
            section = self.with_spool(move |_| section.append(&blob).map(|()| section)).await?;
            message = self.receive(&mut stream, MESSAGE_TIMEOUT).await?;
        }
        if message.blob != sum.finish() {
            return Err("the export failed its checksum".into());
        }
        // Read the stream to its end, so that the other member does not count the call as
        // cancelled.
        let _ = with_timeout(&self.node, MESSAGE_TIMEOUT, stream.message()).await;
        self.with_spool(move |spool| Ok(spool.keep(section))).await
    }

    async fn receive(
        &self,
        stream: &mut Streaming<SnapshotResponse>,
        timeout: Duration,
    ) -> Result<SnapshotResponse, String> {
        match with_timeout(&self.node, timeout, stream.message()).await {
            Some(Ok(Some(message))) => Ok(message),
            Some(Ok(None)) => Err("the export ended early".into()),
            Some(Err(status)) => Err(format!("the export failed: {}", status.message())),
            None => Err("the export stalled".into()),
        }
    }

    /// Runs blocking disk work on the long-read worker instead of a client thread.
    async fn with_spool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let spool = self.spool.clone();
        let mut work = Some(work);
        let done = self.node.run_in_slices(move || {
            Some(work.take()?(&mut spool.lock().unwrap_or_else(PoisonError::into_inner)))
        });
        done.await.map_err(|_| "this member is stopping")?
    }
}
