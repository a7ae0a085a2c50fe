//! Determines which keyspace a request is for. Clients that know nothing about keyspaces select one
//! by the host name or the port that they connect to.
//!
//! ```text
//! team-7.kv.example:2379      the first label of a name under --keyspace-domain
//! kv.example, 10.0.0.1, ...   the default keyspace, as is a member's own host name
//! ```
//!
//! Quorate's tools send the keyspace in a metadata header, which needs no DNS name. If a request
//! selects a keyspace in several ways, they must all agree. A keyspace name is an address, not a
//! credential: each keyspace enforces its own permissions.

use crate::api::connection::server::ConnectionInfo;
use quorate_engine::types::url::Url;
use quorate_etcd_api::grpc::headers;
use quorate_kv::types::keyspace::is_keyspace_name;
use tonic::Status;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderValue, Request, header};

pub use quorate_etcd_api::{KEYSPACE_HEADER, LEFT_OUT_HEADER, MISSING_HEADER};

/// The form of `KEYSPACE_HEADER` in requests to the JSON gateway.
const GATEWAY_KEYSPACE_HEADER: &str = "grpc-metadata-quorate-keyspace";

/// Options for selecting keyspaces by host name.
#[derive(Clone, Debug, Default)]
pub struct Naming {
    /// The domain under which a host name's first label is a keyspace name (`--keyspace-domain`).
    pub domain: Option<String>,
}

impl Naming {
    /// Returns the keyspace that a request selects, if any. `is_member` recognises the members' own
    /// host names, which select no keyspace.
    pub fn named<B>(
        &self,
        request: &Request<B>,
        via: &ConnectionInfo,
        is_member: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, Status> {
        let headers = request.headers();
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let sent = headers::values(headers, KEYSPACE_HEADER)
            .chain(headers::values(headers, GATEWAY_KEYSPACE_HEADER));
        let mut names: Vec<String> = via.keyspace.iter().cloned().chain(sent.map(text)).collect();
        if self.domain.is_some() {
            names.extend(via.server_name.iter().filter_map(|host| self.label(host, &is_member)));
            let hosts = headers.get_all(header::HOST).iter().map(text);
            for host in request.uri().authority().map(ToString::to_string).into_iter().chain(hosts)
            {
                // Old clients send a URL or a list of endpoints as `:authority`, which
                // `authority_rewriter` replaces. Look for a keyspace in the original value too.
                let sent = via.originals.of(&host);
                let is_between = |c: char| !c.is_ascii_alphanumeric() && !"-._".contains(c);
                let parts = sent.iter().flat_map(|sent| sent.split(is_between));
                names.extend(parts.filter_map(|part| self.label(part, &is_member)));
                // An invalid host name must be rejected instead of falling through to the default
                // keyspace.
                let parsed = host.parse::<Authority>().map_err(|_| {
                    Status::invalid_argument(format!(
                        "quorate: invalid host name {host:?} in the request"
                    ))
                });
                if !host.is_empty() && sent.is_empty() {
                    names.extend(self.label(parsed?.host(), &is_member));
                }
            }
        }
        let mut names = names.into_iter().chain(self.of_certificate(via));
        let Some(name) = names.next() else { return Ok(None) };
        match names.find(|other| *other != name) {
            None => Ok(Some(name)),
            Some(other) => Err(Status::permission_denied(format!(
                "quorate: the request names two keyspaces, {name:?} and {other:?}; make sure that \
                 the port, the quorate-keyspace header, the host name and the client certificate \
                 do not select different keyspaces"
            ))),
        }
    }

    /// Returns the keyspace named by a client certificate whose common name has the form
    /// `user@keyspace`. The client can then use no other keyspace, not even one that has auth
    /// disabled.
    fn of_certificate(&self, via: &ConnectionInfo) -> Option<String> {
        let (_, name) = via.certificate.as_ref()?.0.rsplit_once('@')?;
        (self.domain.is_some() && is_keyspace_name(name)).then(|| name.to_string())
    }

    /// Returns whether `<keyspace>.<domain>`, the host name that would select `keyspace`, is
    /// already the host of the member URL `url`.
    pub fn is_taken(&self, keyspace: &str, url: &str) -> bool {
        let both = self.domain.as_ref().zip(Url::parse(url).ok());
        both.is_some_and(|(domain, url)| {
            url.host().eq_ignore_ascii_case(&format!("{keyspace}.{domain}"))
        })
    }

    /// Returns the keyspace named by the first label of `host`, if `host` is under the domain and
    /// is not a member's name.
    fn label(&self, host: &str, is_member: impl Fn(&str) -> bool) -> Option<String> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let below = host.strip_suffix(self.domain.as_ref()?)?.strip_suffix('.')?;
        (!is_member(&host)).then(|| below.split('.').next().unwrap_or(below).to_string())
    }

    /// Converts a member's client URL `url` to a URL whose host name selects `keyspace`. Returns
    /// `None` if `--keyspace-domain` is not set, or if `url` is invalid or names a Unix socket.
    pub fn keyspace_url(&self, keyspace: &str, url: &str) -> Option<String> {
        let (domain, url) = (self.domain.as_ref()?, Url::parse(url).ok()?);
        let scheme = match url.scheme() {
            scheme if scheme.is_unix() => return None,
            scheme if scheme.is_secure() => "https",
            _ => "http",
        };
        let host = url.host().to_ascii_lowercase();
        let is_below = host.strip_suffix(domain.as_str()).is_some_and(|rest| rest.ends_with('.'));
        let host = if is_below { &host } else { domain };
        Some(format!("{scheme}://{keyspace}.{host}:{}", url.port()))
    }
}

