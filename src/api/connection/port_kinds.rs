//! Defines which requests each kind of port serves. Also answers HTTP requests that non-members
//! send to a peer port, in the same way as etcd.

use super::server::Serves;
use crate::member::NodeHandle;
use crate::telemetry::metrics::{Page, Type};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_engine::io::LogLimiter;
use quorate_engine::io::descriptors::{CLIENTS, ConnectionLimit, PEERS};
use quorate_kv::types::Member;
use serde_json::{Map, Value};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, header};

impl Serves {
    pub fn grpc(self) -> bool {
        matches!(self, Serves::Everything | Serves::Grpc | Serves::Strangers)
    }

    /// Returns whether this kind of port serves the HTTP path. On a peer port, `peer_port_response`
    /// handles its own paths first.
    pub fn serves_path(self, path: &str) -> bool {
        let status = path.starts_with("/health")
            || path.starts_with("/livez")
            || path.starts_with("/readyz")
            || path == "/metrics";
        match self {
            Serves::Everything | Serves::Http => true,
            Serves::Status => status,
            Serves::Strangers => path == "/version" || path == "/health",
            Serves::Grpc => false,
        }
    }
}

/// Responds on a peer port to the HTTP paths that etcd members use among themselves. Returns `None`
/// for any other path.
pub fn peer_port_response(node: &NodeHandle, request: &Request<Body>) -> Option<Response<Body>> {
    let path = request.uri().path();
    let is_raft = path == "/raft" || path.starts_with("/raft/");
    if !is_raft && path != "/members" {
        return None;
    }
    let (status, kind, text) = if is_raft {
        warn_of_etcd_peer(request.headers());
        // Reject the etcd member with a response that etcd recognises. It then logs "server version
        // incompatibility" and waits before it retries.
        (412, "text/plain; charset=utf-8", "incompatible version\n".to_string())
    } else if request.method() == Method::GET {
        (200, "application/json", members(&node.members()))
    } else {
        (405, "text/plain; charset=utf-8", "Method Not Allowed\n".to_string())
    };
    let mut response = Response::new(Body::new(text));
    *response.status_mut() = status.try_into().expect("a status from above");
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    let cluster = HeaderValue::try_from(format!("{:x}", node.cluster_id().0));
    headers.insert("x-etcd-cluster-id", cluster.expect("hexadecimal is ASCII"));
    Some(response)
}

/// Logs a warning that an etcd member tried to connect as a peer. The warning is rate-limited,
/// because etcd retries forever.
fn warn_of_etcd_peer(headers: &HeaderMap) {
    static LINES: LogLimiter = LogLimiter::new();
    let Some(suppressed) = LINES.due("") else { return };
    let header_text = |name: &str| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or("unknown").chars().take(100).collect::<String>()
    };
    tracing::warn!(
        "remote-peer-id" = header_text("x-server-from"),
        "remote-peer-version" = header_text("x-server-version"),
        "remote-peer-urls" = header_text("x-peerurls"),
        "left-out" = suppressed,
        "an etcd member tried to connect as a peer, but etcd and Quorate members cannot be mixed \
         in one cluster; migrate the data with a snapshot or \"etcdctl make-mirror\""
    );
}

/// Formats the members as JSON in etcd's format, sorted by ID.
fn members(rows: &[Member]) -> String {
    let mut rows: Vec<&Member> = rows.iter().collect();
    rows.sort_by_key(|row| row.id);
    let one = |row: &Member| {
        let mut fields = Map::new();
        fields.insert("id".into(), row.id.0.into());
        fields.insert("peerURLs".into(), row.peer_urls.clone().into());
        if row.is_learner {
            fields.insert("isLearner".into(), true.into());
        }
        if !row.name.is_empty() {
            fields.insert("name".into(), row.name.clone().into());
        }
        if !row.client_urls.is_empty() {
            fields.insert("clientURLs".into(), row.client_urls.clone().into());
        }
        Value::Object(fields)
    };
    format!("{}\n", Value::Array(rows.into_iter().map(one).collect()))
}

/// A response body that holds a semaphore permit until it has been sent or dropped.
pub struct PermitBody {
    pub body: Body,
    pub permit: Option<OwnedSemaphorePermit>,
}

impl tonic::codegen::Body for PermitBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() {
            self.permit = None;
        }
        Poll::Ready(frame)
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Writes the metrics of accepted connections, by kind of port.
pub fn metrics(page: &mut Page) {
    let budgets = [("client", &CLIENTS), ("peer", &PEERS)];
    let mut family = |name: &str, kind, help: &str, value: fn(&ConnectionLimit) -> u64| {
        page.family(name, kind, help);
        for (port, budget) in budgets {
            page.value(name, &[("port", port)], value(budget));
        }
    };
    family(
        "quorate_connections_open",
        Type::Gauge,
        "Number of open incoming connections, by kind of port.",
        |budget| budget.open() as u64,
    );
    family(
        "quorate_connections_refused_total",
        Type::Counter,
        "Number of incoming connections closed immediately because this member was short of file \
         descriptors.",
        ConnectionLimit::refused,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_kv::types::NodeId;

    #[test]
    fn members_are_written_as_etcd_does() {
        let row = |id, name: &str| Member {
            id: NodeId(id),
            name: name.into(),
            peer_urls: vec!["http://a:1".into()],
            ..Member::default()
        };
        let text = members(&[row(u64::MAX, "b"), row(1, "")]);
        let expected = serde_json::json!([
            { "id": 1, "peerURLs": ["http://a:1"] },
            { "id": u64::MAX, "name": "b", "peerURLs": ["http://a:1"] },
        ]);
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), expected);
    }

    #[test]
    fn a_port_serves_what_it_is_for() {
        assert!(Serves::Everything.grpc() && !Serves::Status.grpc() && !Serves::Http.grpc());
        assert!(
            Serves::Status.serves_path("/health")
                && Serves::Status.serves_path("/readyz/data_corruption")
        );
        assert!(
            !Serves::Status.serves_path("/v3/kv/range") && !Serves::Grpc.serves_path("/health")
        );
        assert!(
            Serves::Strangers.serves_path("/version")
                && !Serves::Strangers.serves_path("/v3/kv/put")
        );
    }
}
