//! A minimal gRPC client built directly on `h2`. The load generator shares two cores with the
//! servers that it measures, and a full client stack would use as much CPU as the server.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use rustls::pki_types::ServerName;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

pub type Outcome<T> = Result<T, String>;

/// An HTTP/2 connection. Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    base: String,
    keyspace: Option<String>,
    token: Option<String>,
}

fn context<E: std::fmt::Display>(what: &'static str) -> impl Fn(E) -> String {
    move |error| format!("{what}: {error}")
}

impl Connection {
    /// Connects to the URL `address`. The background task that drives the connection ends when the
    /// connection closes.
    pub async fn open(address: &str) -> Outcome<Connection> {
        let (scheme, place) = address.split_once("://").ok_or("the address is no URL")?;
        let socket = tokio::net::TcpStream::connect(place).await.map_err(context("connect"))?;
        socket.set_nodelay(true).map_err(context("nodelay"))?;
        if scheme == "http" {
            return Connection::over(socket, address).await;
        }
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let stream = identity().connector.connect(name, socket).await.map_err(context("TLS"))?;
        Connection::over(stream, address).await
    }

    async fn over<S>(stream: S, address: &str) -> Outcome<Connection>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (requests, driver) = h2::client::Builder::new()
            .initial_window_size(2 << 20)
            .initial_connection_window_size(32 << 20)
            .enable_push(false)
            .handshake::<_, Bytes>(stream)
            .await
            .map_err(context("handshake"))?;
        tokio::spawn(async move {
            let _ = driver.await;
        });
        Ok(Connection { requests, base: address.to_string(), keyspace: None, token: None })
    }

    /// Returns a handle to the same connection that sends its requests to `keyspace`.
    pub fn for_keyspace(&self, keyspace: &str) -> Connection {
        Connection { keyspace: Some(keyspace.to_string()), ..self.clone() }
    }

    /// Returns a handle to the same connection that sends `token` with its requests.
    pub fn with_token(&self, token: &str) -> Connection {
        Connection { token: Some(token.to_string()), ..self.clone() }
    }

    /// Makes a unary call. A gRPC status other than OK is returned as an error with the status
    /// message.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        request: &Q,
    ) -> Outcome<A> {
        let (response, mut body) = self.request(path).await?;
        body.send_data(frame(request), true).map_err(context("body"))?;
        let mut responses = ResponseStream::of(response).await?;
        let message = responses.next().await?.ok_or("no message in the answer")?;
        responses.end().await?;
        A::decode(message).map_err(context("decode"))
    }

    /// Makes a unary call and returns the size of the response in bytes. The response may be large,
    /// so it is discarded as it arrives.
    pub async fn measure<Q: Message>(&self, path: &str, request: &Q) -> Outcome<usize> {
        let (response, mut body) = self.request(path).await?;
        body.send_data(frame(request), true).map_err(context("body"))?;
        let mut responses = ResponseStream::of(response).await?;
        let mut length = 0;
        while responses.fill().await? {
            length += responses.bytes.len();
            responses.bytes.clear();
        }
        responses.end().await?;
        Ok(length)
    }

    /// Opens a bidirectional stream and sends `requests` on it. The stream stays open.
    pub async fn stream<Q: Message>(&self, path: &str, requests: &[Q]) -> Outcome<ResponseStream> {
        let (response, mut body) = self.request(path).await?;
        for request in requests {
            body.send_data(frame(request), false).map_err(context("body"))?;
        }
        let mut responses = ResponseStream::of(response).await?;
        responses.request_body = Some(body);
        Ok(responses)
    }

    async fn request(&self, path: &str) -> Outcome<(ResponseFuture, SendStream<Bytes>)> {
        let mut requests = self.requests.clone().ready().await.map_err(context("ready"))?;
        let request = http::Request::post(format!("{}{path}", self.base));
        let request =
            self.token.iter().fold(request, |request, token| request.header("token", token));
        let request = self
            .keyspace
            .iter()
            .fold(request, |request, name| request.header("quorate-keyspace", name))
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            .body(())
            .map_err(context("request"))?;
        requests.send_request(request, false).map_err(context("send"))
    }
}

