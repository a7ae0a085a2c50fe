//! Calls the service of an admitted request. The service is created for that request, so that all that it
//! does is attributed to the request's client.

use super::Services;
use super::setup::Setup;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::rpc_table::Rpc;
use crate::api::services::access::KeyspaceAccess;
use crate::api::services::audit::AuditService;
use crate::api::services::auth::AuthService;
use crate::api::services::clients::ClientsService;
use crate::api::services::cluster::ClusterService;
use crate::api::services::election::ElectionService;
use crate::api::services::grpc_health::HealthService;
use crate::api::services::keyspaces::KeyspacesService;
use crate::api::services::kv::KvService;
use crate::api::services::lease::LeaseService;
use crate::api::services::lock::LockService;
use crate::api::services::maintenance::MaintenanceService;
use crate::api::services::storage::StorageService;
use crate::api::services::upgrade::UpgradeService;
use quorate_etcd_api::grpc::server::Incoming;
use quorate_etcd_api::proto::{etcdserverpb as pb, healthpb, quorate, v3electionpb, v3lockpb};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;

impl Services {
    /// `meter` is called with the size of the request's message.
    pub(super) async fn serve(
        &self,
        rpc: &Rpc,
        node: KeyspaceAccess,
        call: Incoming,
        in_flight: Option<InFlight>,
        meter: &(dyn Fn(usize) -> Result<(), Status> + Sync),
    ) -> Response<Body> {
        let Setup { options, counters, naming, relay, .. } = &self.setup;
        let keyspaces = |node| KeyspacesService {
            node,
            naming: naming.clone(),
            relay: relay.clone(),
            options: options.clone(),
        };
        let cluster = |node| ClusterService { node, naming: naming.clone() };

        macro_rules! serve {
            ($package:ident::$server:ident, $service:expr) => {{
                let service = $service;
                $package::$server::serve(&service, rpc.method(), call, meter).await
            }};
        }
        match rpc.service() {
            "etcdserverpb.KV" => serve!(pb::kv_server, KvService { node, in_flight }),
            "etcdserverpb.Watch" => serve!(pb::watch_server, self.watch.for_client(node)),
            "etcdserverpb.Lease" => {
                let (options, counters) = (options.clone(), counters.clone());
                serve!(pb::lease_server, LeaseService { node, options, counters })
            }
            "etcdserverpb.Cluster" => serve!(pb::cluster_server, cluster(node)),
            "etcdserverpb.Maintenance" => {
                serve!(pb::maintenance_server, MaintenanceService { node })
            }
            "etcdserverpb.Auth" => {
                serve!(pb::auth_server, AuthService { node, options: options.clone() })
            }
            "v3lockpb.Lock" => serve!(v3lockpb::lock_server, LockService { node }),
            "v3electionpb.Election" => {
                serve!(v3electionpb::election_server, ElectionService { node })
            }
            "grpc.health.v1.Health" => serve!(healthpb::health_server, HealthService),
            "quorate.Keyspaces" => serve!(quorate::keyspaces_server, keyspaces(node)),
            "quorate.Migration" => serve!(quorate::migration_server, keyspaces(node)),
            "quorate.Storage" => serve!(quorate::storage_server, StorageService { node }),
            "quorate.Members" => serve!(quorate::members_server, cluster(node)),
            "quorate.Upgrade" => serve!(quorate::upgrade_server, UpgradeService { node }),
            "quorate.Audit" => serve!(quorate::audit_server, AuditService { node }),
            "quorate.Clients" => {
                serve!(quorate::clients_server, ClientsService { node, relay: relay.clone() })
            }
            other => unreachable!("{other} is listed in RPCS and has no service"),
        }
    }
}
