//! Runs the TLS handshakes on a member's client ports or peer ports, and logs the failed
//! handshakes.

use super::open_connections::OpenConnections;
pub use super::port::{Port, linger};
use super::stream::{AcceptedConnection, Peekable, Secure, Stream};
use crate::io::sockets::{Origin, Socket};
use crate::io::{BoxFuture, LogLimiter, threads};
pub use quorate_tls::ActiveConfig;
use quorate_tls::peer_address::{self, ReverseDns};
use quorate_tls::{
    CertificateSummary, Files, RejectReason, Rejection, TlsOptions, Usage, Verifier, suites,
    with_go_wording,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, NamedGroup, ServerConfig, SupportedProtocolVersion};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

/// The TLS context of a member's client ports or peer ports. It accepts and dials connections, and
/// reloads the certificate files when they change.
#[derive(Debug)]
pub struct TlsContext {
    port: Port,
    options: TlsOptions,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    files: Arc<Files>,
    connections: Arc<OpenConnections>,
    lines: LogLimiter,
    reverse_dns: Option<ReverseDns>,
}

impl TlsContext {
    /// Validates `options` and loads the certificates. An error is one line that names the file or
    /// setting.
    pub fn open(options: &TlsOptions, port: Port) -> Result<Arc<TlsContext>, String> {
        TlsContext::open_with_reverse_dns(options, port, None)
    }

