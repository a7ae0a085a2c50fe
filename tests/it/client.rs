//! A small gRPC client for tests that need more than `etcdctl`. It talks to one member, and returns
//! errors with their gRPC codes.

use crate::harness::{Cluster, channel};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use std::fmt::Debug;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Asserts that `result` is an error with exactly this code and text.
#[track_caller]
pub fn refused<T: Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.expect_err(text);
    assert_eq!((status.code(), status.message()), (code, text));
}

#[derive(Clone)]
pub struct Client {
    channel: Channel,
}

impl Client {
    pub fn new(address: &str) -> Client {
        Client { channel: channel(address) }
    }
    /// Returns one client for each member of the cluster.
    pub fn of(cluster: &Cluster) -> Vec<Client> {
        cluster.members.iter().map(|member| Client::new(&member.client())).collect()
    }
    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }
    pub async fn put(&self, key: &str, value: &str) -> Result<pb::PutResponse, Status> {
        let request = pb::PutRequest {
            key: key.to_string().into(),
            value: value.to_string().into(),
            ..Default::default()
        };
        let mut request = tonic::Request::new(request);
        request.set_timeout(Duration::from_secs(10));
        Ok(self.kv().put(request).await?.into_inner())
    }
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(Duration::from_secs(10));
        Ok(self.kv().range(request).await?.into_inner())
    }
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        Ok(self.kv().txn(request).await?.into_inner())
    }
    /// Reads every key with `prefix`, linearizably.
    pub async fn all(&self, prefix: &str) -> Result<pb::RangeResponse, Status> {
        let mut end = prefix.as_bytes().to_vec();
        *end.last_mut().expect("a prefix") += 1;
        self.range(pb::RangeRequest {
            key: prefix.to_string().into(),
            range_end: end.into(),
            ..Default::default()
        })
        .await
    }
    pub async fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Status> {
        Ok(self.maintenance().hash_kv(pb::HashKvRequest { revision }).await?.into_inner())
    }
    pub async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let mut request = tonic::Request::new(pb::StatusRequest {});
        request.set_timeout(Duration::from_secs(3));
        Ok(self.maintenance().status(request).await?.into_inner())
    }
    /// Returns whether the member reports itself as the leader.
    pub async fn is_leader(&self) -> bool {
        self.status().await.is_ok_and(|status| {
            status.leader != 0 && status.header.is_some_and(|h| h.member_id == status.leader)
        })
    }
    /// Raises the CORRUPT alarm for a member.
    pub async fn raise_corrupt_alarm(&self, member_id: u64) -> Result<(), Status> {
        let action = pb::alarm_request::AlarmAction::Activate as i32;
        let alarm = pb::AlarmType::Corrupt as i32;
        self.maintenance().alarm(pb::AlarmRequest { action, member_id, alarm }).await.map(drop)
    }
    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }
    pub async fn members(&self, linearizable: bool) -> Result<pb::MemberListResponse, Status> {
        let request = pb::MemberListRequest { linearizable };
        Ok(self.cluster().member_list(request).await?.into_inner())
    }
    pub async fn add(&self, urls: &[&str], is_learner: bool) -> Result<(), Status> {
        let peer_ur_ls = urls.iter().map(ToString::to_string).collect();
        let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
        self.cluster().member_add(request).await.map(drop)
    }
    pub async fn remove(&self, id: u64) -> Result<(), Status> {
        self.cluster().member_remove(pb::MemberRemoveRequest { id }).await.map(drop)
    }
    pub async fn promote(&self, id: u64) -> Result<(), Status> {
        self.cluster().member_promote(pb::MemberPromoteRequest { id }).await.map(drop)
    }
    pub async fn update(&self, id: u64, urls: &[&str]) -> Result<(), Status> {
        let peer_ur_ls = urls.iter().map(ToString::to_string).collect();
        let request = pb::MemberUpdateRequest { id, peer_ur_ls };
        self.cluster().member_update(request).await.map(drop)
    }
    pub async fn move_leader(&self, target_id: u64) -> Result<pb::MoveLeaderResponse, Status> {
        Ok(self.maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await?.into_inner())
    }
    /// Sends a Downgrade request, and returns the version in the response.
    pub async fn downgrade(
        &self,
        action: pb::downgrade_request::DowngradeAction,
        version: &str,
    ) -> Result<String, Status> {
        let version = version.to_string();
        let request = pb::DowngradeRequest { action: action as i32, version };
        Ok(self.maintenance().downgrade(request).await?.into_inner().version)
    }
}
