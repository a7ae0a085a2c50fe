//! The `keyspace` commands, which have no equivalent in etcdctl.

pub(super) mod blockers;
pub(super) mod credentials;
pub mod health;
mod placement;
mod restore;
mod tables;

use super::connection::ClientChannel;
use super::output::{Printer, Renderings};
use super::{BAD_CONNECTION, CommandResult, Ctl, Failure, snapshot};
use crate::client::{is_timeout, password};
use crate::output_file::Destination;
use clap::Subcommand;
use quorate::api::proto::etcdserverpb::MemberListRequest;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::KeyspacePhase as Phase;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::types::ApiError;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use tonic::Code;

#[derive(Subcommand)]
pub enum Keyspace {
    /// Create a keyspace; succeeds if it already exists
    Create {
        /// Keyspace name: up to 63 lowercase letters, digits and hyphens. It must not start or end
        /// with a hyphen
        name: String,
        /// Storage quota of each replica, such as 500MB or 2GiB; 0 means that only the server's
        /// --quota-backend-bytes applies
        #[arg(long, default_value = "0", value_name = "SIZE", value_parser = bytes)]
        quota: u64,
        /// Replica count: how many members store the keyspace; 0 means every member. If you create
        /// the keyspace with 0, you cannot change its replica count later
        #[arg(long, value_name = "N", default_value_t = 0)]
        replicas: u64,
        /// Enable authentication in the new keyspace. Creates a root user with a generated
        /// password, and prints the credentials as environment variables. This is the default if
        /// the default keyspace has authentication
        #[arg(long)]
        enable_auth: bool,
        /// Leave authentication disabled in the new keyspace, although the default keyspace has it. Any
        /// client can then use the keyspace
        #[arg(long, conflicts_with = "enable_auth")]
        open: bool,
    },
    /// List the named keyspaces and their health; works without a quorum
    List {
        /// Show only this keyspace
        name: Option<String>,
    },
    /// Set a keyspace's storage quota. A full keyspace accepts writes again a few seconds after its quota is raised
    Quota {
        /// Keyspace name
        name: String,
        /// Quota of each replica, such as 500MB or 2GiB; 0 means that only the server's
        /// --quota-backend-bytes applies
        #[arg(value_parser = bytes)]
        quota: u64,
    },
    /// Set a keyspace's limits. A limit that you omit keeps its current value. To remove a limit,
    /// set it to 0
    Limit {
        /// Keyspace name
        name: String,
        /// Maximum number of keys. At the limit, new keys are refused, but existing keys can still
        /// be updated
        #[arg(long, value_parser = count_limit)]
        keys: Option<u64>,
        /// Maximum number of leases
        #[arg(long, value_parser = count_limit)]
        leases: Option<u64>,
        /// Maximum number of watchers that the keyspace can have on each member
        #[arg(long, value_parser = count_limit)]
        watchers: Option<u64>,
        /// Maximum requests per second on each member. Excess requests are delayed, or rejected if the delay would exceed one second
        #[arg(long, value_parser = count_limit)]
        requests_per_second: Option<u64>,
        /// Maximum traffic of the keyspace on each member, in bytes per second, such as 20MB. The
        /// limit covers both the data that clients write and the responses that they receive
        #[arg(long, value_name = "SIZE", value_parser = bytes)]
        bytes_per_second: Option<u64>,
        /// How much key history automatic compaction keeps, such as 1h or 1000revisions. Use `all`
        /// to keep all history, or 0 to follow the server flag --auto-compaction-retention
        #[arg(long, value_parser = history)]
        history: Option<History>,
    },
    /// Save one keyspace as a snapshot that etcd can also restore. Authenticate as the
    /// cluster's administrator; the keyspace's own user accounts are not used for this
    Export {
        /// Keyspace name
        name: String,
        /// File to write, or - for standard output
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: Destination,
    },
    /// Create a keyspace from a snapshot or a continuous backup. Revisions, leases and users are
    /// restored along with the keys
    Restore {
        #[command(flatten)]
        new: restore::NewKeyspace,
        #[command(flatten)]
        origin: restore::Origin,
    },
    /// Create a keyspace as a copy of another; the data passes through a temporary file on this
    /// machine
    Clone {
        /// Keyspace to copy
        source: String,
        #[command(flatten)]
        new: restore::NewKeyspace,
    },
    /// Stop serving a keyspace but keep its data. This also cancels a pending `keyspace delete`
    Suspend {
        /// Keyspace name
        name: String,
    },
    /// Serve a suspended keyspace again. This also undoes a `keyspace delete` from the last 24
    /// hours
    Resume {
        /// Keyspace name
        name: String,
    },
    /// Stop serving a keyspace, and delete it permanently after 24 hours
    Delete {
        /// Keyspace name
        name: String,
        /// Delete the keyspace immediately instead of after 24 hours. This cannot be undone, so
        /// save its data with `keyspace export` first if you may need it
        #[arg(long)]
        now: bool,
    },
    #[command(flatten)]
    Places(placement::PlacementCommand),
}

