//! Creates a keyspace with auth while an anonymous client tries to use it at every member.

use super::plan::replicas;
use super::retry::Client;
use super::rpc::is;
use super::select::{First, race};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::quorate as own;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::{ApiError, GroupId};
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;

pub async fn create(client: &Client) -> Checked {
    let world = &client.world;
    let name = &format!("closed-{}", world.recorder.now_us());

    // Without a password, the keyspace is closed only because the default one is.
    let default_has_auth = lock(&world.checker).history.model(GroupId::ROOT).users().is_enabled();
    let root_password = if default_has_auth && client.draw(2) == 0 { "" } else { ROOT };
    let request = &own::KeyspaceCreateRequest {
        name: name.clone(),
        copies: replicas(&world.plan, client.draw(3)),
        root_password: root_password.into(),
        ..Default::default()
    };

    let create = |channel| async { KeyspacesClient::new(channel).create(request.clone()).await };
    let keep_trying = async {
        loop {
            if let failed @ Err(_) = try_anonymously(client, name).await {
                return failed;
            }
            world.sleep_us(world.plan.tick_us / 4).await;
        }
    };
    if let First::A(failed) = race(keep_trying, client.retry_anywhere("create", create)).await {
        return failed;
    }

    try_anonymously(client, name).await?;
    if !root_password.is_empty() {
        log_in(client, name).await?;
    }

    let request =
        &own::KeyspaceDeleteRequest { name: name.clone(), now: true, ..Default::default() };
    let delete = |channel| async { KeyspacesClient::new(channel).delete(request.clone()).await };
    client.retry_anywhere("delete", delete).await;
    Ok(())
}

/// Reads serializably, which a member that lags would answer from its own state.
async fn try_anonymously(client: &Client, name: &str) -> Checked {
    let host = client.any_host();
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let outcome =
        client.attempt(KvClient::new(client.channel(host).within(name)).range(read)).await;
    check_refused(name, host, outcome.is_ok())
}

async fn log_in(client: &Client, name: &str) -> Checked {
    let log_in = |channel: super::rpc::Channel| async move {
        let request = pb::AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
        match AuthClient::new(channel.within(name)).authenticate(request).await {
            Err(status)
                if is(&status, &ApiError::AuthFailed) || is(&status, &ApiError::AuthNotEnabled) =>
            {
                Ok(false)
            }
            outcome => outcome.map(|_| true),
        }
    };

    let (is_admitted, host) = client.retry_anywhere("log in", log_in).await;
    ensure!(is_admitted, "tenant-open", "member {host} does not know root's password in {name}");
    Ok(())
}

fn check_refused(name: &str, host: usize, was_served: bool) -> Checked {
    ensure!(!was_served, "tenant-open", "member {host} served an anonymous read in {name}");
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("tenant-open", |corrupt| check_refused("a", 0, corrupt));
}