/// Encodes a message as a gRPC frame. The benchmark's requests fit the initial flow-control
/// windows, so sending a frame never waits.
fn frame(request: &impl Message) -> Bytes {
    let length = request.encoded_len();
    let mut frame = BytesMut::with_capacity(length + 5);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    request.encode(&mut frame).expect("the buffer was sized for the message");
    frame.freeze()
}

/// The response messages of one call.
pub struct ResponseStream {
    stream: RecvStream,
    bytes: BytesMut,
    /// The request half of a bidirectional stream, held to keep the stream open.
    request_body: Option<SendStream<Bytes>>,
}

impl ResponseStream {
    async fn of(response: ResponseFuture) -> Outcome<ResponseStream> {
        let response = response.await.map_err(context("answer"))?;
        check_status(response.headers())?;
        Ok(ResponseStream {
            stream: response.into_body(),
            bytes: BytesMut::new(),
            request_body: None,
        })
    }

    /// Sends another request on a bidirectional stream.
    pub fn send(&mut self, request: &impl Message) -> Outcome<()> {
        let body = self.request_body.as_mut().ok_or("the call has no stream of requests")?;
        body.send_data(frame(request), false).map_err(context("body"))
    }

    /// Appends the next data frame to the buffer. Returns false at the end of the stream.
    async fn fill(&mut self) -> Outcome<bool> {
        let Some(chunk) = self.stream.data().await else { return Ok(false) };
        let chunk = chunk.map_err(context("data"))?;
        let _ = self.stream.flow_control().release_capacity(chunk.len());
        self.bytes.extend_from_slice(&chunk);
        Ok(true)
    }

    /// Returns the next message without decoding it, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Outcome<Option<Bytes>> {
        loop {
            if let Some(length) = self.bytes.get(1..5) {
                let length = u32::from_be_bytes(length.try_into().expect("four bytes")) as usize;
                if self.bytes.len() >= 5 + length {
                    self.bytes.advance(5);
                    return Ok(Some(self.bytes.split_to(length).freeze()));
                }
            }
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }

    async fn end(mut self) -> Outcome<()> {
        match self.stream.trailers().await.map_err(context("trailers"))? {
            Some(trailers) => check_status(&trailers),
            None => Ok(()),
        }
    }
}

/// The self-signed certificate that all servers use, and a TLS connector that trusts it.
struct Identity {
    certificate: String,
    key: String,
    connector: TlsConnector,
}

fn identity() -> &'static Identity {
    static IDENTITY: OnceLock<Identity> = OnceLock::new();
    IDENTITY.get_or_init(|| {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_string()]);
        let made = made.expect("a certificate for an address");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).expect("a good certificate");
        #[expect(deprecated, reason = "warns of key exchange that etcd 3.5 does not know either")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions that the provider has")
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = TlsConnector::from(Arc::new(config));
        let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
        Identity { certificate, key, connector }
    })
}

/// Writes the certificate and key into `dir`, and returns their paths for `--cert-file` and
/// `--key-file`.
pub fn write_certificate(dir: &Path) -> (PathBuf, PathBuf) {
    let files = (dir.join("server.crt"), dir.join("server.key"));
    for (path, text) in [(&files.0, &identity().certificate), (&files.1, &identity().key)] {
        std::fs::write(path, text).expect("the benchmark's own folder takes a file");
    }
    files
}

fn check_status(headers: &http::HeaderMap) -> Outcome<()> {
    match headers.get("grpc-status").map(|value| value.as_bytes()) {
        None | Some(b"0") => Ok(()),
        Some(code) => Err(format!(
            "grpc status {} {}",
            String::from_utf8_lossy(code),
            headers.get("grpc-message").and_then(|m| m.to_str().ok()).unwrap_or("")
        )),
    }
}
