//! What is asked at which port: not every port serves everything, and members' ports answer
//! strangers as etcd's do.

use super::server::Serves;
use crate::io::Lines;
use crate::io::descriptors::{CLIENTS, PEERS, Room};
use crate::node::NodeHandle;
use crate::node::metrics::{Page, Type};
use crate::types::Member;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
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

    /// Whether a page may be asked for here; for strangers those of `stranger` come before.
    pub fn page(self, path: &str) -> bool {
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

/// What etcd's members ask each other by HTTP, answered at a members' port; `None` for all else.
pub fn stranger(node: &NodeHandle, request: &Request<Body>) -> Option<Response<Body>> {
    let path = request.uri().path();
    let is_raft = path == "/raft" || path.starts_with("/raft/");
    if !is_raft && path != "/members" {
        return None;
    }
    let (status, kind, text) = if is_raft {
        etcd_knocks(request.headers());
        // etcd understands this text: it logs "server version incompatibility" and waits.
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

/// An etcd member that takes this one for its like. One line in a while: it asks for ever.
fn etcd_knocks(headers: &HeaderMap) {
    static LINES: Lines = Lines::new();
    let Some(left_out) = LINES.due("") else { return };
    let said = |name: &str| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or("unknown").chars().take(100).collect::<String>()
    };
    tracing::warn!(
        "remote-peer-id" = said("x-server-from"),
        "remote-peer-version" = said("x-server-version"),
        "remote-peer-urls" = said("x-peerurls"),
        "left-out" = left_out,
        "an etcd member tried to connect as a peer, but etcd and Quorate members cannot be mixed \
         in one cluster; migrate the data with a snapshot or \"etcdctl make-mirror\""
    );
}

/// As etcd writes its members, in the order of their ids.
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

/// A body that keeps its place until it has been sent or given up.
pub struct Held {
    pub body: Body,
    pub place: Option<OwnedSemaphorePermit>,
}

impl tonic::codegen::Body for Held {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() {
            self.place = None;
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

/// Accepted connections of the process, by the kind of port.
pub fn metrics(page: &mut Page) {
    let rooms = [("client", &CLIENTS), ("peer", &PEERS)];
    let mut family = |name: &str, kind, help: &str, value: fn(&Room) -> u64| {
        page.family(name, kind, help);
        for (port, room) in rooms {
            page.value(name, &[("port", port)], value(room));
        }
    };
    family(
        "quorate_connections_open",
        Type::Gauge,
        "Accepted connections that are open.",
        |room| room.open() as u64,
    );
    family(
        "quorate_connections_refused_total",
        Type::Counter,
        "Number of incoming connections closed immediately because this member was short of file \
         descriptors.",
        Room::refused,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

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
        assert!(Serves::Status.page("/health") && Serves::Status.page("/readyz/data_corruption"));
        assert!(!Serves::Status.page("/v3/kv/range") && !Serves::Grpc.page("/health"));
        assert!(Serves::Strangers.page("/version") && !Serves::Strangers.page("/v3/kv/put"));
    }
}
