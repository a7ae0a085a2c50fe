//! One HTTP/2 connection that carries gRPC, JSON and plain requests, and never reconnects.

use crate::certificates::config;
use crate::grpc::framed;
use crate::harness::WAIT_TIMEOUT;
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Method, Request};
use quorate_test_support::ca::Pair;
use rustls::pki_types::ServerName;
use std::path::Path;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

#[derive(Clone)]
pub struct Connection {
    /// `None` if the server has refused the connection.
    requests: Option<SendRequest<Bytes>>,
    address: String,
    headers: Vec<(&'static str, String)>,
}

impl Connection {
    pub async fn plain(address: &str) -> Connection {
        Connection::over(address, TcpStream::connect(address).await.expect("it listens")).await
    }

    pub async fn secure(address: &str, authority: &Path, own: &Pair) -> Connection {
        let connector = tokio_rustls::TlsConnector::from(config(authority, Some(own), "h2"));
        let socket = TcpStream::connect(address).await.expect("it listens");
        let name = ServerName::try_from("127.0.0.1").expect("an address");

        // In TLS 1.3, the client's handshake ends before the server has checked its certificate.
        Connection::over(address, connector.connect(name, socket).await.expect("a handshake")).await
    }

    async fn over(
        address: &str,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Connection {
        // A response that is not read to its end must not hold up the others.
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(64 << 20);

        let requests = builder.handshake(stream).await.ok().map(|(requests, driver)| {
            tokio::spawn(driver);
            requests
        });
        Connection { requests, address: address.to_string(), headers: Vec::new() }
    }

    /// Returns a handle to the same connection that adds a header to each request.
    pub fn with(&self, name: &'static str, value: &str) -> Connection {
        let mut connection = self.clone();
        connection.headers.push((name, value.to_string()));
        connection
    }

    pub async fn grpc(&self, path: &str, message: &impl prost::Message) -> Reply {
        let connection = self.with("content-type", "application/grpc");
        connection.send(Method::POST, path, framed(message)).await
    }

    pub async fn json(&self, path: &str, body: &serde_json::Value) -> Reply {
        self.send(Method::POST, path, body.to_string().into()).await
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send(Method::GET, path, Bytes::new()).await
    }

    pub async fn is_open(&self) -> bool {
        self.get("/version").await.response.is_some()
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Reply {
        let uri = format!("http://{}{path}", self.address);
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(()).expect("a request");

        let response = async {
            let mut requests = self.requests.clone()?.ready().await.ok()?;
            let (response, mut sender) = requests.send_request(request, false).ok()?;
            // The server may answer without reading the body.
            let _ = sender.send_data(body, true);
            response.await.ok()
        };
        Reply { response: response.await, received: Vec::new() }
    }
}

pub struct Reply {
    /// `None` if the connection is closed.
    response: Option<http::Response<h2::RecvStream>>,
    received: Vec<u8>,
}

impl Reply {
    /// Reads until the response has one of `texts`. Returns false if it ends or is cancelled first.
    pub async fn has_any(&mut self, texts: &[&str]) -> bool {
        let Some(response) = &mut self.response else { return false };
        let body = response.body_mut();

        loop {
            let received = String::from_utf8_lossy(&self.received);
            if texts.iter().any(|text| received.contains(text)) {
                return true;
            }
            // A refused watch leaves its stream open.
            if received.contains("etcdserver: ") {
                return false;
            }

            let next = tokio::time::timeout(WAIT_TIMEOUT, body.data()).await;
            let Some(Ok(data)) = next.expect("the stream delivers or ends") else { return false };
            let _ = body.flow_control().release_capacity(data.len());
            self.received.extend_from_slice(&data);
        }
    }

    /// Returns the error message of a gRPC call that was refused at once.
    pub fn refusal(&self) -> String {
        let headers = self.response.as_ref().map(http::Response::headers);
        let status = headers.and_then(tonic::Status::from_header_map);
        status.map(|status| status.message().to_string()).unwrap_or_default()
    }
}
