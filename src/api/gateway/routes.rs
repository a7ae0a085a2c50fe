//! Maps the gateway's paths to RPCs. The paths are etcd's, and are listed in `rpc_table`. A test
//! checks that no RPC is missing.

use crate::api::rpc_table;
use crate::api::rpc_table::RPCS;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use quorate_etcd_api::proto::DESCRIPTORS;
use std::sync::LazyLock;

/// One path of the gateway.
#[derive(Debug)]
pub struct Route {
    /// The path without its version prefix.
    tail: &'static str,
    /// The RPC's index in `RPCS`.
    pub rpc: usize,
    pub input: MessageDescriptor,
    pub output: MessageDescriptor,
}

/// Each gateway path, without its prefix, and the gRPC path of its RPC.
#[cfg(feature = "inside")]
pub static PATHS: LazyLock<Vec<(&str, &str)>> =
    LazyLock::new(|| ROUTES.iter().map(|route| (route.tail, RPCS[route.rpc].path)).collect());

/// Returns the descriptors of all messages and services in `proto/`.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(DESCRIPTORS).expect("descriptors of our own build")
    });
    &POOL
}

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let pool = descriptors();
    let route = |(tail, rpc): (&'static str, usize)| {
        let service = pool.get_service_by_name(RPCS[rpc].service()).expect("a service of ours");
        let method = service.methods().find(|method| method.name() == RPCS[rpc].method());
        let method = method.expect("a method of ours");
        Route { tail, rpc, input: method.input(), output: method.output() }
    };
    rpc_table::json_paths().map(route).collect()
});

/// Returns the route for a request path.
pub fn find(path: &str) -> Option<&'static Route> {
    let tail = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    ROUTES.iter().find(|route| route.tail == tail)
}

#[cfg(test)]
pub fn all() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_rpc_has_a_path_save_those_that_etcd_gives_none() {
        let mut without: BTreeSet<&str> = RPCS.iter().map(|rpc| rpc.path).collect();
        for route in ROUTES.iter() {
            without.remove(RPCS[route.rpc].path);
        }
        let none = [
            "/etcdserverpb.KV/RangeStream",
            "/grpc.health.v1.Health/Check",
            "/grpc.health.v1.Health/List",
            "/grpc.health.v1.Health/Watch",
        ];
        assert_eq!(without, BTreeSet::from(none));
        let tails: BTreeSet<&str> = ROUTES.iter().map(|route| route.tail).collect();
        assert_eq!(tails.len(), ROUTES.len(), "a path leads to one RPC");
    }

    #[test]
    fn both_prefixes_lead_to_the_same_route() {
        for path in ["/v3/kv/lease/revoke", "/v3beta/lease/revoke"] {
            let route = find(path).expect(path);
            assert_eq!(RPCS[route.rpc].path, "/etcdserverpb.Lease/LeaseRevoke");
            assert_eq!(route.input.full_name(), "etcdserverpb.LeaseRevokeRequest");
            assert_eq!(route.output.full_name(), "etcdserverpb.LeaseRevokeResponse");
        }
        for path in ["/v3/kv", "/v3/kv/range/", "/v3alpha/kv/range", "/v3/", "/kv/range", ""] {
            assert!(find(path).is_none(), "{path}");
        }
    }
}