/// Parses a size such as `500MB` or `2GiB`. `K` means 1000 and `Ki` 1024, and the final `B` is
/// optional.
pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);

    let scale = match unit {
        "" => Some(1),
        "k" => Some(1000),
        "ki" => Some(1 << 10),
        "m" => Some(1_000_000),
        "mi" => Some(1 << 20),
        "g" => Some(1_000_000_000),
        "gi" => Some(1 << 30),
        _ => None,
    };

    let size = scale.and_then(|scale: u64| number.parse::<u64>().ok()?.checked_mul(scale));
    size.ok_or_else(|| "expected a size such as 500MB or 2GiB, or a number of bytes".to_string())
}

/// Parses a limit that is a plain count, such as `--keys`.
fn count_limit(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a positive whole number, or 0 for no limit".to_string())
}

/// A keyspace's history retention, by time or by revision count. At most one field is nonzero.
#[derive(Clone, Copy)]
pub struct History {
    ms: u64,
    revisions: u64,
}

/// A revision count that is never reached, and so keeps all history.
const ALL_REVISIONS: u64 = i64::MAX as u64;

/// Parses `--history`. A number other than 0 must have a unit. A bare number could mean hours, as
/// in `--auto-compaction-retention`, or revisions. Guessing revisions when the user meant hours
/// could discard history.
fn history(text: &str) -> Result<History, String> {
    let by_count = |revisions| History { ms: 0, revisions };
    let by_time = |nanos: u64| History { ms: nanos.div_ceil(1_000_000), revisions: 0 };
    let parsed = match text.strip_suffix("revisions") {
        Some(count) => count.trim().parse().ok().map(by_count),
        None if text == "all" => Some(by_count(ALL_REVISIONS)),
        None => crate::common::go_duration::nanos(text).map(by_time),
    };

    // Reject `0s` and `0revisions`. They look like "keep no history", but a retention of 0 means
    // "use the server's `--auto-compaction-retention`", which may keep all history.
    let parsed = parsed.filter(|history| text == "0" || history.ms > 0 || history.revisions > 0);
    parsed.ok_or_else(|| {
        "expected how much history to keep: a duration such as 1h, a count such as \
         1000revisions, `all` (keep all history), \
         or 0 (use the server flag --auto-compaction-retention)"
            .to_string()
    })
}

impl Keyspace {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut client = match (ctl.member().await, self) {
            (Err(failure), Keyspace::List { name }) if is_outage(&failure) => {
                return list_from_metrics(ctl, name.as_deref(), failure).await;
            }
            (member, _) => KeyspacesClient::new(member?),
        };

