//! Keeps foreign web pages away from the API. A browser lends every page its place in the network and
//! its client certificate, so a page has only the rights that `--cors` gives its origin.
//!
//! A page can also point its own host name at a member (DNS rebinding), and so pass as same-origin. A
//! browser must therefore use a name that no stranger controls. Other clients may use any name.

use super::http_options::HttpOptions;
use crate::api::routing::known_hosts::{KnownHosts, normalize};
use core::net::IpAddr;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::uri::{Authority, Scheme};
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use tonic::codegen::http::{Uri, header};

/// The entry of `--cors` or `--host-whitelist` that allows everything.
const ANY: &str = "*";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Host(String),
    Origin(String),
}

impl Refusal {
    pub fn into_response(self, is_grpc: bool) -> Response<Body> {
        let (status, text) = match self {
            Refusal::Host(host) => (
                StatusCode::MISDIRECTED_REQUEST,
                format!(
                    "the Host header of this request names {host:?}, which is not in \
                     --host-whitelist: connect with TLS, or add that host name to the flag"
                ),
            ),
            Refusal::Origin(origin) => (
                StatusCode::FORBIDDEN,
                format!(
                    "this request comes from a web page at {origin:?}, which is neither a member's \
                     address nor in --cors: to trust that page, add its origin to the flag"
                ),
            ),
        };

        if is_grpc {
            return Status::permission_denied(format!("quorate: {text}")).into_http();
        }
        plain_refusal(status, &text)
    }
}

/// Returns a response that a browser shows as text, whatever the request has put into it.
pub(super) fn plain_refusal(status: StatusCode, text: &str) -> Response<Body> {
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/plain; charset=utf-8")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response.body(Body::new(format!("{text}\n"))).expect("the headers are constants")
}

/// Checks the host name and the origin of a request. `is_secure` says whether it came over TLS, where
/// the member's certificate has vouched for the name.
pub(super) fn check<B>(
    options: &HttpOptions,
    known: &KnownHosts,
    request: &Request<B>,
    is_secure: bool,
) -> Result<(), Refusal> {
    let by_header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    let authority = request.uri().authority().cloned().or_else(by_header);
    let host = authority.as_ref().map_or(String::new(), |it| normalize(it.host()));

    let is_listed = options.hosts.iter().any(|it| it == ANY || normalize(it) == host);
    let is_trusted = is_secure || is_listed || options.hosts.is_empty() && is_own(known, &host);
    let needs_trust = !options.hosts.is_empty() || is_browser_without_origin(request);
    if needs_trust && !is_trusted {
        return Err(Refusal::Host(host));
    }

    for origin in request.headers().get_all(header::ORIGIN) {
        if options.origins.iter().any(|it| it == ANY || origin == it.as_str()) {
            continue;
        }

        let page = Page::at(origin);
        let is_same = |page: &Page| page.is_served_by(authority.as_ref(), is_secure);
        match page {
            Some(page) if page.is_of_member(known) || is_same(&page) && is_trusted => {}
            Some(page) if is_same(&page) => return Err(Refusal::Host(host)),
            _ => return Err(Refusal::Origin(String::from_utf8_lossy(origin.as_bytes()).into())),
        }
    }
    Ok(())
}

/// Returns whether no stranger can make `host` lead to a server of theirs, and then to this member.
fn is_own(known: &KnownHosts, host: &str) -> bool {
    let is_local = host == "localhost" || host.ends_with(".localhost");
    is_local || host.parse::<IpAddr>().is_ok() || known.is_member(host) || known.is_in_domain(host)
}

/// Returns whether a browser has sent the request for a page of the same origin, or to show the answer.
/// Browsers omit `Origin` only from such a GET or HEAD.
fn is_browser_without_origin<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    if headers.contains_key(header::ORIGIN)
        || !matches!(*request.method(), Method::GET | Method::HEAD)
    {
        return false;
    }

    // A script may replace `User-Agent`, but cannot remove `Accept-Language` or add `Sec-Fetch-Mode`.
    // Node.js sends the latter two, whereas a browser sends `Sec-Fetch-Mode` only with `Sec-Fetch-Site`.
    let agent = headers.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || headers.contains_key("sec-fetch-site")
        || headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode")
}

/// The address of the web page that has sent a request.
struct Page {
    is_secure: bool,
    authority: Authority,
}

impl Page {
    /// Returns `None` for the origin `null`, and for schemes that no member serves.
    fn at(origin: &HeaderValue) -> Option<Page> {
        let uri = Uri::try_from(origin.as_bytes()).ok()?;
        let scheme = uri.scheme().filter(|it| [Scheme::HTTP, Scheme::HTTPS].contains(it))?;
        Some(Page { is_secure: *scheme == Scheme::HTTPS, authority: uri.authority()?.clone() })
    }

