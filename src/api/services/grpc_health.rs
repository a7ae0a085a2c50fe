//! The `grpc.health.v1` service. It reports `SERVING` whenever the process answers gRPC; `/readyz`
//! reports whether the member can commit.

use quorate_etcd_api::proto::healthpb::health_check_response::ServingStatus;
use quorate_etcd_api::proto::healthpb::health_server::Health;
use quorate_etcd_api::proto::healthpb::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tokio_stream::StreamExt as _;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status};

pub struct HealthService;

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

#[async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        // As in etcd, only the empty service name, which means the whole server, is registered.
        if !request.into_inner().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(response(ServingStatus::Serving)))
    }

    async fn list(
        &self,
        _request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let statuses = [(String::new(), response(ServingStatus::Serving))].into();
        Ok(Response::new(HealthListResponse { statuses }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<BoxStream<HealthCheckResponse>>, Status> {
        let known = request.into_inner().service.is_empty();
        let now =
            response(if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown });
        // The health status never changes while the server runs. So send it once, and then keep the
        // stream open without sending more.
        let stream = tokio_stream::once(Ok::<_, Status>(now)).chain(tokio_stream::pending());
        Ok(Response::new(Box::pin(stream)))
    }
}
