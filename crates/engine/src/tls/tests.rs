//! Tests of `PeerNet` over loopback. Rejections and their log output are tested with the whole
//! server, in `tests/it/tls.rs`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets and files")]

use super::net::http_channel;
use super::*;
use crate::codec::frame::put_frame;
use crate::io::sockets::SocketOptions;
use crate::io::{Listener, Net};
use bytes::{Bytes, BytesMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("quorate-tls-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&path).expect("a directory");
        Folder(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Returns a peer TLS context with a self-signed certificate.
fn self_signed(folder: &Folder) -> Arc<TlsContext> {
    let options = TlsOptions { auto: true, self_signed_years: 1, ..TlsOptions::default() };
    let options = options.resolve(&folder.0, &["127.0.0.1".to_string()]).expect("a certificate");
    TlsContext::open(&options, Port::Peers).expect("it was just made")
}

fn frame() -> Bytes {
    let mut frame = BytesMut::new();
    put_frame(&mut frame, &[7; 300]);
    frame.freeze()
}

/// Listens on a free port, and returns the listener and the address to dial.
async fn listen(net: &PeerNet, scheme: &str) -> (Box<dyn Listener>, String) {
    let listener = net.listen(format!("{scheme}127.0.0.1:0")).await.expect("a free port");
    let address = format!("{scheme}{}", listener.local_addr());
    (listener, address)
}

async fn says_hello(net: &PeerNet, listener: &mut dyn Listener, address: String) {
    let dialing = net.dial(address);
    // Dial in a separate task, because a handshake needs both ends to run concurrently.
    let dialing = tokio::spawn(async move {
        let mut dialed = dialing.await.expect("it listens");
        dialed.writer.write_all(frame()).await.expect("sent");
        dialed
    });
    let mut accepted = listener.accept().await.expect("a connection");
    let mut dialed = dialing.await.expect("no panic");
    let mut bytes = BytesMut::new();
    while bytes.len() < frame().len() {
        assert!(accepted.reader.read(&mut bytes).await.expect("it arrives") > 0);
    }
    assert_eq!(bytes, frame());
    accepted.writer.write_all(Bytes::from_static(b"back")).await.expect("sent");
    let mut back = BytesMut::new();
    dialed.reader.read(&mut back).await.expect("it arrives");
    assert_eq!(&back[..], b"back");
    // A close without a TLS close_notify reads as a normal EOF.
    drop(accepted);
    assert_eq!(dialed.reader.read(&mut back).await.expect("no error"), 0);
}

#[tokio::test]
async fn members_reach_each_other_over_every_scheme() {
    let folder = Folder::new("schemes");
    let net = PeerNet::new(Some(self_signed(&folder)), None);
    for scheme in ["", "https://"] {
        let (mut listener, address) = listen(&net, scheme).await;
        says_hello(&net, &mut *listener, address).await;
    }
    for scheme in ["unix", "unixs"] {
        let address = format!("{scheme}://{}/{scheme}.sock", folder.0.display());
        net.bind(&address, SocketOptions::default()).expect("a file");
        let mut listener = net.listen(address.clone()).await.expect("bound before");
        says_hello(&net, &mut *listener, address).await;
        let file = listener.local_addr();
        assert!(Path::new(&file).exists());
        drop(listener);
        assert!(!Path::new(&file).exists(), "the file goes with its socket");
    }
    let plain = PeerNet::new(None, None);
    let error = plain.dial("https://127.0.0.1:1".to_string()).await.expect_err("no certificate");
    assert!(error.to_string().contains("https needs certificates"), "{error}");
}

#[tokio::test]
async fn a_port_in_use_is_found_before_it_is_needed() {
    let net = PeerNet::new(None, None);
    let (_listener, address) = listen(&net, "").await;
    let error = net.bind(&address, SocketOptions::default()).expect_err("somebody has it");
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
}

#[tokio::test]
async fn http_is_forwarded_and_idle_connections_block_nothing() {
    let (sender, mut http_connections) = http_channel();
    let net = PeerNet::new(None, Some(sender));
    let (mut listener, address) = listen(&net, "").await;
    let connect = async || tokio::net::TcpStream::connect(&address).await.expect("it listens");
    let mut silent = Vec::new();
    for _ in 0..10 {
        silent.push(connect().await);
    }
    let mut browser = connect().await;
    browser.write_all(b"GET /version HTTP/1.1\r\n").await.expect("sent");
    says_hello(&net, &mut *listener, address.clone()).await;
    let accepting = async { listener.accept().await.map(drop) };
    let mut guest = crate::io::biased_select! {
        guest = http_connections.recv() => guest.expect("handed on"),
        _ = accepting => panic!("no other connection sends a frame"),
    };
    let mut line = [0; 12];
    guest.stream.read_exact(&mut line).await.expect("what it said is still there");
    assert_eq!(&line, b"GET /version");
}

#[tokio::test]
async fn pending_connections_are_limited_per_address() {
    let net = PeerNet::new(None, None);
    let (mut listener, address) = listen(&net, "").await;
    let task = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(tokio::net::TcpStream::connect(&address).await.expect("it listens"));
    }
    // Connections over the limit are closed immediately, well before the handshake timeout.
    let mut last = silent.pop().expect("some");
    let mut nothing = [0; 1];
    let read = tokio::time::timeout(Duration::from_secs(4), last.read(&mut nothing)).await;
    assert!(matches!(read.expect("closed soon"), Ok(0) | Err(_)));
    task.abort();
}

#[tokio::test]
async fn a_tls_port_explains_itself_only_to_plain_http_1_clients() {
    let folder = Folder::new("plain");
    let net = PeerNet::new(Some(self_signed(&folder)), None);
    let (mut listener, _) = listen(&net, "https://").await;
    let address = listener.local_addr();
    let task = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let answer_to = async |request: &str| {
        let mut client = tokio::net::TcpStream::connect(&address).await.expect("it listens");
        client.write_all(request.as_bytes()).await.expect("sent");
        client.shutdown().await.expect("sent");
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("closed");
        answer
    };
    assert!(answer_to("GET / HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.0 400 Bad Request"));
    assert_eq!(answer_to("PRI * HTTP/2.0\r\n\r\n").await, "");
    assert_eq!(answer_to("hello").await, "");
    task.abort();
}

#[test]
fn a_peekable_stream_keeps_vectored_writes() {
    use tokio::io::AsyncWrite as _;
    let (stream, _other_end) = tokio::io::duplex(1);
    assert!(stream.is_write_vectored());
    assert!(stream::Peekable::new(stream).is_write_vectored());
}
