//! The host names that belong to the cluster: those of its members, and those under a keyspace domain.
//!
//! The keyspace domains are the cluster's. Every member honours the `--keyspace-domain` of every other,
//! so a host name selects the same keyspace at each, also while the flag is being added or changed.

use quorate_engine::cluster::state::ClusterState;
use quorate_engine::types::url::Url;

/// What one state of the cluster says about host names.
#[derive(Debug, Default)]
pub struct KnownHosts {
    client_urls: Vec<Url>,
    /// The domains in force. The first is the one that this member tells its clients.
    domains: Vec<String>,
    /// The domains that no member has any more.
    former_domains: Vec<String>,
}

impl KnownHosts {
    /// `own_domain` is this member's flag, which counts before it is published.
    pub fn new(root: &ClusterState, own_domain: Option<&str>) -> KnownHosts {
        let urls = root.members.values().flat_map(|member| &member.client_urls);
        let client_urls = urls.filter_map(|url| Url::parse(url).ok()).collect();

        let mut domains = Vec::new();
        let mut former_domains = Vec::new();
        for (member, domain) in root.domains.iter() {
            match root.members.contains_key(&member) {
                true => domains.push(domain.to_string()),
                false => former_domains.push(domain.to_string()),
            }
        }

        domains.extend(own_domain.map(String::from));
        domains.reverse();
        KnownHosts { client_urls, domains, former_domains }
    }

    pub fn has_domain(&self) -> bool {
        !self.domains.is_empty()
    }

    /// Returns whether `host` is in a member's client URL. Like the other methods, it expects a name
    /// that `normalize` has returned.
    pub fn is_member(&self, host: &str) -> bool {
        self.client_urls.iter().any(|url| url.host().eq_ignore_ascii_case(host))
    }

    /// Returns whether `host` is a keyspace domain, or is under one.
    pub fn is_in_domain(&self, host: &str) -> bool {
        self.domains.iter().any(|domain| host == domain || is_under(host, domain))
    }

    /// Returns the keyspace that `host` selects: its first label, if it is under a domain.
    pub fn keyspace<'a>(&self, host: &'a str) -> Option<&'a str> {
        let is_domain = self.domains.iter().any(|domain| host == domain);
        let selects = self.is_in_domain(host) && !is_domain && !self.is_member(host);
        selects.then(|| first_label(host))
    }

    /// Returns the domain under which `host` used to select a keyspace, if there is one.
    pub fn former_domain(&self, host: &str) -> Option<&str> {
        self.former_domains.iter().map(String::as_str).find(|domain| is_under(host, domain))
    }

    /// Returns whether a member serves its clients at this address, under its own name or a keyspace's.
    pub fn is_client_address(&self, is_secure: bool, host: &str, port: u16) -> bool {
        self.client_urls.iter().any(|url| {
            let has_host = url.host().eq_ignore_ascii_case(host) || self.is_in_domain(host);
            has_host && url.port() == port && url.scheme().is_secure() == is_secure
        })
    }

    /// Returns the member's client URL whose host is the name that would select `keyspace`.
    pub fn url_that_takes(&self, keyspace: &str) -> Option<&Url> {
        let names: Vec<_> = self.domains.iter().map(|it| format!("{keyspace}.{it}")).collect();
        let is_taken = |url: &&Url| names.iter().any(|it| url.host().eq_ignore_ascii_case(it));
        self.client_urls.iter().find(is_taken)
    }

    /// Converts a member's client URL `url` to a URL whose host name selects `keyspace`. Returns
    /// `None` if there is no domain, or if `url` is invalid or names a Unix socket.
    pub fn keyspace_url(&self, keyspace: &str, url: &str) -> Option<String> {
        let (domain, url) = (self.domains.first()?, Url::parse(url).ok()?);
        let scheme = match url.scheme() {
            scheme if scheme.is_unix() => return None,
            scheme if scheme.is_secure() => "https",
            _ => "http",
        };

        let host = normalize(url.host());
        let host = if is_under(&host, domain) { &host } else { domain };
        Some(format!("{scheme}://{keyspace}.{host}:{}", url.port()))
    }
}

/// Returns `host` in lower case, without a final dot or the brackets of an IPv6 address.
pub fn normalize(host: &str) -> String {
    host.trim_end_matches('.').trim_matches(['[', ']']).to_ascii_lowercase()
}

pub(super) fn first_label(host: &str) -> &str {
    host.split_once('.').map_or(host, |(label, _)| label)
}

fn is_under(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'))
}

#[cfg(test)]
impl KnownHosts {
    pub fn of(client_urls: &[&str], domains: &[&str], former_domains: &[&str]) -> KnownHosts {
        let texts = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        KnownHosts {
            client_urls: client_urls.iter().map(|url| Url::parse(url).expect("a URL")).collect(),
            domains: texts(domains),
            former_domains: texts(former_domains),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_urls_keep_clients_in_their_keyspace() {
        let hosts = KnownHosts::of(&["https://node1.kv.example:2379"], &["kv.example"], &[]);
        for (url, expected) in [
            ("https://node1.kv.example:2379", Some("https://a.node1.kv.example:2379")),
            ("http://10.0.0.1:2379", Some("http://a.kv.example:2379")),
            ("unix://a.sock:0", None),
        ] {
            assert_eq!(hosts.keyspace_url("a", url).as_deref(), expected, "{url}");
        }

        assert_eq!(KnownHosts::default().keyspace_url("a", "http://b:1"), None);
        assert!(hosts.url_that_takes("node1").is_some() && hosts.url_that_takes("a").is_none());
    }

    #[test]
    fn a_domain_under_another_selects_no_keyspace() {
        let hosts = KnownHosts::of(&[], &["new.kv.example", "kv.example"], &[]);
        assert_eq!(hosts.keyspace("new.kv.example"), None);
        assert_eq!(hosts.keyspace("a.new.kv.example"), Some("a"));
        assert_eq!(hosts.keyspace("a.kv.example"), Some("a"));
    }
}
