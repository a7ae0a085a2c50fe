//! Lets another member check the rights for a call that only this one can answer, such as `Status`.
//!
//! A member that cannot serve has outdated users and roles. It would accept a user who has lost its rights,
//! and would wait in vain for a token that it has fetched from the other member itself.

use super::Services;
use super::provisional::Provisional;
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::routing::detour::Detour;
use crate::api::rpc_table::{Access, Rpc};
use quorate_engine::io::biased_select;
use quorate_etcd_api::proto::etcdserverpb as pb;
use std::sync::Arc;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};

/// A request's extension, which says that the caller has the access level of its RPC.
#[derive(Clone, Copy)]
pub(super) struct Cleared;

/// Returns whether the call stays at its member, and is checked against what that member has applied.
pub(super) fn needs_clearance<B>(rpc: &Rpc, request: &Request<B>) -> bool {
    matches!(rpc.access, Access::Known | Access::Admin)
        && !rpc.is_for_any_member()
        && request.extensions().get::<Provisional>().is_none()
        && request.extensions().get::<Cleared>().is_none()
}

/// Returns whether the RPC's service goes on checking who the caller is.
fn needs_login(rpc: &Rpc) -> bool {
    let is_status = rpc.method() == "Status" && rpc.service() != "quorate.Keyspaces";
    !is_status && !matches!(rpc.method(), "Hash" | "HashKV" | "Defragment" | "Scrub")
}

impl Services {
    pub(super) async fn call_with_clearance(
        self: Arc<Services>,
        rpc: &'static Rpc,
        mut request: Request<Body>,
        in_flight: Option<InFlight>,
    ) -> Result<Response<Body>, Status> {
        let detour = Detour::new(self.destination.clone(), rpc, &request);
        if is_cleared(&detour, rpc.access).await? && !needs_login(rpc) {
            request.extensions_mut().insert(Cleared);
        }
        Ok(self.call_here(rpc, request, in_flight).await)
    }
}

/// Makes a harmless call with the same `access` level. Returns false if no member gives a verdict.
async fn is_cleared(detour: &Detour, access: Access) -> Result<bool, Status> {
    let Some(host) = detour.substitute() else { return Ok(false) };
    let channel = detour.channel(host, None);

    let call = async {
        if access == Access::Admin {
            let mut auth = pb::auth_client::AuthClient::new(channel);
            return auth.role_list(pb::AuthRoleListRequest {}).await.map(drop);
        }
        let mut cluster = pb::cluster_client::ClusterClient::new(channel);
        cluster.member_list(pb::MemberListRequest { linearizable: false }).await.map(drop)
    };
    let outcome = biased_select! {
        outcome = call => outcome,
        () = detour.until_failed(host) => return Ok(false),
    };

    let denials = [Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument];
    match outcome {
        Err(status) if denials.contains(&status.code()) => {
            Err(Status::new(status.code(), status.message()))
        }
        outcome => Ok(outcome.is_ok()),
    }
}