/// Validates and normalises the value of `--keyspace-domain`.
pub fn domain(text: &str) -> Result<String, String> {
    let domain = text.trim_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| is_keyspace_name(label) || label == "default";
    match domain.split('.').all(is_label) {
        true => Ok(domain),
        false => Err(format!("{text:?} is not a valid domain name")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming() -> Naming {
        Naming { domain: Some("kv.example".into()) }
    }

    fn named(
        host: &str,
        via: ConnectionInfo,
        sent: Option<&str>,
    ) -> Result<Option<String>, tonic::Code> {
        let mut request = Request::builder().uri("/x").header(header::HOST, host);
        if let Some(sent) = sent {
            request = request.header(KEYSPACE_HEADER, sent);
        }
        let request = request.body(()).expect("a request");
        let is_member = |host: &str| host == "node1.kv.example";
        naming().named(&request, &via, is_member).map_err(|status| status.code())
    }

    #[test]
    fn a_host_name_begins_with_the_keyspace() {
        let plain = |host| named(host, ConnectionInfo::default(), None).expect("one sign");
        assert_eq!(plain("team-7.kv.example:2379").as_deref(), Some("team-7"));
        assert_eq!(plain("Team-7.node1.KV.example.").as_deref(), Some("team-7"));
        for host in
            ["kv.example:2379", "node1.kv.example", "127.0.0.1:2379", "akv.example", "[::1]:1"]
        {
            assert_eq!(plain(host), None, "{host}");
        }
        let off = Naming::default();
        let request = Request::builder().uri("http://a.kv.example/x").body(()).expect("a request");
        assert_eq!(
            off.named(&request, &ConnectionInfo::default(), |_| false).expect("no sign"),
            None
        );
    }

    #[test]
    fn a_certificate_leads_into_its_keyspace_and_no_other() {
        let of = |host, name: &str| {
            let certificate =
                Some(crate::api::admission::authentication::CertificateName(name.into()));
            named(host, ConnectionInfo { certificate, ..ConnectionInfo::default() }, None)
        };
        assert_eq!(of("10.0.0.1:1", "root@a"), Ok(Some("a".into())));
        for other in ["b.kv.example", "default.kv.example"] {
            assert_eq!(of(other, "root@a"), Err(tonic::Code::PermissionDenied));
        }
        assert_eq!(
            [of("10.0.0.1:1", "root"), of("10.0.0.1:1", "ann@a.example")],
            [Ok(None), Ok(None)]
        );
    }

    #[test]
    fn an_old_client_names_its_keyspace_among_its_endpoints() {
        let of = |sent: &str| {
            let via = ConnectionInfo::default();
            via.originals.keep("x.kv.example".into(), sent.into()).expect("the first");
            named("x.kv.example", via, None)
        };
        for sent in ["http://a.kv.example", "#initially=[a.kv.example:1;https://a.m2.kv.example:1]"]
        {
            assert_eq!(of(sent), Ok(Some("a".into())), "{sent}");
        }
        assert_eq!(of("#initially=[node1.kv.example:1;10.0.0.1:1]"), Ok(None));
        assert_eq!(
            of("#initially=[a.kv.example:1;b.kv.example:1]"),
            Err(tonic::Code::PermissionDenied)
        );
    }

    #[test]
    fn keyspace_selectors_must_agree() {
        let tls = |name: &str| ConnectionInfo {
            server_name: Some(name.into()),
            ..ConnectionInfo::default()
        };
        let port = |name: &str| ConnectionInfo {
            keyspace: Some(name.into()),
            ..ConnectionInfo::default()
        };
        assert_eq!(named("a.kv.example", tls("a.kv.example"), Some("a")), Ok(Some("a".into())));
        assert_eq!(named("10.0.0.1:1", tls("a.kv.example"), None), Ok(Some("a".into())));
        assert_eq!(named("10.0.0.1:1", port("a"), None), Ok(Some("a".into())));
        for (host, via, sent) in [
            ("a.kv.example", tls("b.kv.example"), None),
            ("a.kv.example", port("b"), None),
            ("a.kv.example", ConnectionInfo::default(), Some("b")),
        ] {
            assert_eq!(named(host, via, sent), Err(tonic::Code::PermissionDenied));
        }
        for host in ["a b.kv.example", "a.kv.example#", "a.kv.example/x", "a.kv.example:80:80"] {
            assert_eq!(
                named(host, ConnectionInfo::default(), None),
                Err(tonic::Code::InvalidArgument),
                "{host}"
            );
        }
        let two =
            Request::builder().uri("http://a.kv.example/x").header(header::HOST, "b.kv.example");
        let two = two.body(()).expect("a request");
        assert!(naming().named(&two, &ConnectionInfo::default(), |_| false).is_err());
    }

    #[test]
    fn member_urls_keep_clients_in_their_keyspace() {
        let keyspace_url = |url| naming().keyspace_url("a", url);
        for (url, expected) in [
            ("https://node1.kv.example:2379", Some("https://a.node1.kv.example:2379")),
            ("http://10.0.0.1:2379", Some("http://a.kv.example:2379")),
            ("unix://a.sock:0", None),
        ] {
            assert_eq!(keyspace_url(url).as_deref(), expected, "{url}");
        }
        assert_eq!(Naming::default().keyspace_url("a", "http://b:1"), None);
        let is_taken = |name| naming().is_taken(name, "https://node1.kv.example:2379");
        assert!(is_taken("node1") && !is_taken("a"));
        assert_eq!(domain(".KV.example."), Ok("kv.example".into()));
        assert!(domain("kv..example").is_err() && domain("").is_err());
    }
}
