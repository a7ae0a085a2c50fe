//! Connects a member to the clusters that its keyspaces follow, as the command-line tools would.

mod presence;

use crate::client::connection::{Connect, Connection, root_cause};
use quorate::continuous;
use quorate::migration::{Access, CONNECTION_CLOSED, Dialer, Presence};
use quorate_engine::io::BoxFutureRef;
use quorate_engine::tls::Port;
use quorate_tls::CertificateSummary;
use quorate_tls::pem::Pem;
use std::io;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

/// Stand for the files' names in error messages.
const CA: &str = "the source's CA";
const CERTIFICATE: &str = "--source-cert";
const KEY: &str = "--source-key";

pub struct SourceDialer;

fn settings(access: &Access) -> Connection {
    let file = |name: &str, pem: &[u8]| (!pem.is_empty()).then(|| PathBuf::from(name));
    Connection {
        cacert: file(CA, &access.ca),
        cert_file: file(CERTIFICATE, &access.certificate),
        key_file: file(KEY, &access.key),
        insecure_skip_tls_verify: access.skips_verification,
        // A password must not be sent in plain text to an endpoint that was meant to use TLS.
        insecure_transport: !access.skips_verification,
        // The migration limits these waits by the member's request timeout.
        dial_timeout: Duration::MAX,
        command_timeout: Duration::MAX,
        ..Connection::default()
    }
}

fn pem(access: &Access, name: &Path) -> Result<Vec<u8>, String> {
    Ok(match name.to_str() {
        Some(CA) => access.ca.to_vec(),
        Some(CERTIFICATE) => access.certificate.to_vec(),
        _ => access.key.to_vec(),
    })
}

/// Refuses a Unix socket, which is not the same source on every member.
fn check_endpoint(endpoint: &str) -> Result<(), String> {
    if endpoint.starts_with("unix:") || endpoint.starts_with("unixs:") {
        return Err("a source must be reached over TCP".to_string());
    }
    Ok(())
}

impl Dialer for SourceDialer {
    fn dial<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
    ) -> BoxFutureRef<'a, Result<continuous::Connection, String>> {
        Box::pin(async move {
            check_endpoint(endpoint)?;
            let (builder, connect) = settings(access).dialer(
                endpoint,
                Port::Clients,
                Some(&|name| pem(access, name)),
            )?;
            let channel = builder.connect_with_connector(ConnectOnce(Some(connect))).await;
            Ok(continuous::Connection::new(channel.map_err(|error| root_cause(&error))?))
        })
    }

    fn page<'a>(
        &'a self,
        access: &'a Access,
        endpoint: &'a str,
        path: &'a str,
    ) -> BoxFutureRef<'a, Result<String, String>> {
        Box::pin(async move {
            check_endpoint(endpoint)?;
            let load = |name: &Path| pem(access, name);
            Ok(settings(access).http_get_with(endpoint, path, Some(&load)).await?)
        })
    }

    fn presence<'a>(&'a self, endpoint: &'a str, timeout: Duration) -> BoxFutureRef<'a, Presence> {
        Box::pin(presence::at(endpoint, timeout))
    }

    fn certificate_user(&self, access: &Access) -> Option<String> {
        let blocks = Pem::parse(&access.certificate).blocks;
        let leaf = blocks.iter().find(|block| block.label == "CERTIFICATE")?;
        Some(CertificateSummary::read(&leaf.der).common_name)
    }
}

/// Keeps tonic from reconnecting. It then fails the next request without sending it.
struct ConnectOnce(Option<Connect>);

impl Service<Uri> for ConnectOnce {
    type Response = <Connect as Service<Uri>>::Response;
    type Error = io::Error;
    type Future = <Connect as Service<Uri>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, uri: Uri) -> Self::Future {
        match self.0.take() {
            Some(mut connect) => connect.call(uri),
            None => Box::pin(async { Err(io::Error::other(CONNECTION_CLOSED)) }),
        }
    }
}
