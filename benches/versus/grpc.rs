//! gRPC calls straight over `h2`: the generator shares two cores with the servers it
//! measures, and a full client stack would cost as much as the server.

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

/// One HTTP/2 connection; cloning shares it.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    base: String,
    keyspace: Option<String>,
}

fn context<E: std::fmt::Display>(what: &'static str) -> impl Fn(E) -> String {
    move |error| format!("{what}: {error}")
}

impl Connection {
    /// `address` is a URL. The task that drives the connection ends with it.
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
        Ok(Connection { requests, base: address.to_string(), keyspace: None })
    }

    /// The same connection, for requests in a keyspace.
    pub fn within(&self, keyspace: &str) -> Connection {
        Connection { keyspace: Some(keyspace.to_string()), ..self.clone() }
    }

    /// One request, one answer. A gRPC status other than OK is an error with its text.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        question: &Q,
    ) -> Outcome<A> {
        let (answer, mut body) = self.request(path).await?;
        body.send_data(frame(question), true).map_err(context("body"))?;
        let mut answers = Answers::of(answer).await?;
        let message = answers.next().await?.ok_or("no message in the answer")?;
        answers.end().await?;
        A::decode(message).map_err(context("decode"))
    }

    /// Like `call`, of an answer that may be long: how many bytes it has. They are not kept.
    pub async fn measure<Q: Message>(&self, path: &str, question: &Q) -> Outcome<usize> {
        let (answer, mut body) = self.request(path).await?;
        body.send_data(frame(question), true).map_err(context("body"))?;
        let mut answers = Answers::of(answer).await?;
        let mut length = 0;
        while answers.fill().await? {
            length += answers.bytes.len();
            answers.bytes.clear();
        }
        answers.end().await?;
        Ok(length)
    }

    /// A stream with these questions, which stays open.
    pub async fn stream<Q: Message>(&self, path: &str, questions: &[Q]) -> Outcome<Answers> {
        let (answer, mut body) = self.request(path).await?;
        for question in questions {
            body.send_data(frame(question), false).map_err(context("body"))?;
        }
        let mut answers = Answers::of(answer).await?;
        answers.questions = Some(body);
        Ok(answers)
    }

    async fn request(&self, path: &str) -> Outcome<(ResponseFuture, SendStream<Bytes>)> {
        let mut requests = self.requests.clone().ready().await.map_err(context("ready"))?;
        let request = http::Request::post(format!("{}{path}", self.base));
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

/// Requests of the benchmark fit the initial windows, so sending them never waits.
fn frame(question: &impl Message) -> Bytes {
    let length = question.encoded_len();
    let mut frame = BytesMut::with_capacity(length + 5);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    question.encode(&mut frame).expect("the buffer was sized for the message");
    frame.freeze()
}

/// The messages of one answer.
pub struct Answers {
    stream: RecvStream,
    bytes: BytesMut,
    /// Ends the stream when it is dropped.
    questions: Option<SendStream<Bytes>>,
}

impl Answers {
    async fn of(answer: ResponseFuture) -> Outcome<Answers> {
        let answer = answer.await.map_err(context("answer"))?;
        check_status(answer.headers())?;
        Ok(Answers { stream: answer.into_body(), bytes: BytesMut::new(), questions: None })
    }

    /// Whether there was more.
    async fn fill(&mut self) -> Outcome<bool> {
        let Some(chunk) = self.stream.data().await else { return Ok(false) };
        let chunk = chunk.map_err(context("data"))?;
        let _ = self.stream.flow_control().release_capacity(chunk.len());
        self.bytes.extend_from_slice(&chunk);
        Ok(true)
    }

    /// The next message, as it was encoded.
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

/// One certificate for every server, and what trusts it.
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

/// For `--cert-file` and `--key-file`.
pub fn write_certificate(folder: &Path) -> (PathBuf, PathBuf) {
    let files = (folder.join("server.crt"), folder.join("server.key"));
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
