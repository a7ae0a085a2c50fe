//! A TLS client that can present a certificate.

use crate::grpc::{framed, rpc};
use quorate_test_support::ca::Pair;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub type TlsStream = StreamOwned<ClientConnection, TcpStream>;

pub fn config(authority: &Path, own: Option<&Pair>, protocol: &str) -> Arc<ClientConfig> {
    #[expect(deprecated, reason = "warns that ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority).expect("PEM")).expect("an authority");
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(pair) => {
            let chain = vec![CertificateDer::from_pem_file(&pair.certificate).expect("PEM")];
            let key = PrivateKeyDer::from_pem_file(&pair.key).expect("PEM");
            builder.with_client_auth_cert(chain, key).expect("a pair")
        }
    };
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    Arc::new(config)
}

/// Opens a TLS connection. The handshake is lazy, so a refusal may surface only on the first read.
pub fn connect(address: &str, authority: &Path, own: Option<&Pair>) -> Result<TlsStream, String> {
    connect_as("127.0.0.1", address, authority, own)
}

/// Like `connect`, but with `name` as the TLS server name.
pub fn connect_as(
    name: &str,
    address: &str,
    authority: &Path,
    own: Option<&Pair>,
) -> Result<TlsStream, String> {
    let name = ServerName::try_from(name.to_string()).expect("a name");
    let config = config(authority, own, "http/1.1");
    let session = ClientConnection::new(config, name).map_err(|e| e.to_string())?;
    let socket = TcpStream::connect(address).map_err(|e| e.to_string())?;
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
    Ok(StreamOwned::new(session, socket))
}

/// Sends one HTTP/1.1 GET on a new TLS connection, and returns the status and the body.
pub fn get(
    address: &str,
    authority: &Path,
    own: Option<&Pair>,
    path: &str,
) -> Result<(u16, String), String> {
    request(&mut connect(address, authority, own)?, path, true)
}

/// Sends a GET on `stream`. The connection is kept alive unless `last` is set.
pub fn request(stream: &mut TlsStream, path: &str, last: bool) -> Result<(u16, String), String> {
    let end = if last { "close" } else { "keep-alive" };
    let text = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: {end}\r\n\r\n");
    stream.write_all(text.as_bytes()).map_err(|e| e.to_string())?;
    let mut answer = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let text = String::from_utf8_lossy(&answer).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.to_ascii_lowercase();
            let length = length.split("content-length: ").nth(1).and_then(|rest| {
                rest.split("\r\n").next().and_then(|number| number.parse::<usize>().ok())
            });
            if length.is_some_and(|length| body.len() >= length) {
                let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
                return Ok((status.ok_or("no status")?, body.to_string()));
            }
        }
        match stream.read(&mut chunk).map_err(|e| e.to_string())? {
            0 => return Err(format!("closed after {text:?}")),
            read => answer.extend_from_slice(&chunk[..read]),
        }
    }
}

/// Sends a gRPC put with a client certificate and no token, and returns its `grpc-status`.
pub async fn put(address: &str, authority: &Path, own: &Pair) -> String {
    let connector = tokio_rustls::TlsConnector::from(config(authority, Some(own), "h2"));
    let socket = tokio::net::TcpStream::connect(address).await.expect("it listens");
    let name = ServerName::try_from("127.0.0.1").expect("an address");
    let stream = connector.connect(name, socket).await.expect("a handshake");
    let (mut requests, driver) = h2::client::handshake(stream).await.expect("HTTP/2");
    let driver = tokio::spawn(driver);
    let put =
        quorate::api::proto::etcdserverpb::PutRequest { key: "a".into(), ..Default::default() };
    let request = rpc(&format!("https://{address}/etcdserverpb.KV/Put"));
    let (answer, mut sender) = requests.send_request(request, false).expect("sent");
    sender.send_data(framed(&put), true).expect("sent");
    let answer = answer.await.expect("answered");
    let mut status = answer.headers().get("grpc-status").cloned();
    let mut body = answer.into_body();
    while let Some(data) = body.data().await {
        drop(data.expect("the answer's message"));
    }
    if let Some(trailers) = body.trailers().await.expect("the answer's end") {
        status = status.or(trailers.get("grpc-status").cloned());
    }
    driver.abort();
    status.expect("a status").to_str().expect("a number").to_string()
}
