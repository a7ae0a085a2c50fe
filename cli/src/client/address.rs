//! Parses an endpoint in any of the forms that etcd's client accepts.

use quorate_engine::io::sockets::SocketAddress;
use quorate_engine::types::url::{decode_zone, without_zone};
use tonic::codegen::http::uri::Authority;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Plain,
    Tls,
    /// The endpoint does not say whether to use TLS (`host:port` or `unix:path`), so the TLS flags
    /// decide.
    Unstated,
}

pub struct Address {
    pub place: SocketAddress,
    pub scheme: Scheme,
    /// The name that the server's certificate must have.
    pub server_name: String,
    /// The value of the `:authority` and `Host` headers.
    pub authority: String,
}

impl Address {
    /// Reads `host:port`, an HTTP URL (its user, path and query are ignored), `unix:path`,
    /// `unix://path` or `unix:///path`.
    pub fn parse(endpoint: &str) -> Result<Address, String> {
        let invalid = |why: &str| Err(format!("endpoint {endpoint:?} {why}"));

        if let Some((scheme @ ("unix" | "unixs"), path)) = endpoint.split_once(':') {
            let path = path.strip_prefix("//").unwrap_or(path);
            if path.is_empty() {
                return invalid("has no socket path");
            }

            // A path need not be valid in a header.
            let authority = if path.parse::<Authority>().is_ok() { path } else { "localhost" };
            return Ok(Address {
                place: SocketAddress::Unix(path.into()),
                scheme: if scheme == "unixs" { Scheme::Tls } else { Scheme::Unstated },
                server_name: "localhost".into(),
                authority: authority.into(),
            });
        }

        let (scheme, host_and_port) = match endpoint.split_once("://") {
            None => (Scheme::Unstated, endpoint.to_string()),
            Some((scheme, rest)) => {
                let scheme = match scheme.to_ascii_lowercase().as_str() {
                    "http" => Scheme::Plain,
                    "https" => Scheme::Tls,
                    _ => return invalid("has a scheme other than http, https, unix or unixs"),
                };
                let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
                let without_user = authority.rsplit('@').next().unwrap_or_default();
                (scheme, decode_zone(without_user))
            }
        };

        let parts = host_and_port.rsplit_once(':');
        let parts = parts.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        let Some((host, port)) = parts else {
            return invalid("does not have the form \"host:port\"");
        };
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inside) => inside,
            None if host.contains(':') => return invalid("needs brackets around its IPv6 address"),
            None if host.is_empty() => "localhost",
            None => host,
        };

        let bracketed = |it: &str| if it.contains(':') { format!("[{it}]") } else { it.into() };
        let name = without_zone(host);
        Ok(Address {
            place: SocketAddress::Tcp(format!("{}:{port}", bracketed(host))),
            scheme,
            server_name: name.into(),
            authority: bracketed(name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings() {
        for (endpoint, dialed, scheme, authority) in [
            ("a:1", "a:1", Scheme::Unstated, "a"),
            (":1", "localhost:1", Scheme::Unstated, "localhost"),
            ("HTTPS://u:p@a:1/v3?x", "a:1", Scheme::Tls, "a"),
            ("http://[fe80::1%252]:1", "[fe80::1%2]:1", Scheme::Plain, "[fe80::1]"),
            ("unix:///run/a b", "/run/a b", Scheme::Unstated, "localhost"),
            ("unixs://localhost:1", "localhost:1", Scheme::Tls, "localhost:1"),
            ("unix:a/b", "a/b", Scheme::Unstated, "localhost"),
        ] {
            let address = Address::parse(endpoint).expect(endpoint);
            let (SocketAddress::Tcp(place) | SocketAddress::Unix(place)) = &address.place;
            assert_eq!(
                (&place[..], address.scheme, &address.authority[..]),
                (dialed, scheme, authority)
            );
        }
        for endpoint in ["", "a", "::1:1", "ftp://a:1", "unix://", "a:1/"] {
            assert!(Address::parse(endpoint).is_err(), "{endpoint}");
        }
    }
}
