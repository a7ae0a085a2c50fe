//! Plain HTTP requests. This module serves `/version`, `/health`, `/livez`, `/readyz`, `/metrics`
//! and `/debug/vars`, and dispatches to the JSON `gateway` and the web `console`.

use crate::api::admission::authentication::CertificateName;
use crate::api::admission::in_flight_limits::{InFlight, too_many_requests};
use crate::api::admission::metrics_access;
use crate::api::connection::port_kinds;
use crate::api::connection::server::Serves;
use crate::api::console;
use crate::api::dispatch::provisional::Provisional;
use crate::api::dispatch::{Front, web_pages};
use crate::api::gateway;
use crate::api::health_checks;
use crate::api::health_checks::Query;
use crate::api::monitoring::certificates;
use crate::api::monitoring::{keyspace_series, metrics};
use crate::member::NodeHandle;
use crate::member::logins::Voucher;
use crate::telemetry::metrics::Page;
use futures_util::FutureExt as _;
use http_body_util::Full;
use quorate_kv::types::etcd_version::{CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};
use tonic::body::Body;
use tonic::codegen::Body as _;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{
    HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header,
};

pub use crate::api::dispatch::http_options::HttpOptions;

const PLAIN: &str = "text/plain; charset=utf-8";

/// A page of this size, such as a health check, is served even to a client that has much to read.
const SMALL_PAGE_BYTES: u64 = 1 << 10;

const CORS: [(HeaderName, HeaderValue); 2] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
    ),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization"),
    ),
];

/// Answers a request whose origin and host name `web_pages` has accepted.
pub async fn answer(front: Front, request: Request<Body>, serves: Serves) -> Response<Body> {
    if serves == Serves::Strangers
        && let Some(response) = port_kinds::peer_port_response(front.node(), &request)
    {
        return response;
    }
    let options = front.http().clone();
    let origin = web_pages::allowed_origin(&options, request.headers());
    let in_flight = request.extensions().get::<InFlight>().cloned();
    let is_rpc = gateway::owns(request.uri().path());
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else if let Some(response) = redirect_to_clean_path(request.uri()) {
        response
    } else if !serves.serves_path(request.uri().path()) {
        let mut response = Response::new(Body::new("404 page not found\n".to_string()));
        *response.status_mut() = StatusCode::NOT_FOUND;
        response
    } else if options.gateway && gateway::owns(request.uri().path()) {
        match &options.json_streams {
            None => answer_json(front, request).await,
            Some(streams) => {
                // The semaphore is never closed, so this cannot fail.
                let permit = streams.clone().acquire_owned().await.ok();
                let answer = answer_json(front, request).await;
                answer.map(|body| Body::new(port_kinds::PermitBody { body, permit }))
            }
        }
    } else if options.gateway
        && options.console
        && request.method() == Method::GET
        && let Some(file) = console::file(request.uri().path())
    {
        file
    } else if options.gateway
        && options.console
        && request.method() == Method::POST
        && request.uri().path() == console::findings::PATH
    {
        console::findings::answer(front.node(), request.into_body()).await
    } else if options.gateway && options.console && request.uri().path() == console::IDENTITY_PATH {
        let certificate = certificate_of(&front, &request).map(|name| name.0);
        console::identity(front.node(), front.0.keyspace.as_deref(), certificate)
    } else {
        let (head, _) = request.into_parts();
        page(&front, &head, serves).await
    };
    let is_large_page = !is_rpc && response.body().size_hint().lower() > SMALL_PAGE_BYTES;
    if is_large_page && in_flight.is_some_and(|request| request.has_too_much_unsent()) {
        response = gateway::refusal(&too_many_requests());
    }
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        headers.extend(CORS.map(|(name, value)| (Some(name), value)));
    }
    response
}