        match self {
            Keyspace::Places(places) => places.run(ctl, client).await,
            Keyspace::Create { name, quota, replicas, enable_auth, open } => {
                let request = pb::KeyspaceCreateRequest {
                    name: name.clone(),
                    quota_bytes: *quota,
                    copies: *replicas,
                    open: *open,
                    ..Default::default()
                };
                create(ctl, client, request, *enable_auth).await
            }
            Keyspace::List { name } => list(ctl, client, name.as_deref()).await,
            Keyspace::Quota { name, .. } | Keyspace::Limit { name, .. }
                if name.as_str() == DEFAULT_KEYSPACE =>
            {
                let why = "cannot set a quota or limits on the default keyspace. Use the server \
                           flag --quota-backend-bytes, which limits the total size of all \
                           keyspaces on a member";
                Err(Failure::new(1, why))
            }
            Keyspace::Quota { name, quota } => change(ctl, client, name, Some(*quota), None).await,
            &Keyspace::Limit {
                ref name,
                keys,
                leases,
                watchers,
                requests_per_second,
                bytes_per_second,
                history,
            } => {
                let limits = Some(pb::KeyspaceLimits {
                    keys,
                    leases,
                    watchers,
                    requests_per_second,
                    bytes_per_second,
                    history_ms: history.map(|history| history.ms),
                    history_revisions: history.map(|history| history.revisions),
                });
                let request =
                    pb::KeyspaceChangeRequest { name: name.clone(), limits, ..Default::default() };
                print_keyspace(ctl, &client.change(request).await?.into_inner())
            }
            Keyspace::Export { name, file } => {
                snapshot::save(ctl, snapshot::Scope::Export(name), file).await
            }
            Keyspace::Restore { new, origin } => new.restore(ctl, origin).await,
            Keyspace::Clone { source, new } => new.clone_of(ctl, source).await,
            Keyspace::Suspend { name } => {
                change(ctl, client, name, None, Some(Phase::Suspended)).await
            }
            Keyspace::Resume { name } => {
                change(ctl, client, name, None, Some(Phase::Serving)).await
            }
            Keyspace::Delete { name, now } => delete(ctl, client, name, *now).await,
        }
    }
}

async fn list(
    ctl: &Ctl,
    mut client: KeyspacesClient<ClientChannel>,
    name: Option<&str>,
) -> CommandResult {
    let status = match health::status(&mut client, name.unwrap_or_default()).await {
        Ok(status) => status,
        Err(error) if matches!(error.code(), Code::Unavailable | Code::Cancelled) => {
            return list_from_metrics(ctl, name, error.into()).await;
        }
        Err(error) => return Err(error.into()),
    };

    health::warn(&status);
    health::warn_of_alarms(ctl, &status.keyspaces).await;

    let reply = pb::KeyspaceListResponse { keyspaces: status.keyspaces };
    tables::keyspaces(ctl, &reply, &reply.keyspaces)
}

async fn delete(
    ctl: &Ctl,
    mut client: KeyspacesClient<ClientChannel>,
    name: &str,
    now: bool,
) -> CommandResult {
    let request = pb::KeyspaceDeleteRequest { name: name.to_string(), now, ..Default::default() };
    let reply = client.delete(request).await?.into_inner();

    // Deleting a missing keyspace is an error, because a misspelled name is more likely than a
    // repeated delete.
    if !reply.was_there {
        return Err(tonic::Status::from(ApiError::KeyspaceNotFound).into());
    }

    let left = client.list(pb::KeyspaceListRequest { name: name.to_string() }).await;
    let is_gone = now || left.is_err_and(|status| status.code() == Code::NotFound);
    let how = if is_gone {
        "deleted permanently"
    } else {
        "deleted; to undo this, run `keyspace resume` within 24 hours"
    };

    let line = |out: &mut Printer| out.line(format_args!("Keyspace {name} {how}"));
    ctl.print(&Renderings::of(&reply, &line))
}

/// Returns the phase of a keyspace, or `None` if it does not exist or cannot be looked up.
async fn phase_of(ctl: &Ctl, name: &str) -> Option<Phase> {
    let mut client = KeyspacesClient::new(ctl.member().await.ok()?);
    let reply = client.list(pb::KeyspaceListRequest { name: name.to_string() }).await.ok()?;
    let keyspaces = reply.into_inner().keyspaces;
    keyspaces.iter().find(|keyspace| keyspace.name == name).map(pb::Keyspace::phase)
}

async fn voting_members(ctl: &Ctl) -> Result<u64, Failure> {
    let mut cluster = ClusterClient::new(ctl.member().await?);
    let members = cluster.member_list(MemberListRequest::default()).await?.into_inner().members;
    Ok(members.iter().filter(|member| !member.is_learner).count() as u64)
}

fn awaits_deletion(name: &str) -> Failure {
    Failure::from(format!(
        "keyspace {name} is scheduled for deletion, so its name is still taken. Run `keyspace \
         resume {name}` to keep the keyspace. To free the name, save the data with `keyspace \
         export {name} FILE`, and then run `keyspace delete {name} --now`"
    ))
}

