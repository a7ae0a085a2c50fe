//! Compares URLs by the addresses that they resolve to, as etcd does. A failed lookup is retried,
//! because at boot the network may come up later than the member.

use crate::io::Io;
use crate::types::url::Url;
use core::net::{IpAddr, Ipv4Addr};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long failed lookups are retried. A slow lookup is never cancelled, and its answer counts.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A cache of resolved host names.
#[derive(Debug, Default)]
pub struct Names {
    known: BTreeMap<String, Vec<IpAddr>>,
}

impl Names {
    /// Resolves the hosts of `urls` and caches their addresses. A host that cannot be resolved in
    /// time is later compared as text.
    pub async fn learn(&mut self, urls: Vec<&Url>, io: &Io) {
        let mut unresolved = urls;
        unresolved.retain(|url| !self.is_resolved(url));
        let until = io.clock.now() + RESOLVE_TIMEOUT;
        while !unresolved.is_empty() {
            let mut failure = None;
            for url in std::mem::take(&mut unresolved) {
                match io.net.resolve(url.host().to_string()).await {
                    Ok(found) => {
                        let found = found.iter().map(IpAddr::to_canonical).collect();
                        self.known.insert(url.host().to_string(), found);
                    }
                    Err(error) => {
                        failure = Some((url.to_string(), error));
                        unresolved.push(url);
                    }
                }
            }
            let Some((url, error)) = failure else { return };
            if io.clock.now() >= until {
                tracing::warn!(
                    url,
                    %error,
                    "failed to resolve URL Host; comparing the URL as text instead of by IP \
                     address"
                );
                return;
            }
            tracing::warn!(url, %error, "failed to resolve URL Host; retrying");
            io.clock.sleep_until(io.clock.now() + RETRY_DELAY).await;
        }
    }

    fn is_resolved(&self, url: &Url) -> bool {
        url.scheme().is_unix()
            || literal(url.host()).is_some()
            || self.known.contains_key(url.host())
    }

    fn addresses(&self, host: &str) -> Vec<IpAddr> {
        literal(host)
            .map_or_else(|| self.known.get(host).cloned().unwrap_or_default(), |ip| vec![ip])
    }

    fn is_same(&self, a: &Url, b: &Url) -> bool {
        if a.scheme() != b.scheme() || a.port() != b.port() {
            return false;
        }
        let there = self.addresses(b.host());
        // A host may have several addresses, and one in common is enough.
        a.host() == b.host() || self.addresses(a.host()).iter().any(|ip| there.contains(ip))
    }

    /// Returns whether both lists refer to the same endpoints, in any order.
    pub fn same(&self, a: &[Url], b: &[Url]) -> bool {
        let mut left: Vec<&Url> = b.iter().collect();
        a.len() == b.len()
            && a.iter().all(|url| {
                let at = left.iter().position(|other| self.is_same(url, other));
                at.map(|at| left.swap_remove(at)).is_some()
            })
    }
}

/// Returns the address of a host that needs no lookup: an IP literal, or `localhost`, which is this
/// machine whatever the resolver says.
fn literal(host: &str) -> Option<IpAddr> {
    if host == "localhost" {
        return Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn same(names: &Names, a: &str, b: &str) -> bool {
        let urls = |text: &str| -> Vec<Url> {
            text.split(' ').map(|url| Url::parse(url).expect("a URL")).collect()
        };
        names.same(&urls(a), &urls(b))
    }

    #[test]
    fn urls_are_compared_by_address() {
        let mut names = Names::default();
        names.known.insert("a".into(), vec![[10, 0, 0, 9].into(), [10, 0, 0, 1].into()]);
        for (a, b, expected) in [
            ("http://a:1", "http://10.0.0.1:1", true),
            ("http://a:1", "http://10.0.0.1:2", false),
            ("http://a:1", "https://a:1", false),
            ("http://a:1", "http://10.0.0.2:1", false),
            ("http://localhost:1", "http://127.0.0.1:1", true),
            ("http://[::ffff:10.0.0.1]:1", "http://10.0.0.1:1", true),
            ("http://[::1]:1", "http://[0:0:0:0:0:0:0:1]:1", true),
            ("http://unknown:1", "http://unknown:1", true),
            ("http://unknown:1", "http://other:1", false),
            ("http://b:1 http://a:1", "http://10.0.0.1:1 http://b:1", true),
            ("http://a:1 http://a:1", "http://a:1 http://b:1", false),
            ("http://a:1", "http://a:1 http://b:1", false),
        ] {
            assert_eq!(same(&names, a, b), expected, "{a} and {b}");
            assert_eq!(same(&names, b, a), expected, "{b} and {a}");
        }
    }
}
