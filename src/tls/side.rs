//! One side of a member, its clients' ports or its peers': handshakes with the certificates in
//! force, and the line in the log for each that fails.
#![allow(clippy::disallowed_methods, reason = "who is refused is waited for in real time")]

use super::TlsOptions;
use super::certificate::{Shown, Why};
use super::files::{Files, Material};
use super::stream::{Ahead, Guest, Secure, Stream, as_go_says};
use super::verify::{Refused, Rules, Verifier};
use super::x509::Usage;
use super::{ReverseDns, origin, suites};
use crate::io::Lines;
use crate::io::sockets::{Origin, Socket};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{ProducesTickets, ServerSessionMemoryCache, StoresServerSessions};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Sessions of clients that know no tickets.
const SESSIONS_MAX: usize = 1024;
/// Bytes that a refused client may still send before its connection is closed: closing with unread
/// bytes would take back the refusal that is on its way.
const LINGER_BYTES: usize = 64 << 10;
const LINGER: Duration = Duration::from_secs(1);

/// Whose ports these are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Clients,
    Peers,
}

/// What the files say, ready to be used.
#[derive(Debug)]
pub struct InForce {
    pub rules: Arc<Rules>,
    /// With the files change the tickets: nobody comes back by an old one.
    tickets: Option<Arc<dyn ProducesTickets>>,
    sessions: Arc<dyn StoresServerSessions>,
}

impl InForce {
    pub fn new(
        options: &TlsOptions,
        _provider: &Arc<CryptoProvider>,
        material: Material,
    ) -> Result<InForce, String> {
        Ok(InForce {
            rules: Arc::new(Rules::new(options, material)),
            // Without them every connection is a full handshake.
            tickets: ring::Ticketer::new().ok(),
            sessions: ServerSessionMemoryCache::new(SESSIONS_MAX),
        })
    }
}

#[derive(Debug)]
pub struct Side {
    port: Port,
    options: TlsOptions,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    files: Files,
    lines: Lines,
    reverse_dns: Option<ReverseDns>,
}

impl Side {
    /// Reads the certificates. The error is one line that names the file or the flag.
    pub fn open(options: &TlsOptions, port: Port) -> Result<Arc<Side>, String> {
        Side::open_with_reverse_dns(options, port, None)
    }

