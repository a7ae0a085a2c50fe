//! Forwards requests for a keyspace that is hosted on other members, or that this member cannot serve
//! now. Requests are passed on unchanged, over HTTP/2 in a tunnel between the peer
//! ports.
//!
//! The receiving member checks permissions. Headers describe the client's original connection: its
//! keyspace, its address, its certificate and the kind of port. They overwrite any client headers with the same
//! names, and are trusted only on a tunnel. A forwarded write is never retried.

use super::refusal::refusal;
use crate::api::admission::authentication::CertificateName;
use crate::api::admission::in_flight_limits::{ConnectionLoad, InFlight};
use crate::api::connection::server::{ConnectionInfo, Serves};
use crate::api::relay_channels::{connection_lost_status, unreachable_status};
use crate::member::clients::Source;
use crate::member::logins::Voucher;
use crate::member::{NodeHandle, Served};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use prost::Message as _;
use quorate_engine::types::version::ClusterVersion;
use quorate_etcd_api::proto::quorate::ClientConnection;
use quorate_kv::types::NodeId;
use quorate_kv::types::auth::PasswordId;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;

pub(crate) use crate::api::connection::server::Hop;
pub use crate::api::relay_channels::{Relay, RelayChannel};

const KEYSPACE: &str = "quorate-via-keyspace";
const CERTIFICATE: &str = "quorate-via-certificate";
const PORT: &str = "quorate-via-port";
const CONNECTION: &str = "quorate-via-connection";
const ADMINISTRATOR: &str = "quorate-via-administrator";
const HOP: &str = "quorate-via-hop";
const VOUCHER: &str = "quorate-via-login";
pub(crate) const RESUME: &str = "quorate-via-resume";
/// In a detour: the call must see every write that was acknowledged before it.
const BARRIER: &str = "quorate-via-barrier";
/// In a detour: the index and the revision that the call's state must have reached.
const SERVED: &str = "quorate-via-served";
/// In the response to a detour: the index that the serving member had applied.
const APPLIED: &str = "quorate-via-applied";
const PORTS: [Serves; 5] =
    [Serves::Everything, Serves::Grpc, Serves::Http, Serves::Status, Serves::Strangers];

fn text(text: &(impl AsRef<[u8]> + ?Sized)) -> HeaderValue {
    HeaderValue::try_from(BASE64_STANDARD.encode(text)).expect("it is ASCII")
}

fn read_text(headers: &HeaderMap, name: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(headers.get(name)?).ok()?).ok()
}

/// Writes the headers that describe the client's original connection to the receiving member.
pub fn write_origin_headers(headers: &mut HeaderMap, keyspace: &str, via: &ConnectionInfo) {
    headers.insert(KEYSPACE, text(keyspace));
    let port = PORTS.iter().position(|port| *port == via.serves).expect("all are listed");
    headers.insert(PORT, text(&port.to_string()));
    match &via.certificate {
        Some(name) => headers.insert(CERTIFICATE, text(&name.0)),
        None => headers.remove(CERTIFICATE),
    };
    for name in [HOP, VOUCHER, RESUME, BARRIER, SERVED, CONNECTION, ADMINISTRATOR] {
        headers.remove(name);
    }

    if let Some(Source { connection, administrator }) = &via.source {
        headers.insert(CONNECTION, text(&connection.describe().encode_to_vec()));
        if let Some(name) = administrator {
            headers.insert(ADMINISTRATOR, text(&**name));
        }
    }

    headers.remove(http::header::HOST);
    // Remove the client's `Connection` header. Any header that it names is stripped when the
    // request is sent over HTTP/2, so a client could use it to remove the headers set above.
    headers.remove(http::header::CONNECTION);
}

pub(crate) fn write_hop(headers: &mut HeaderMap, hop: Hop) {
    match hop {
        Hop::Lookup => headers.insert(HOP, HeaderValue::from_static("lookup")),
        Hop::ToHost => headers.remove(HOP),
        Hop::Detour => headers.insert(HOP, HeaderValue::from_static("detour")),
        Hop::Survey => headers.insert(HOP, HeaderValue::from_static("survey")),
    };
}

pub(crate) fn write_barrier(headers: &mut HeaderMap) {
    headers.insert(BARRIER, HeaderValue::from_static("1"));
}

pub(crate) fn needs_barrier<B>(request: &Request<B>) -> bool {
    request.extensions().get() == Some(&Hop::Detour) && request.headers().contains_key(BARRIER)
}

pub(crate) fn write_served(headers: &mut HeaderMap, Served { index, revision }: Served) {
    headers.insert(SERVED, text(&format!("{index} {revision}")));
}

/// Returns what the sender of a detour has served, if the call could otherwise get an older state.
pub(crate) fn read_served<B>(request: &Request<B>) -> Option<Served> {
    if request.extensions().get() != Some(&Hop::Detour) {
        return None;
    }

    let text = read_text(request.headers(), SERVED)?;
    let (index, revision) = text.split_once(' ')?;
    Some(Served { index: index.parse().ok()?, revision: revision.parse().ok()? })
}