    /// Like `open`, but takes an optional reverse DNS client, for checking a connecting peer's
    /// certificate against the peer's IP address. The client finds all PTR names of that address,
    /// whereas the C library returns only one.
    pub fn open_with_reverse_dns(
        options: &TlsOptions,
        port: Port,
        reverse_dns: Option<ReverseDns>,
    ) -> Result<Arc<TlsContext>, String> {
        if !options.allowed_cns.is_empty() && !options.allowed_hostnames.is_empty() {
            return Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={:?}, hostnames={:?})",
                options.allowed_cns, options.allowed_hostnames
            ));
        }
        if options.auto && options.client_cert_auth && options.trusted_ca_file.is_none() {
            return Err("client certificate auth needs a CA to verify certificates, but auto TLS \
                        creates only self-signed certificates: set a trusted CA file, or disable \
                        client certificate auth or auto TLS"
                .into());
        }
        TlsContext::new(options, port, Files::open(options)?, reverse_dns)
    }

    /// Like `open`, but `load` supplies the contents of the files that `options` names.
    pub fn in_memory(
        options: &TlsOptions,
        port: Port,
        load: &dyn Fn(&std::path::Path) -> Result<Vec<u8>, String>,
    ) -> Result<Arc<TlsContext>, String> {
        TlsContext::new(options, port, Files::fixed(options, load)?, None)
    }

    fn new(
        options: &TlsOptions,
        port: Port,
        files: Files,
        reverse_dns: Option<ReverseDns>,
    ) -> Result<Arc<TlsContext>, String> {
        let files = Arc::new(files);
        Ok(Arc::new(TlsContext {
            port,
            options: options.clone(),
            versions: suites::versions(options)?,
            provider: suites::provider(options)?,
            connections: OpenConnections::new(files.clone()),
            files,
            lines: LogLimiter::default(),
            reverse_dns,
        }))
    }

    /// Returns whether a caller needs a trusted certificate.
    pub(super) fn requires_client_certificate(&self) -> bool {
        self.files.current().rules.requires_client_certificate()
    }

    /// Returns whether a caller's common name identifies a user. As in etcd, that takes the option
    /// `client_cert_auth`, although a trusted CA file alone makes certificates mandatory.
    pub fn names_users(&self) -> bool {
        self.options.client_cert_auth
    }

    /// Returns the certificates that this side presents, each with those that it sends along.
    pub fn own_certificates(&self) -> Vec<CertificateSummary> {
        let active = self.files.current();
        let material = active.rules.material();
        let chains = material.server.iter().chain(&material.client).flat_map(|pair| &pair.cert);
        chains.map(|der| CertificateSummary::read(der)).collect()
    }

    /// Returns the certificates in the trusted CA file.
    pub fn trusted_certificates(&self) -> Vec<CertificateSummary> {
        let active = self.files.current();
        let trusted = active.rules.material().trusted.as_deref().unwrap_or_default();
        trusted.iter().map(CertificateSummary::of).collect()
    }

    /// Runs the server side of a handshake. On failure, logs the reason and returns `None`.
    pub async fn accept(
        &self,
        socket: Peekable<Socket>,
        from: Origin,
    ) -> Option<AcceptedConnection> {
        let active = self.files.current();
        let verifier = Verifier::new(active.rules.clone(), "");
        let stream = match self.handshake(socket, &active, &verifier).await {
            Ok(stream) => stream,
            Err((error, socket)) => {
                match verifier.refused() {
                    Some(Rejection { summary, why }) => {
                        self.reject(from, summary, &why.to_string())
                    }
                    // The client only probed whether the port is open.
                    None if error.kind() == io::ErrorKind::UnexpectedEof => {}
                    None => self.reject(
                        from,
                        &CertificateSummary::default(),
                        &describe_handshake_error(error),
                    ),
                }
                linger(socket?).await;
                return None;
            }
        };
        let (_, session) = stream.get_ref();
        let server_name = session.server_name().map(str::to_string);
        let leaf = match verifier.leaf() {
            Some(leaf) => Ok(Some(leaf.clone())),
            // The session was resumed, so verify its certificate chain again: it may have expired
            // since the first handshake.
            None if active.rules.requires_client_certificate() => {
                let chain = session.peer_certificates().unwrap_or_default();
                let chain: Vec<&[u8]> = chain.iter().map(AsRef::as_ref).collect();
                active.rules.check(&chain, Usage::Client, UnixTime::now()).map(Some)
            }
            None => Ok(None),
        };
        let summary = leaf.as_ref().ok().and_then(Option::as_deref).map(CertificateSummary::of);
        let mut verdict = leaf.map(drop);
        if self.port == Port::Peers
            && !self.options.skip_client_san_verification
            && let (Ok(()), Some(summary), Some(ip)) = (&verdict, &summary, from.ip())
        {
            let covered = peer_address::check(summary, ip, self.reverse_dns, run_lookup).await;
            verdict = covered.map_err(|why| Box::new(Rejection { summary: summary.clone(), why }));
        }
        if let Err(refused) = verdict {
            self.reject(from, &refused.summary, &refused.why.to_string());
            linger(stream).await;
            return None;
        }

        let mut stream = Secure::new(stream.into());
        if let Some(summary) = &summary
            && let Err(error) = self.keep_checking(&mut stream, Usage::Client, from.to_string())
        {
            self.reject(from, summary, &error.to_string());
            return None;
        }

        let stream = Stream::Secure(Box::new(Peekable::new(stream)));
        let is_client = self.port == Port::Clients;
        let certificate = summary.filter(|_| is_client).map(Box::new);
        Some(AcceptedConnection { stream, from, certificate, server_name })
    }

    /// Answers the client's first message with a configuration that suits it. An error comes with the socket.
    async fn handshake(
        &self,
        socket: Peekable<Socket>,
        active: &ActiveConfig,
        verifier: &Arc<Verifier>,
    ) -> Result<TlsStream<Peekable<Socket>>, (io::Error, Option<Peekable<Socket>>)> {
        let mut hello = LazyConfigAcceptor::new(Default::default(), socket);
        let begun = (&mut hello).await.map_err(|error| (error, hello.take_io()))?;

        let offered = begun.client_hello().named_groups().unwrap_or_default().to_vec();
        let config = match self.server_config(active, verifier.clone(), &offered) {
            Ok(config) => Arc::new(config),
            Err(why) => return Err((io::Error::other(why), Some(begun.io))),
        };
        let finished = begun.into_stream(config).into_fallible().await;
        finished.map_err(|(error, socket)| (error, Some(socket)))
    }

    /// Makes `stream` fail once the other end's certificate is no longer accepted.
    fn keep_checking(&self, stream: &mut Secure, usage: Usage, remote: String) -> io::Result<()> {
        let chain = stream.session.get_ref().1.peer_certificates().unwrap_or_default();
        stream.permit = Some(self.connections.add(chain, usage, remote)?);
        Ok(())
    }

    fn server_config(
        &self,
        active: &ActiveConfig,
        verifier: Arc<Verifier>,
        offered: &[NamedGroup],
    ) -> Result<ServerConfig, String> {
        let pair = active.rules.material().server.clone();
        let pair = pair.ok_or("tls: this port has no certificate")?;
        let provider = suites::for_client(&self.provider, offered);
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.versions)
            .map_err(|error| format!("tls: {error}"))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        active.enable_resumption(&mut config);
        Ok(config)
    }

    /// Runs the client side of a handshake. The server's certificate must be valid for `host`.
    pub async fn dial(&self, socket: Socket, host: &str) -> io::Result<Stream> {
        let stream = self.connect(socket, host).await?;
        Ok(Stream::Secure(Box::new(Peekable::new(stream))))
    }

    /// Like `dial`, but the connection ends once the server's certificate is no longer accepted.
    pub(super) async fn dial_peer(&self, socket: Socket, host: &str) -> io::Result<Stream> {
        let mut stream = self.connect(socket, host).await?;
        // No CA vouches for a self-signed certificate, so there is no verdict that could change.
        if !self.options.auto {
            self.keep_checking(&mut stream, Usage::Server, host.to_string())?;
        }
        Ok(Stream::Secure(Box::new(Peekable::new(stream))))
    }

    async fn connect(&self, socket: Socket, host: &str) -> io::Result<Secure> {
        let active = self.files.current();
        // Certificates never include the zone of an IPv6 address.
        let host = crate::types::url::without_zone(host);
        let verifier = Verifier::new(active.rules.clone(), host);
        // The name is used only for SNI. If `host` is not a valid name, pass an IP address, for
        // which rustls sends no SNI.
        let name = ServerName::try_from(host.to_string());
        let name = name.unwrap_or_else(|_| Ipv4Addr::UNSPECIFIED.into());
        let builder = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&self.versions)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match &active.rules.material().client {
            Some(pair) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.clone())))
            }
            None => builder.with_no_client_auth(),
        };
        if self.port == Port::Clients {
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        let connected =
            TlsConnector::from(Arc::new(config)).connect(name, Peekable::new(socket)).await;
        let error = match connected {
            Ok(stream) => return Ok(Secure::new(stream.into())),
            Err(error) => error,
        };
        let Some(Rejection { summary, why }) = verifier.refused() else {
            return Err(with_go_wording(error));
        };
        let why = why.to_string();
        if let Some(left_out) = self.lines.due(&format!("{host} {why}")) {
            tracing::warn!(
                "remote-host" = host,
                subject = summary.subject,
                serial = summary.serial,
                issuer = summary.issuer,
                error = why,
                "left-out" = left_out,
                "refused the certificate of a remote peer"
            );
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// Logs a rejected connection, with rate limiting.
    pub fn reject(&self, from: Origin, summary: &CertificateSummary, error: &str) {
        reject(&self.lines, self.port, from, summary, error);
    }
}

/// Logs a rejected connection. The rate limiter `lines` suppresses repeats, meaning lines with the
/// same IP address, certificate serial number and error.
pub fn reject(
    lines: &LogLimiter,
    port: Port,
    from: Origin,
    summary: &CertificateSummary,
    error: &str,
) {
    if summary.serial.is_empty() {
        port.reject(lines, from, error);
    } else if let Some(left_out) = lines.due(&format!("{:?} {} {error}", from.ip(), summary.serial))
    {
        let message = port.rejection_message();
        tracing::warn!(
            "remote-addr" = %from,
            subject = summary.subject,
            serial = summary.serial,
            issuer = summary.issuer,
            "ip-addresses" = ?summary.addresses,
            "dns-names" = ?summary.dns_names,
            error,
            "left-out" = left_out,
            "{message}"
        );
    }
}

fn describe_handshake_error(error: io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::NoCertificatesPresented) => RejectReason::NoCertificate.to_string(),
        _ => with_go_wording(error).to_string(),
    }
}

/// Without a thread, a lookup finds no names. The peer is then refused, and dials again.
fn run_lookup(lookup: peer_address::Lookup) -> BoxFuture<Vec<String>> {
    Box::pin(async move {
        threads::run_blocking("lookup", lookup).await.unwrap_or_else(|error| {
            tracing::error!(task = "lookup", %error, "failed to start a thread");
            Vec::new()
        })
    })
}
