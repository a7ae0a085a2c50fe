//! etcd's check that a peer's certificate covers the IP address that the peer connects from.
//!
//! A certificate without subject alternative names covers every address. Any other certificate must
//! list the address, a name that resolves to the address, or a name that matches one of the
//! address's reverse DNS names. An address can have several reverse names: a Kubernetes pod has one
//! for each headless Service that selects it.
#![allow(clippy::disallowed_methods, reason = "names are looked up by the operating system")]

use super::certificate::{CertificateSummary, RejectReason};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::pin::Pin;
use tokio::task::JoinSet;

/// A reverse DNS lookup that returns all PTR records of an address, or none if it fails. The
/// program supplies this function, because the C library returns only one record.
pub type ReverseDns = fn(IpAddr) -> Pin<Box<dyn Future<Output = Vec<String>> + Send>>;

/// A blocking lookup of names.
pub type Lookup = Box<dyn FnOnce() -> Vec<String> + Send>;
/// Runs a lookup on another thread. The engine supplies this function, because it owns the threads.
pub type RunLookup = fn(Lookup) -> Pin<Box<dyn Future<Output = Vec<String>> + Send>>;

/// Checks that the certificate covers the address `from`.
pub async fn check(
    summary: &CertificateSummary,
    from: IpAddr,
    dns: Option<ReverseDns>,
    run: RunLookup,
) -> Result<(), RejectReason> {
    let is_covered = (summary.addresses.is_empty() && summary.dns_names.is_empty())
        || summary.addresses.iter().any(|address| address.to_canonical() == from.to_canonical())
        || (!summary.dns_names.is_empty() && resolves(&summary.dns_names, from, dns, run).await);
    if is_covered { Ok(()) } else { Err(summary.not_valid_for(from.to_string())) }
}

async fn resolves(names: &[String], from: IpAddr, dns: Option<ReverseDns>, run: RunLookup) -> bool {
    let read_hosts = move || {
        let hosts = std::fs::read("/etc/hosts").unwrap_or_default();
        hosts_file_names(&String::from_utf8_lossy(&hosts), from)
    };
    let listed = run(Box::new(read_hosts)).await;
    if matches_any(names, &listed) {
        return true;
    }
    // Run the DNS lookups concurrently, so that a hanging lookup cannot delay the others until the
    // handshake times out.
    let mut lookups = JoinSet::new();
    let owned = names.to_vec();
    lookups.spawn(run(Box::new(move || {
        let mut exact = owned.into_iter().filter(|name| !name.starts_with("*."));
        let found = exact.find(|name| {
            let addresses = (name.as_str(), 0).to_socket_addrs();
            addresses.is_ok_and(|mut all| all.any(|address| address.ip().to_canonical() == from))
        });
        // `matches_any` removes one final dot.
        Vec::from_iter(found.map(|name| name + "."))
    })));
    // As in Go, skip reverse DNS for an address that the hosts file lists.
    if listed.is_empty() {
        // Also ask the C library, which may use sources other than DNS (nsswitch.conf).
        lookups.spawn(run(Box::new(move || Vec::from_iter(dns_lookup::lookup_addr(&from)))));
        if let Some(dns) = dns {
            lookups.spawn(dns(from));
        }
    }
    while let Some(found) = lookups.join_next().await {
        if matches_any(names, &found.unwrap_or_default()) {
            return true;
        }
    }
    false
}

/// Returns every name and alias that the hosts file `text` lists for `address`.
fn hosts_file_names(text: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in text.lines() {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace();
        let listed = fields.next().and_then(|it| it.split('%').next()?.parse::<IpAddr>().ok());
        if listed.is_some_and(|listed| listed.to_canonical() == address) {
            names.extend(fields.map(str::to_string));
        }
    }
    names
}

/// Whether any of the certificate's `names` matches one of `reverse_names`. Unlike in a server
/// certificate, a wildcard matches any number of labels.
fn matches_any(names: &[String], reverse_names: &[String]) -> bool {
    reverse_names.iter().map(|it| it.strip_suffix('.').unwrap_or(it)).any(|reverse| {
        names.iter().any(|name| match name.strip_prefix('*') {
            Some(domain) if domain.starts_with('.') => reverse.ends_with(domain),
            _ => name == reverse,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_certificate_without_dns_names_covers_its_addresses_or_all_if_it_has_none() {
        let covers = async |addresses: &[&str], from: &str| {
            let addresses = addresses.iter().map(|it| it.parse().unwrap()).collect();
            let summary = CertificateSummary { addresses, ..CertificateSummary::default() };
            check(&summary, from.parse().unwrap(), None, |_| unreachable!()).await.is_ok()
        };
        assert!(covers(&[], "192.0.2.1").await);
        assert!(covers(&["192.0.2.2", "192.0.2.1"], "::ffff:192.0.2.1").await);
        assert!(!covers(&["192.0.2.2"], "192.0.2.1").await);
    }

    #[test]
    fn a_certificate_name_matches_any_name_that_the_hosts_file_lists_for_the_address() {
        let hosts = "192.0.2.1 a.b.test alias # comment\n192.0.2.2 other\n192.0.2.1 last.";
        let listed = hosts_file_names(hosts, "192.0.2.1".parse().unwrap());
        for name in ["a.b.test", "*.test", "alias", "last"] {
            assert!(matches_any(&[name.to_string()], &listed), "{name}");
        }
        for name in ["b.test", "*.a.b.test", "*test", "comment", "other"] {
            assert!(!matches_any(&[name.to_string()], &listed), "{name}");
        }
    }
}
