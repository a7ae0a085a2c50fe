//! The gRPC requests that a peer port answers: those of `endpoint health`, `endpoint status` and
//! `member list`. The port does not check the clients' certificates, so it serves no key, knows no
//! named keyspace and changes nothing.

use super::{Front, ResponseFuture};
use crate::api::admission::authentication::{Credentials, admit};
use crate::api::admission::in_flight_limits::{InFlight, too_many_requests};
use crate::api::errors;
use crate::api::health_checks::{HEALTH_KEY, check_probe};
use crate::api::rpc_table::Access;
use crate::api::services::access::{KeyspaceAccess, Read};
use crate::api::services::common::header;
use quorate_etcd_api::convert;
use quorate_etcd_api::grpc::server::{Incoming, Outcome, received, sent};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_kv::types::ApiError;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Response, Status};

const RANGE: &str = "/etcdserverpb.KV/Range";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";

pub(super) fn refusal() -> Status {
    Status::permission_denied(
        "quorate: this is a peer port, which answers only `endpoint health`, `endpoint status` and \
         `member list`; connect to one of the member's client URLs",
    )
}

impl Front {
    pub(super) fn peer_port_rpc(
        &self,
        request: http::Request<Body>,
        in_flight: InFlight,
    ) -> ResponseFuture {
        let is_served = match request.uri().path() {
            RANGE | ALARM => return self.health_rpc(request, in_flight),
            "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Cluster/MemberList" => true,
            // Those requests need a user while auth is enabled. But whoever cannot reach the login on
            // a client port must not be able to try passwords here.
            "/etcdserverpb.Auth/Authenticate" => {
                !self.0.setup.clients_need_certificates || !self.node().auth_enabled()
            }
            path => path.starts_with("/grpc.health.v1.Health/"),
        };

        match is_served {
            true => self.rpc(request, Some(in_flight)),
            false => ResponseFuture::of(std::future::ready(refusal().into_http())),
        }
    }

    /// Answers one of the two requests of `endpoint health`, without the services that can do more.
    fn health_rpc(&self, request: http::Request<Body>, in_flight: InFlight) -> ResponseFuture {
        let front = self.clone();
        ResponseFuture::of(async move {
            if in_flight.is_over_limit() {
                return too_many_requests().into_http();
            }
            if let Err(why) = front.node().wait_current().await {
                return errors::catching_up(&why).into_http();
            }

            let is_range = request.uri().path() == RANGE;
            let call = Incoming { request, message_bytes_max: front.message_bytes_max() };
            let front = &front;
            call.unary(&|request| {
                Box::pin(async move {
                    match is_range {
                        true => sent(front.probe_read(received(request)?).await),
                        false => sent(front.list_alarms(received(request)?).await),
                    }
                })
            })
            .await
        })
    }

    /// Fails as a read would. If the read would work, answers "permission denied", which etcdctl
    /// counts as healthy.
    async fn probe_read(&self, request: Request<pb::RangeRequest>) -> Outcome<pb::RangeResponse> {
        let (request, serializable) = (request.get_ref(), request.get_ref().serializable);
        if request.key != HEALTH_KEY {
            return Err(refusal());
        }
        if self.node().is_restricted_learner() && !serializable {
            return Err(errors::not_for_learners(None));
        }

        check_probe(self.node(), request)?;
        KeyspaceAccess::new(self.node()).view(Read::Keys { serializable }).await?;
        Err(ApiError::PermissionDenied.into())
    }

    async fn list_alarms(&self, request: Request<pb::AlarmRequest>) -> Outcome<pb::AlarmResponse> {
        if request.get_ref().action != pb::alarm_request::AlarmAction::Get as i32 {
            return Err(refusal());
        }

        let node = self.node();
        let credentials = Credentials::of(request.metadata().as_ref(), request.extensions());
        admit(node, &self.0.setup.options, Access::Known, &credentials).await?;

        let view = KeyspaceAccess::new(node).view(Read::Alarms { serializable: false }).await?;
        Ok(Response::new(pb::AlarmResponse {
            header: Some(header(node, view.revision())),
            alarms: view.alarms(None).into_iter().map(convert::alarm_to_proto).collect(),
        }))
    }
}