    /// A proxy may have removed TLS from the request, but none adds it for a page that has none.
    fn is_served_by(&self, authority: Option<&Authority>, is_secure: bool) -> bool {
        authority == Some(&self.authority) && (self.is_secure || !is_secure)
    }

    fn is_of_member(&self, known: &KnownHosts) -> bool {
        let port = self.authority.port_u16().unwrap_or(if self.is_secure { 443 } else { 80 });
        known.is_client_address(self.is_secure, &normalize(self.authority.host()), port)
    }
}

/// Returns whether the request may have passed `check` only because `--cors` is `*`. A browser presents
/// its certificate for any page, so that must not log the page in.
pub(super) fn is_from_any_page<B>(options: &HttpOptions, request: &Request<B>) -> bool {
    let Some(origin) = request.headers().get(header::ORIGIN) else { return false };
    let is_own = request.headers().get("sec-fetch-site").is_some_and(|it| it == "same-origin");
    let is_listed = options.origins.iter().any(|it| origin == it.as_str() && it != ANY);
    options.origins.iter().any(|it| it == ANY) && !is_own && !is_listed
}

/// Returns the `Access-Control-Allow-Origin` value for a request that has passed `check`.
pub(super) fn allowed_origin(options: &HttpOptions, headers: &HeaderMap) -> Option<HeaderValue> {
    match options.origins.iter().any(|it| it == ANY) {
        true => Some(HeaderValue::from_static(ANY)),
        false => headers.get(header::ORIGIN).cloned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(origins: &[&str], hosts: &[&str]) -> HttpOptions {
        HttpOptions {
            origins: origins.iter().map(ToString::to_string).collect(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            ..HttpOptions::default()
        }
    }

    fn verdict(options: &HttpOptions, host: &str, headers: &[(&str, &str)]) -> Result<(), Refusal> {
        let known = KnownHosts::of(&["http://m1.example:2379"], &["kv.example"], &[]);
        let mut request = Request::builder().uri("/metrics").header(header::HOST, host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        check(options, &known, &request.body(()).expect("a request"), false)
    }

    #[test]
    fn only_the_members_own_pages_pass_by_default() {
        let from = |origin, host| verdict(&HttpOptions::default(), host, &[("origin", origin)]);
        for (origin, host) in [
            ("http://localhost:8080", "localhost:8080"),
            ("http://[::1]:2379", "[::1]:2379"),
            ("http://m1.example:2379", "10.0.0.2:2379"),
            ("http://a.kv.example:2379", "a.m2.kv.example:2379"),
        ] {
            assert_eq!(from(origin, host), Ok(()), "{origin}");
        }

        for origin in [
            "null",
            "https://page.example",
            "http://localhost:3000",
            "http://m1.example",
            "https://m1.example:2379",
            "http://m1.example.page.example:2379",
        ] {
            assert_eq!(from(origin, "localhost:2379"), Err(Refusal::Origin(origin.into())));
        }

        let rebound = from("http://page.example:2379", "page.example:2379");
        assert_eq!(rebound, Err(Refusal::Host("page.example".into())));
    }

    #[test]
    fn only_a_browser_needs_a_known_host_name() {
        let get = |host, headers| verdict(&HttpOptions::default(), host, headers).is_ok();
        for browser in [&[("user-agent", "Mozilla/5.0")], &[("accept-language", "*")]] {
            assert!(!get("page.example", browser) && get("m1.example:2379", browser));
        }

        assert!(get("balancer.example", &[("user-agent", "Prometheus/3")]));
        assert!(get("balancer.example", &[("accept-language", "*"), ("sec-fetch-mode", "cors")]));
    }

    #[test]
    fn the_flags_add_origins_and_restrict_host_names() {
        let page = [("origin", "http://a")];
        assert_eq!(verdict(&options(&["*"], &[]), "b", &page), Ok(()));
        assert_eq!(verdict(&options(&["http://b", "http://a"], &[]), "b", &page), Ok(()));
        assert!(verdict(&options(&["http://b"], &[]), "b", &page).is_err());

        assert_eq!(verdict(&options(&[], &["*"]), "a", &page), Ok(()));
        assert_eq!(verdict(&options(&[], &["a"]), "a", &page), Ok(()));
        for host in ["b", "127.0.0.1", ""] {
            assert_eq!(verdict(&options(&[], &["a"]), host, &[]), Err(Refusal::Host(host.into())));
        }
    }
}