/// Returns a more specific error for a failed attempt to create or place the keyspace `name`. Some
/// server errors list several possible causes, so this function queries the cluster to find the
/// actual cause.
async fn explain(ctl: &Ctl, name: &str, replicas: u64, failure: Failure) -> Failure {
    let is = |error: ApiError| failure.text.contains(tonic::Status::from(error).message());

    if is(ApiError::KeyspaceExists) && phase_of(ctl, name).await == Some(Phase::Deleted) {
        return awaits_deletion(name);
    }

    if is(ApiError::BadCopies)
        && let Ok(voters) = voting_members(ctl).await
        && replicas > voters
    {
        return Failure::from(format!(
            "invalid replica count {replicas}: each replica needs its own voting member, and the \
             cluster has only {voters}. Lower --replicas, or add members first"
        ));
    }

    failure
}

/// Returns whether `failure` means that a member accepted the connection, but could not
/// authenticate the user because it has no quorum.
fn is_outage(failure: &Failure) -> bool {
    failure.code == BAD_CONNECTION && !failure.text.contains("authentication failed")
}

/// Lists the unhealthy keyspaces from `/metrics`, after the RPC that lists all keyspaces has failed
/// with `failure`. The list is partial, so the command still fails.
///
/// `/metrics` works in two situations in which RPCs fail:
///
/// - there is no quorum, which password authentication needs;
/// - the member has restarted after a crash and has not caught up yet.
async fn list_from_metrics(ctl: &Ctl, name: Option<&str>, failure: Failure) -> CommandResult {
    let mut keyspaces = health::from_any_metrics(ctl).await?;
    keyspaces.retain(|keyspace| name.is_none_or(|name| name == keyspace.name));

    if !keyspaces.is_empty() {
        let reply = pb::KeyspaceListResponse { keyspaces };
        tables::keyspaces(ctl, &reply, &reply.keyspaces)?;
        eprintln!(
            "Warning: the list is partial, because the request to list all keyspaces failed. It \
             shows only the keyspaces that /metrics reports as unhealthy"
        );
    }
    Err(failure)
}

async fn create(
    ctl: &Ctl,
    mut client: KeyspacesClient<ClientChannel>,
    mut request: pb::KeyspaceCreateRequest,
    enables_auth: bool,
) -> CommandResult {
    let name = &request.name.clone();
    let is_closed = enables_auth || (!request.open && credentials::cluster_has_auth(ctl).await?);
    if is_closed {
        match phase_of(ctl, name).await {
            None => request.root_password = password::generate()?,
            Some(Phase::Deleted) => return Err(awaits_deletion(name)),
            Some(_) if enables_auth => {
                return Err(format!(
                    "keyspace {name} already exists: --enable-auth applies only to a new \
                     keyspace. To enable authentication in it, run `user add root` and then \
                     `auth enable`, both with --keyspace={name}"
                )
                .into());
            }
            Some(_) => eprintln!("Keyspace {name} already exists, and keeps its users"),
        }
    }

    let sets_password = !request.root_password.is_empty();
    match client.create(request.clone()).await {
        Ok(_) if sets_password => credentials::print(ctl, name, &request.root_password).await,
        Ok(created) => print_keyspace(ctl, created.get_ref()),
        Err(status)
            if sets_password && (is_timeout(&status) || status.code() == Code::Unavailable) =>
        {
            Err(credentials::password_not_printed(name, status.into()))
        }
        Err(status) => Err(explain(ctl, name, request.copies, status.into()).await),
    }
}

async fn change(
    ctl: &Ctl,
    mut client: KeyspacesClient<ClientChannel>,
    name: &str,
    quota_bytes: Option<u64>,
    phase: Option<Phase>,
) -> CommandResult {
    let phase = phase.map(|phase| phase as i32);
    let request = pb::KeyspaceChangeRequest {
        name: name.to_string(),
        quota_bytes,
        phase,
        ..Default::default()
    };
    print_keyspace(ctl, &client.change(request).await?.into_inner())
}

fn print_keyspace(ctl: &Ctl, keyspace: &pb::Keyspace) -> CommandResult {
    tables::keyspaces(ctl, keyspace, std::slice::from_ref(keyspace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        for (text, size) in [("0", 0), ("500MB", 500_000_000), ("2GiB", 2 << 30), ("1k", 1000)] {
            assert_eq!(bytes(text), Ok(size), "{text}");
        }
        for bad in ["", "GB", "1x", "-1", "1.5G", "99999999TiB"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }
}