/// Redirects a path with `//`, `.` or `..`, as Go's HTTP server does. A client sends `//health` if
/// its base URL ends with a slash.
fn redirect_to_clean_path(uri: &Uri) -> Option<Response<Body>> {
    let mut segments = Vec::new();
    for segment in uri.path().strip_prefix('/')?.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.extend(uri.path().ends_with('/').then_some(""));
    let clean = format!("/{}", segments.join("/"));
    // A browser would take `/\host` for another host.
    if clean == uri.path() || clean.contains('\\') {
        return None;
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let response = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
    response.header(header::LOCATION, clean + &query).body(Body::empty()).ok()
}

/// Returns the user that the client's certificate logs a JSON request in as.
fn certificate_of(front: &Front, request: &Request<Body>) -> Option<CertificateName> {
    let certificate = request.extensions().get::<CertificateName>().cloned();
    certificate.filter(|_| !web_pages::is_from_any_page(front.http(), request))
}

pub async fn answer_json(front: Front, request: Request<Body>) -> Response<Body> {
    let provisional = request.extensions().get::<Provisional>().cloned();
    let voucher = request.extensions().get::<Voucher>().cloned();
    let certificate = certificate_of(&front, &request);

    let rpc = |mut request: Request<Body>, in_flight| {
        if let Some(certificate) = certificate {
            request.extensions_mut().insert(certificate);
        }
        if let Some(voucher) = voucher {
            request.extensions_mut().insert(voucher);
        }
        if let Some(provisional) = &provisional {
            request.extensions_mut().insert(provisional.clone());
        }
        front.rpc(request, in_flight).map(|response| response.map(Body::new))
    };

    let answered = gateway::call_rpc(front.node(), front.message_bytes_max(), request, rpc).await;
    answered.unwrap_or_else(|status| gateway::refusal(&status))
}

async fn page(front: &Front, request: &Parts, serves: Serves) -> Response<Body> {
    let Parts { method, uri, .. } = request;
    let node = front.node();
    let query = Query(uri.query().unwrap_or_default());
    let path = uri.path();
    let asked = health_checks::asked(path);
    let is_known = asked.is_some() || ["/version", "/health", "/debug/vars"].contains(&path);
    let plain = |(status, text): health_checks::CheckResponse| (status, PLAIN, text);
    let (status, kind, text) = match (path, asked) {
        _ if is_known && method != Method::GET => (405, PLAIN, "Method Not Allowed\n".to_string()),
        ("/version", _) => (200, "application/json", version()),
        ("/debug/vars", _) => (200, "application/json; charset=utf-8", vars(node)),
        ("/health", _) => plain(health_checks::health(node, query, front.checks()).await),
        ("/metrics", _) => {
            // The operator opens a metrics listener for scrapers, which have no user.
            let is_root = serves == Serves::Status
                || metrics_access::is_root(node, &front.0.setup.options, request).await;

            return metrics_page(front, is_root).await;
        }
        (_, Some(asked)) => plain(health_checks::run(node, asked, query, front.checks()).await),
        (_, None) => (404, PLAIN, "404 page not found\n".to_string()),
    };
    let mut response = Response::new(Body::new(text));
    *response.status_mut() = status.try_into().expect("a status of the table above");
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    if status == 405 {
        headers.insert(header::ALLOW, HeaderValue::from_static("GET"));
    }
    if status != 200 || (kind == PLAIN && path != "/health") {
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    response
}

async fn metrics_page(front: &Front, is_root: bool) -> Response<Body> {
    let (node, setup) = (front.node(), &front.0.setup);
    let write = || {
        let mut page = Page::new();
        metrics::keyspaces(&mut page, node);
        certificates::write(&mut page, node, &setup.tls);
        // Only the default keyspace exposes member-wide metrics.
        if node.is_default() {
            metrics::node(&mut page, node);
            metrics::grpc(&mut page, front.shards());
            metrics::checks(&mut page, &front.checks().found());
            metrics::process(&mut page);
            port_kinds::metrics(&mut page);
        }
        keyspace_series::finish(page, is_root)
    };
    let text = if node.is_default() {
        setup.counters.scrapes[usize::from(is_root)].page(&**node.clock(), write).await
    } else {
        write().into()
    };

    let mut response = Response::new(Body::new(Full::new(text)));
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

fn version() -> String {
    format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{CLUSTER_VERSION}\",\
         \"storage\":\"{STORAGE_VERSION}\"}}"
    )
}

/// Renders `/debug/vars` with the etcd variables that scripts read. Go's runtime variables have no
/// counterpart.
fn vars(node: &NodeHandle) -> String {
    let status = node.status();
    let role = match status.leader {
        leader if leader == status.member_id => "StateLeader",
        leader if leader.is_none() => "StateCandidate",
        _ => "StateFollower",
    };
    let vars = serde_json::json!({
        "file_descriptor_limit": metrics::descriptors_max(),
        "raft.status": {
            "id": status.member_id.to_string(),
            "term": status.raft_term,
            "commit": status.commit_index,
            "applied": status.applied_index,
            "lead": status.leader.to_string(),
            "raftState": role,
        },
    });
    format!("{vars}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_json() {
        let value: serde_json::Value = serde_json::from_str(&version()).expect("JSON");
        assert_eq!(value["etcdserver"], ETCD_VERSION);
        assert_eq!(value["etcdcluster"], "3.6.0");
    }
}