pub(crate) fn write_voucher(headers: &mut HeaderMap, Voucher { user, password }: &Voucher) {
    headers.insert(VOUCHER, text(&format!("{} {user}", password.0)));
}

/// Returns the voucher of a request or a response that has arrived through a tunnel.
pub(crate) fn read_voucher(node: &NodeHandle, headers: &HeaderMap) -> Option<Voucher> {
    // A member of an earlier release would pass on such a header of its client.
    let text = read_text(headers, VOUCHER)
        .filter(|_| node.cluster_state().version >= ClusterVersion::V6)?;
    let (password, user) = text.split_once(' ')?;
    Some(Voucher { user: user.to_string(), password: PasswordId(password.parse().ok()?) })
}

/// Says in the response to a detour how new the state is that it comes from.
pub(crate) fn write_applied(node: &NodeHandle, response: &mut Response<Body>) {
    response.headers_mut().insert(APPLIED, node.applied_index().into());
}

/// Returns the index that the sender of this response to a detour has applied.
fn applied_index(response: &Response<Body>) -> Option<u64> {
    response.headers().get(APPLIED)?.to_str().ok()?.parse().ok()
}

/// Prepares `host`'s response to a detour for the client. `node` is the keyspace's replica on this member.
pub(crate) fn accept(
    node: &NodeHandle,
    host: NodeId,
    mut response: Response<Body>,
) -> Response<Body> {
    if let Some(index) = applied_index(&response) {
        node.note_relayed_index(host, index);
    }

    response.headers_mut().remove(APPLIED);
    response.map(|body| Body::new(ForwardedBody { body, is_grpc: true, _in_flight: None }))
}

/// Reconstructs the client's original connection from the headers of a request that arrived through
/// `tunnel`.
pub fn read_origin_headers(
    node: &NodeHandle,
    headers: &HeaderMap,
    tunnel: &ConnectionInfo,
) -> ConnectionInfo {
    // A member of an earlier release would pass on its client's headers of these kinds.
    let trusts_all = node.cluster_version() >= ClusterVersion::V6;

    let text = |name| read_text(headers, name);
    let hop = match headers.get(HOP).map(HeaderValue::as_bytes) {
        Some(b"lookup") => Hop::Lookup,
        Some(b"detour") => Hop::Detour,
        Some(b"survey") if trusts_all => Hop::Survey,
        _ => Hop::ToHost,
    };

    let port = text(PORT).and_then(|port| PORTS.get(port.parse::<usize>().ok()?));
    ConnectionInfo {
        serves: port.copied().unwrap_or(Serves::Strangers),
        certificate: text(CERTIFICATE).map(CertificateName),
        // If the keyspace header is missing, use an empty name, which matches no keyspace. `None`
        // would select the default keyspace.
        keyspace: Some(text(KEYSPACE).unwrap_or_default()),
        // Give each forwarded request its own counters for the in-flight limits, so that clients
        // that share the tunnel do not share one allowance. The forwarding member has already
        // applied the limits to the client's real connection.
        load: ConnectionLoad::of_forwarded_request().into(),
        hop: Some(hop),
        source: trusts_all.then(|| read_source(node, headers)).flatten(),
        ..tunnel.clone()
    }
}

fn read_source(node: &NodeHandle, headers: &HeaderMap) -> Option<Source> {
    let described = BASE64_STANDARD.decode(headers.get(CONNECTION)?).ok()?;
    let connection = node.forwarded_connection(ClientConnection::decode(&described[..]).ok()?);
    Some(Source { connection, administrator: read_text(headers, ADMINISTRATOR).map(Into::into) })
}

/// Returns whether a request's headers say that another member forwarded it. A client can forge
/// this but gains nothing: this member then merely does not pass the request on to other members.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    // A detour leaves the whole request to this member.
    headers.contains_key(KEYSPACE) && !headers.contains_key(HOP)
}

pub async fn forward(
    mut to: RelayChannel,
    request: Request<Body>,
    is_grpc: bool,
    in_flight: InFlight,
) -> Response<Body> {
    // CONNECT requests and requests without a path cannot be forwarded over HTTP/2.
    let has_path =
        request.method() != http::Method::CONNECT && request.uri().path().starts_with('/');
    if !has_path {
        return refusal(is_grpc, &unreachable_status());
    }

    match to.call(request).await {
        Ok(response) => response
            .map(|body| Body::new(ForwardedBody { body, is_grpc, _in_flight: Some(in_flight) })),
        Err(status) => refusal(is_grpc, &status),
    }
}

/// The body of a forwarded response. If the tunnel breaks, a gRPC response ends with a status on which
/// clients reopen their streams.
struct ForwardedBody {
    body: Body,
    is_grpc: bool,
    _in_flight: Option<InFlight>,
}

impl http_body::Body for ForwardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx).map(|frame| match frame {
            Some(Err(_)) if self.is_grpc => {
                self.body = Body::empty();
                let mut trailers = HeaderMap::new();
                Some(
                    connection_lost_status()
                        .add_header(&mut trailers)
                        .map(|()| Frame::trailers(trailers)),
                )
            }
            frame => frame,
        })
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
