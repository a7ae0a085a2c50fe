//! Looks up the DNS SRV records for `--discovery-srv`. The server finds its peers in them, and the
//! tools find their endpoints.

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{RData, RecordType};
use quorate_engine::types::url::Url;

/// Returns a resolver with the system's DNS configuration.
pub fn resolver() -> Result<TokioResolver, String> {
    let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
    resolver.map_err(|error| format!("--discovery-srv: {error}"))
}

/// Looks up the URLs in a domain's SRV records, with the system's DNS configuration.
pub async fn servers(kind: &str, domain: &str, service: &str) -> Result<Vec<Url>, String> {
    records(&resolver()?, kind, domain, service).await
}

/// Returns the SRV records of `_KIND-ssl[-SERVICE]._tcp.DOMAIN` and `_KIND[-SERVICE]._tcp.DOMAIN`
/// as URLs.
pub async fn records(
    resolver: &TokioResolver,
    kind: &str,
    domain: &str,
    service: &str,
) -> Result<Vec<Url>, String> {
    let suffix = if service.is_empty() { String::new() } else { format!("-{service}") };

    let mut urls = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", format!("{kind}-ssl")), ("http", kind.to_string())] {
        let name = format!("_{service}{suffix}._tcp.{}.", domain.trim_end_matches('.'));
        match resolver.lookup(name.as_str(), RecordType::SRV).await {
            Ok(found) => {
                for record in found.answers() {
                    let RData::SRV(srv) = &record.data else { continue };
                    let host = srv.target.to_utf8();
                    let host = host.trim_end_matches('.');
                    urls.push(Url::parse(&format!("{scheme}://{host}:{}", srv.port))?);
                }
            }
            Err(error) => failures.push(error.to_string()),
        }
    }

    // A domain needs only one of the two names, so a single failed lookup is no error.
    if urls.is_empty() {
        return Err(format!(
            "error querying DNS SRV records for _{kind}-ssl{suffix}._tcp.{domain} and \
             _{kind}{suffix}._tcp.{domain}: {}",
            failures.join("; ")
        ));
    }

    urls.sort();
    urls.dedup();
    Ok(urls)
}
