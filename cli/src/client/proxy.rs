//! Reaches an endpoint through the forward proxy in `HTTPS_PROXY`, by the rules of gRPC's Go client.
//!
//! The variable applies with and without TLS, and the proxy resolves the endpoint's name. Rust's HTTP
//! libraries read `NO_PROXY` differently: they know no ports, and do not exempt loopback addresses.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use quorate_engine::io::sockets::{self, Socket, SocketAddress};
use quorate_engine::types::url::without_zone;
use std::io;
use std::net::IpAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use url::Url;

const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The way to one endpoint through a proxy.
#[derive(Clone)]
pub struct Proxy {
    address: String,
    /// The CONNECT request, which may contain a password.
    request: String,
}

impl Proxy {
    /// Returns the proxy for `target`, or `None` if that is dialed directly.
    pub fn from_environment(target: &SocketAddress) -> Result<Option<Proxy>, String> {
        let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let exempt = read("NO_PROXY").or(read("no_proxy")).unwrap_or_default();

        match (target, read("HTTPS_PROXY").or(read("https_proxy"))) {
            (SocketAddress::Tcp(target), Some(url)) if !is_exempt(target, &exempt) => {
                if url.to_ascii_lowercase().starts_with("https://") && url.contains('@') {
                    return Err("HTTPS_PROXY has a password and the scheme https, but the proxy is \
                                reached without TLS; to send the password in plain text, write http://"
                        .to_string());
                }

                // Do not quote the value, which may contain a password.
                let invalid = "HTTPS_PROXY does not have the form http://[USER:PASSWORD@]HOST:PORT";
                Ok(Some(Proxy::new(&url, target).ok_or(invalid)?))
            }
            _ => Ok(None),
        }
    }

    fn new(url: &str, target: &str) -> Option<Proxy> {
        let scheme = if url.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{url}")).ok()?;
        let address = format!("{}:{}", url.host_str()?, url.port_or_known_default()?);

        // Nothing has validated the zone of an IPv6 address, so it could add a header.
        let target = target.escape_default();
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if !url.username().is_empty() || url.password().is_some() {
            let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let login = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&login)));
            request += &format!("Proxy-Authorization: Basic {login}\r\n");
        }

        Some(Proxy { address, request: request + "\r\n" })
    }

    /// Returns a connection that the proxy has extended to the endpoint.
    pub async fn connect(&self) -> io::Result<Socket> {
        self.open_tunnel().await.map_err(|error| {
            io::Error::other(format!("proxy {} from HTTPS_PROXY: {error}", self.address))
        })
    }

    async fn open_tunnel(&self) -> io::Result<Socket> {
        let mut socket = sockets::dial(&SocketAddress::Tcp(self.address.clone())).await?;
        socket.write_all(self.request.as_bytes()).await?;

        // Read single bytes, because the endpoint's own may follow at once.
        let mut response = Vec::new();
        while !response.ends_with(b"\n\r\n") && !response.ends_with(b"\n\n") {
            if response.len() == RESPONSE_BYTES_MAX {
                return Err(io::Error::other("the response to CONNECT is too long"));
            }
            response.push(socket.read_u8().await?);
        }

        let response = String::from_utf8_lossy(&response);
        let status = response.lines().next().unwrap_or_default();
        match status.split(' ').nth(1) {
            Some("200") => Ok(socket),
            _ => Err(io::Error::other(format!("CONNECT was refused: {status}"))),
        }
    }
}

/// Returns whether `target` is a loopback address, or matches an entry of the list `no_proxy`.
fn is_exempt(target: &str, no_proxy: &str) -> bool {
    let target = target.to_ascii_lowercase();
    let (host, port) = split_port(&target);
    let parse = |host: &str| without_zone(host).parse().ok().map(|ip: IpAddr| ip.to_canonical());
    let ip = parse(host);

    let matches = |entry: &str| {
        if let Ok(network) = entry.parse::<IpNet>() {
            return ip.is_some_and(|ip| network.contains(&ip));
        }

        let (name, only_port) = split_port(entry);
        let is_host = match name.strip_prefix("*.").or(name.strip_prefix('.')) {
            _ if ip.is_some() => parse(name) == ip,
            Some(domain) => host.ends_with(&format!(".{domain}")),
            None => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
        };
        let is_port = only_port.is_empty() || only_port == port;
        entry == "*" || (is_host && is_port)
    };

    let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
    is_loopback || no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(matches)
}

/// Returns the host without brackets, and the port, which may be empty.
fn split_port(text: &str) -> (&str, &str) {
    let parts =
        text.rsplit_once(':').filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    let (host, port) = parts.unwrap_or((text, ""));
    (host.trim_matches(['[', ']']), port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_is_read_as_in_go() {
        for (target, exempting, others) in [
            ("a.b.test:1", "*|B.test|.b.test|*.test|x, a.b.test:1", "|.a.b.test|est|b.test:2"),
            ("192.0.2.1:1", "*|192.0.2.1|192.0.2.1:1|192.0.2.0/24", "2.1|192.0.2.8/30"),
            ("[fe80::1%eth0]:1", "fe80::1|[fe80::1%eth0]:1|fe80::/10", "fe80::2"),
            ("[2001:db8::1]:1", "2001:db8::1|[2001:db8::1]:1|2001:db8::/32", "[2001:db8::1]:2"),
        ] {
            exempting.split('|').for_each(|list| assert!(is_exempt(target, list), "{list}"));
            others.split('|').for_each(|list| assert!(!is_exempt(target, list), "{list}"));
        }
        for target in ["localhost:1", "127.1.2.3:1", "[::1]:1"] {
            assert!(is_exempt(target, ""), "{target}");
        }
    }
}
