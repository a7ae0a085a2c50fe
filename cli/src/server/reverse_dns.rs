//! Reverse DNS (PTR) lookups, for verifying a peer's certificate. The peer's IP address can have
//! several DNS names, and the certificate must be compared with all of them.

use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{RData, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig, system_conf};
use quorate_engine::io::BoxFuture;
use std::net::IpAddr;
use std::sync::Arc;

/// Returns all DNS names of `address`, or none if the lookup fails.
pub fn names(address: IpAddr) -> BoxFuture<Vec<String>> {
    Box::pin(async move { lookup(address).await.unwrap_or_default() })
}

/// Returns the PTR names of `address`, by querying the name servers directly. hickory's `Resolver`
/// is unsuitable: it caches records, which change when pods restart, and it answers "localhost" for
/// all of 127.0.0.0/8.
async fn lookup(address: IpAddr) -> Option<Vec<String>> {
    let (config, options) = system_conf::read_system_conf().ok()?;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new().ok()?));
    let servers = config.name_servers().to_vec();
    let pool = NameServerPool::from_config(servers, context, TokioRuntimeProvider::default());

    let query = Query::query(address.into(), RecordType::PTR);
    let response = pool.lookup(query, DnsRequestOptions::default()).first_answer().await.ok()?;

    let names = response.answers.iter().filter_map(|record| match &record.data {
        RData::PTR(name) => Some(name.0.to_ascii()),
        _ => None,
    });
    Some(names.collect())
}