    /// Like `open`. `reverse_dns` lets the check of a peer's address try all of its DNS names
    /// instead of the one that the C library returns.
    pub fn open_with_reverse_dns(
        options: &TlsOptions,
        port: Port,
        reverse_dns: Option<ReverseDns>,
    ) -> Result<Arc<Side>, String> {
        let versions = suites::versions(options)?;
        let provider = suites::provider(options)?;
        if !options.allowed_cns.is_empty() && !options.allowed_hostnames.is_empty() {
            return Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={:?}, hostnames={:?})",
                options.allowed_cns, options.allowed_hostnames
            ));
        }
        if options.auto && options.client_cert_auth && options.trusted_ca_file.is_none() {
            let prefix = if port == Port::Peers { "peer-" } else { "" };
            return Err(format!(
                "--{prefix}client-cert-auth cannot verify the self-signed certificates of \
                 --{prefix}auto-tls: set --{prefix}trusted-ca-file, or remove either \
                 --{prefix}client-cert-auth or --{prefix}auto-tls"
            ));
        }
        let files = Files::open(options, &provider)?;
        let lines = Lines::default();
        let options = options.clone();
        Ok(Arc::new(Side { port, options, provider, versions, files, lines, reverse_dns }))
    }

    /// The server's half of a handshake. Whoever is refused is told, and so is the log.
    pub async fn accept(&self, socket: Ahead<Socket>, from: Origin) -> Option<Guest> {
        let in_force = self.files.current();
        let verifier = Verifier::new(in_force.rules.clone(), "");
        let config = match self.server_config(&in_force, verifier.clone()) {
            Ok(config) => TlsAcceptor::from(Arc::new(config)),
            Err(error) => {
                self.reject(from, &Shown::default(), &error);
                return None;
            }
        };
        let stream = match config.accept(socket).into_fallible().await {
            Ok(stream) => stream,
            Err((error, socket)) => {
                match verifier.refused() {
                    Some(Refused { shown, why }) => self.reject(from, shown, &why.to_string()),
                    // Somebody looked whether the port is open.
                    None if error.kind() == io::ErrorKind::UnexpectedEof => {}
                    None => self.reject(from, &Shown::default(), &in_words(error)),
                }
                linger(socket).await;
                return None;
            }
        };
        let (_, session) = stream.get_ref();
        let server_name = session.server_name().map(str::to_string);
        let leaf = match verifier.leaf() {
            Some(leaf) => Ok(Some(leaf.clone())),
            // A resumed session: its chain may have expired since the first handshake.
            None if in_force.rules.requires_client_certificate() => {
                let chain = session.peer_certificates().unwrap_or_default();
                let chain: Vec<&[u8]> = chain.iter().map(AsRef::as_ref).collect();
                in_force.rules.check(&chain, Usage::Client, UnixTime::now()).map(Some)
            }
            None => Ok(None),
        };
        let shown = leaf.as_ref().ok().and_then(Option::as_deref).map(Shown::of);
        let mut verdict = leaf.map(drop);
        if self.port == Port::Peers
            && !self.options.skip_client_san_verification
            && let (Ok(()), Some(shown), Some(ip)) = (&verdict, &shown, from.ip())
        {
            let covered = origin::check(shown, ip, self.reverse_dns).await;
            verdict = covered.map_err(|why| Box::new(Refused { shown: shown.clone(), why }));
        }
        if let Err(refused) = verdict {
            self.reject(from, &refused.shown, &refused.why.to_string());
            linger(stream).await;
            return None;
        }
        let stream = Stream::Secure(Box::new(Ahead::new(Secure::from(stream))));
        // As in etcd: users are told by certificates only where those are asked for by name.
        let names = self.port == Port::Clients && self.options.client_cert_auth;
        let common_name = shown.filter(|_| names).map(|shown| shown.common_name);
        Some(Guest { stream, common_name, server_name })
    }

    fn server_config(
        &self,
        force: &InForce,
        verifier: Arc<Verifier>,
    ) -> Result<ServerConfig, String> {
        let pair = force.rules.material().server.clone();
        let pair = pair.ok_or("tls: this port has no certificate")?;
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&self.versions)
            .map_err(|error| format!("tls: {error}"))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.session_storage = force.sessions.clone();
        if let Some(tickets) = &force.tickets {
            config.ticketer = tickets.clone();
        }
        Ok(config)
    }

    /// The dialer's half. `host` is what the other end's certificate must cover.
    pub async fn dial(&self, socket: Socket, host: &str) -> io::Result<Stream> {
        let in_force = self.files.current();
        // The zone of an IPv6 address is not part of any certificate.
        let host = host.split('%').next().unwrap_or(host);
        let verifier = Verifier::new(in_force.rules.clone(), host);
        // The name is only for SNI. With an address, rustls sends none.
        let name = ServerName::try_from(host.to_string());
        let name = name.unwrap_or_else(|_| Ipv4Addr::UNSPECIFIED.into());
        let builder = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&self.versions)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match &in_force.rules.material().client {
            Some(pair) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.clone())))
            }
            None => builder.with_no_client_auth(),
        };
        if self.port == Port::Clients {
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        let connected =
            TlsConnector::from(Arc::new(config)).connect(name, Ahead::new(socket)).await;
        let error = match connected {
            Ok(stream) => {
                return Ok(Stream::Secure(Box::new(Ahead::new(Secure::from(stream)))));
            }
            Err(error) => error,
        };
        let Some(Refused { shown, why }) = verifier.refused() else {
            return Err(as_go_says(error));
        };
        let why = why.to_string();
        if let Some(left_out) = self.lines.due(&format!("{host} {why}")) {
            tracing::warn!(
                "remote-host" = host,
                subject = shown.subject,
                serial = shown.serial,
                issuer = shown.issuer,
                error = why,
                "left-out" = left_out,
                "refused the certificate of a remote peer"
            );
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// The line for somebody who was not let in; one of a kind at a time.
    pub fn reject(&self, from: Origin, shown: &Shown, error: &str) {
        reject(&self.lines, self.port, from, shown, error);
    }
}

pub fn reject(lines: &Lines, port: Port, from: Origin, shown: &Shown, error: &str) {
    let ip = from.ip().map_or(String::new(), |ip| ip.to_string());
    let Some(left_out) = lines.due(&format!("{ip} {} {error}", shown.serial)) else { return };
    let message = match port {
        Port::Clients => "rejected connection on client endpoint",
        Port::Peers => "rejected connection on peer endpoint",
    };
    if shown.serial.is_empty() {
        tracing::warn!("remote-addr" = %from, error, "left-out" = left_out, "{message}");
    } else {
        tracing::warn!(
            "remote-addr" = %from,
            subject = shown.subject,
            serial = shown.serial,
            issuer = shown.issuer,
            "ip-addresses" = ?shown.addresses,
            "dns-names" = ?shown.dns_names,
            error,
            "left-out" = left_out,
            "{message}"
        );
    }
}

fn in_words(error: io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::NoCertificatesPresented) => Why::NoneShown.to_string(),
        _ => as_go_says(error).to_string(),
    }
}

/// Lets a last word arrive: says that nothing more comes, and reads for a moment what is still on
/// its way.
pub async fn linger<S>(mut stream: S)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let read = async {
        if stream.shutdown().await.is_ok() {
            let mut rest = [0; 1024];
            let mut total = 0;
            while let Ok(read @ 1..) = stream.read(&mut rest).await {
                total += read;
                if total > LINGER_BYTES {
                    break;
                }
            }
        }
    };
    let _ = tokio::time::timeout(LINGER, read).await;
}
