//! The URLs that members listen on and advertise. A URL has only a scheme, a host and a port, or
//! names a Unix socket (`unix://name` in the working directory, or `unix:///path`).
//!
//! The text is kept as it was given, because etcd derives member IDs from it. A URL spells the zone
//! of an IPv6 address as `[fe80::1%25eth0]` (RFC 6874). Hosts and addresses have `%eth0` instead.

use std::fmt;

/// The scheme of a `Url`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix socket without TLS.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

impl Scheme {
    /// Returns whether connections use TLS.
    pub fn is_secure(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }
    /// Returns whether the URL names a Unix socket.
    pub fn is_unix(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }
}

/// A validated URL. It is ordered and compared by its text, as in etcd's URL lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    scheme: Scheme,
    /// The host without IPv6 brackets, or the path of a Unix socket. May be empty (`http://:2379`).
    host: String,
    /// The TCP port, or 0 for a Unix socket.
    port: u16,
}

impl Url {
    /// Parses a URL such as `http://host:port`. The error is a one-line message for the user.
    pub fn parse(text: &str) -> Result<Url, String> {
        let text = text.trim();
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Scheme::Http, rest),
            Some(("https", rest)) => (Scheme::Https, rest),
            Some((scheme @ ("unix" | "unixs"), path)) => {
                if path.is_empty() {
                    return Err(format!("URL has no socket path: {text}"));
                }
                let scheme = if scheme == "unix" { Scheme::Unix } else { Scheme::Unixs };
                return Ok(Url { text: text.into(), scheme, host: path.into(), port: 0 });
            }
            _ => return Err(format!("URL scheme must be http, https, unix, or unixs: {text}")),
        };
        if rest.contains(['/', '?', '#', '@']) {
            return Err(format!(
                "URL must contain only a scheme and host:port, without a path: {text}"
            ));
        }
        let (host, port) = split_authority(rest)
            .ok_or_else(|| format!("URL address does not have the form \"host:port\": {text}"))?;
        Ok(Url { text: text.to_string(), scheme, host: decode_zone(host), port })
    }

    /// Returns the URL as it was given, without surrounding whitespace.
    pub fn as_str(&self) -> &str {
        &self.text
    }
    /// Returns the scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }
    /// Returns the host without IPv6 brackets, or the path of a Unix socket.
    pub fn host(&self) -> &str {
        &self.host
    }
    /// Returns the port, or 0 for a Unix socket.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the address to dial or listen on: `host:port` with brackets around an IPv6 address,
    /// or the path of a Unix socket.
    pub fn authority(&self) -> String {
        if self.scheme.is_unix() {
            self.host.clone()
        } else if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Returns the address in the form that `io::Net` expects (see `address_of`).
    pub fn address(&self) -> String {
        address_of(&self.text)
    }

    /// Returns whether the host is the wildcard address, which other machines cannot dial.
    pub fn is_unspecified(&self) -> bool {
        matches!(self.host.as_str(), "0.0.0.0" | "::")
    }
}

/// Converts a URL to the form that `io::Net` expects: `host:port` for plain TCP, and otherwise with
/// the scheme (`https://host:port`, `unix://path`). The URL is not validated.
pub fn address_of(url: &str) -> String {
    if url.starts_with("unix") {
        return url.to_string();
    }
    let (secure, rest) = match url.split_once("://") {
        Some((scheme, rest)) => (scheme == "https", rest),
        None => (false, url),
    };
    let authority = decode_zone(rest.split('/').next().unwrap_or_default());
    format!("{}{authority}", if secure { "https://" } else { "" })
}

/// Replaces the `%25` before the zone of an IPv6 address with `%`. `text` is the host of a URL, with
/// or without brackets and port. A bare `%` is kept, so `%25` with nothing after it is zone 25.
pub fn decode_zone(text: &str) -> String {
    let Some((address, rest)) = text.split_once('%') else { return text.to_string() };
    match rest.strip_prefix("25") {
        Some(zone) if !zone.is_empty() && !zone.starts_with(']') => format!("{address}%{zone}"),
        _ => text.to_string(),
    }
}

/// Returns an IPv6 address without its zone, which means something only on this machine. Any other
/// host is returned as it is.
pub fn without_zone(host: &str) -> &str {
    match host.split_once('%') {
        Some((address, _)) if address.contains(':') => address,
        _ => host,
    }
}

fn split_authority(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(inside) => inside.strip_suffix(']').filter(|inside| inside.contains(':'))?,
        None if host.contains([':', ']']) => return None,
        None => host,
    };
    // `u16::from_str` accepts a leading plus sign, which is not valid in a port.
    if !port.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    Some((host, port.parse().ok()?))
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn good_urls() {
        for (text, host, port, authority) in [
            ("http://localhost:2379", "localhost", 2379, "localhost:2379"),
            (" https://10.0.0.1:1 ", "10.0.0.1", 1, "10.0.0.1:1"),
            ("http://[::1]:2380", "::1", 2380, "[::1]:2380"),
            ("http://[fe80::1%25eth0]:1", "fe80::1%eth0", 1, "[fe80::1%eth0]:1"),
            ("http://[fe80::1%2525]:1", "fe80::1%25", 1, "[fe80::1%25]:1"),
            ("http://[fe80::1%25]:1", "fe80::1%25", 1, "[fe80::1%25]:1"),
            ("http://[fe80::1%2]:1", "fe80::1%2", 1, "[fe80::1%2]:1"),
            ("http://:2379", "", 2379, ":2379"),
            ("unix://localhost:2379", "localhost:2379", 0, "localhost:2379"),
            ("unixs:///run/q.sock", "/run/q.sock", 0, "/run/q.sock"),
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!((url.host(), url.port(), url.authority().as_str()), (host, port, authority));
            assert_eq!(url.as_str(), text.trim());
        }
        assert!(Url::parse("http://0.0.0.0:1").expect("valid").is_unspecified());
        assert!(Url::parse("http://[::]:1").expect("valid").is_unspecified());
    }

    #[test]
    fn an_address_has_a_scheme_unless_it_is_plain_tcp() {
        for (url, address) in [
            ("http://a:1/", "a:1"),
            ("https://[::1]:1", "https://[::1]:1"),
            ("https://[fe80::1%25eth0]:1", "https://[fe80::1%eth0]:1"),
            ("http://[fe80::1%25]:1", "[fe80::1%25]:1"),
            ("unix:///a/%25b", "unix:///a/%25b"),
            ("unix:///a/b", "unix:///a/b"),
            ("a:1", "a:1"),
        ] {
            assert_eq!(address_of(url), address);
        }
    }

    #[test]
    fn bad_urls_say_why() {
        for (text, why) in [
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs"),
            ("ftp://a:1", "URL scheme must be http, https, unix, or unixs"),
            ("unix://", "has no socket path"),
            ("http://localhost", "does not have the form \"host:port\""),
            ("http://localhost:", "does not have the form \"host:port\""),
            ("http://localhost:+1", "does not have the form \"host:port\""),
            ("http://localhost:65536", "does not have the form \"host:port\""),
            ("http://::1:2379", "does not have the form \"host:port\""),
            ("http://[abc]:2379", "does not have the form \"host:port\""),
            ("http://a:1/", "without a path"),
            ("http://user@a:1", "without a path"),
        ] {
            let error = Url::parse(text).expect_err(text);
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
