//! The root user that a new keyspace gets, and the keyspaces that have none.

use crate::client::connection::{ClientChannel, Connection, Secret};
use crate::ctl::{CommandResult, Ctl, Failure};
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::{AuthStatusRequest, MemberListRequest};
use quorate::api::proto::quorate::KeyspaceListRequest;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::routing::keyspace_selection::KEYSPACE_HEADER;
use quorate::kv::types::ApiError;
use quorate::kv::types::auth::ROOT;
use std::collections::BTreeSet;
use tonic::{Code, Request, Status};

/// Returns whether the default keyspace has auth, so that a new keyspace needs it too.
pub(super) async fn cluster_has_auth(ctl: &Ctl) -> Result<bool, Failure> {
    match AuthClient::new(ctl.member().await?).auth_status(AuthStatusRequest {}).await {
        Ok(status) => Ok(status.into_inner().enabled),
        // A CORRUPT alarm refuses the question. If this guess is wrong, the member still closes the keyspace.
        Err(status) if status.code() == Code::DataLoss => Ok(ctl.connection.user.is_some()),
        Err(status) => Err(status.into()),
    }
}

/// Returns the error for a creation that has failed after it may have set a password.
pub(super) fn password_not_printed(name: &str, failure: Failure) -> Failure {
    let text = format!(
        "{}: keyspace {name} may exist with a password that was not printed. Unless another \
         command has printed one, run `keyspace delete {name} --now`, and create it again",
        failure.text
    );
    Failure::new(failure.code, text)
}

/// Logs in to a new keyspace as root, and returns the keyspace's own client URLs.
async fn log_in(ctl: &Ctl, name: &str, password: &str) -> Result<BTreeSet<String>, Failure> {
    let connection = Connection {
        keyspace: Some(name.to_string()),
        user: Some(Secret(ROOT.to_string())),
        password: Some(Secret(password.to_string())),
        auth_jwt_token: None,
        ..ctl.connection.clone()
    };
    let channel =
        if ctl.is_long { connection.any_stream().await? } else { connection.any().await? };

    let status = AuthClient::new(channel.clone()).auth_status(AuthStatusRequest {}).await?;
    if !status.into_inner().enabled {
        let why =
            "the member has left the keyspace open to all, because its release is older than 0.6";
        return Err(why.to_string().into());
    }

    let list = ClusterClient::new(channel).member_list(MemberListRequest::default()).await?;
    Ok(list.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Prints the credentials of a new keyspace as environment variables, once they are known to work.
pub(super) async fn print(ctl: &Ctl, name: &str, password: &str) -> CommandResult {
    let endpoints = match log_in(ctl, name, password).await {
        Ok(endpoints) => endpoints,
        // A cluster that issues no tokens admits its clients by their certificates alone.
        Err(_) if ctl.connection.user.is_none() && is_closed(ctl, name).await => BTreeSet::new(),
        Err(failure) => return Err(password_not_printed(name, failure)),
    };

    crate::output_file::make_output_private();
    say!("QUORATE_KEYSPACE={name}");
    if endpoints.is_empty() {
        // The keyspace has no URLs of its own, so print no `ETCDCTL_ENDPOINTS`. Printing the
        // cluster's usual endpoints would mislead: through them, an etcd client would reach the
        // default keyspace instead of this one.
        say!(
            "# This keyspace has no client URLs of its own (see the server flag \
             --keyspace-domain). To connect, set the environment variables printed here, and run \
             quorate ctl with the cluster's usual --endpoints"
        );
    } else {
        let words: Vec<String> = endpoints.iter().map(quorate::shell::word).collect();
        say!("ETCDCTL_ENDPOINTS={}", words.join(","));
    }
    say!("ETCDCTL_USER={ROOT}");
    say!("ETCDCTL_PASSWORD={password}");

    if cluster_has_auth(ctl).await.is_ok_and(|has_auth| !has_auth) {
        eprintln!(
            "Warning: authentication is disabled in the default keyspace, so any client that \
             connects to it can export and delete keyspace {name}"
        );
    }
    Ok(())
}

/// Returns whether a keyspace has auth enabled, or `None` if its answer does not tell.
async fn has_auth(channel: ClientChannel, name: &str) -> Option<bool> {
    let mut request = Request::new(AuthStatusRequest {});
    request.metadata_mut().insert(KEYSPACE_HEADER, name.parse().ok()?);

    match AuthClient::new(channel).auth_status(request).await {
        Ok(status) => Some(status.into_inner().enabled),
        Err(status) if status.message() == Status::from(ApiError::UserEmpty).message() => {
            Some(true)
        }
        Err(_) => None,
    }
}

async fn is_closed(ctl: &Ctl, name: &str) -> bool {
    let Ok(channel) = ctl.member().await else { return false };
    has_auth(channel, name).await == Some(true)
}

/// Returns the named keyspaces that any client may use. It returns none if they cannot be listed, as in
/// etcd or in a named keyspace.
pub async fn open_keyspaces(channel: ClientChannel) -> Vec<String> {
    let listed = KeyspacesClient::new(channel.clone()).list(KeyspaceListRequest::default()).await;

    let mut open = Vec::new();
    for keyspace in listed.map(|list| list.into_inner().keyspaces).unwrap_or_default() {
        if has_auth(channel.clone(), &keyspace.name).await == Some(false) {
            open.push(keyspace.name);
        }
    }
    open
}
