//! The targets that need the etcd server.

mod auth_token;
mod body;
mod continuous_backup;
mod etcd_wal;
mod fixture;
mod grpc_request;
mod http2_headers;
mod json_gateway;
mod log_command;
mod mvcc_model;
mod peer_frame;
mod peer_snapshot;
mod snapshot_restore;

use crate::Target;

pub const TARGETS: &[Target] = &[
    target!(auth_token),
    target!(continuous_backup),
    target!(etcd_wal),
    target!(grpc_request),
    target!(http2_headers),
    target!(json_gateway),
    target!(log_command),
    target!(mvcc_model),
    target!(peer_frame),
    target!(peer_snapshot),
    target!(snapshot_restore),
];
