//! The commands `keyspace placement`, `place`, `members`, `zone` and `drain`. A member can be given
//! by name or by ID.

use super::super::{CommandResult, Ctl, Failure};
use super::blockers::{Blockers, is_placed_on};
use super::{explain, health, tables};
use crate::client::connection::ClientChannel;
use crate::common::progress::Progress;
use clap::Subcommand;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use std::time::{Duration, Instant};

/// The pause between an answer and the next poll.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A command that waits for replicas to move fails if no replica has moved for this long. It grows
/// with `--command-timeout`.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Subcommand)]
pub enum PlacementCommand {
    /// For each keyspace, show the members that host it, its leader, and any replica that is being
    /// moved
    Placement {
        /// Show only this keyspace
        name: Option<String>,
    },
    /// Change a keyspace's replica count, or choose the members that store its replicas. The
    /// command waits until the replicas have moved
    Place {
        /// Name of a keyspace that was created with --replicas
        name: String,
        /// New replica count; the cluster chooses which members store the replicas
        #[arg(long, value_name = "N")]
        #[arg(required_unless_present = "members", conflicts_with = "members")]
        replicas: Option<u64>,
        /// Keep the keyspace's replicas on exactly these members, one replica on each. Give member
        /// names or IDs, comma-separated
        #[arg(long, value_delimiter = ',', value_name = "MEMBER,...")]
        members: Vec<String>,
    },
    /// List the members with their zone, their state and how many replicas each one hosts
    Members,
    /// Assign a member to a zone (failure domain); a keyspace's replicas are spread across zones
    Zone {
        /// Member name or ID
        member: String,
        /// Zone name, such as a rack or an availability zone
        zone: String,
    },
    /// Move a member's keyspace replicas and Raft leader roles to other members, and wait until the
    /// replicas have moved. A keyspace with a replica count of 0 is stored on every member, so its
    /// replica does not move
    Drain {
        /// Member name or ID
        member: String,
        /// Undo a drain: allow the member to store keyspace replicas and to be a keyspace's Raft
        /// leader again
        #[arg(long)]
        undo: bool,
    },
}

struct Cluster<'a> {
    blockers: Blockers<'a>,
    stall_timeout: Duration,
    client: KeyspacesClient<ClientChannel>,
    member_list: pb::SitesResponse,
}

impl PlacementCommand {
    pub async fn run(&self, ctl: &Ctl, client: KeyspacesClient<ClientChannel>) -> CommandResult {
        let mut cluster = Cluster {
            blockers: Blockers::new(ctl),
            stall_timeout: ctl.connection.scaled(STALL_TIMEOUT),
            client,
            member_list: pb::SitesResponse::default(),
        };

        // Fetch the member list, except for `keyspace placement`, which must work without a quorum.
        if !matches!(self, PlacementCommand::Placement { .. }) {
            cluster.update_members(0, None, None).await?;
        }

        match self {
            PlacementCommand::Placement { name } => {
                return cluster.print_placement(ctl, name.as_deref().unwrap_or("")).await;
            }
            PlacementCommand::Place { name, replicas, members } => {
                if let Err(failure) = cluster.place(name, *replicas, members).await {
                    return Err(explain(ctl, name, replicas.unwrap_or(0), failure).await);
                }
                return cluster.print_placement(ctl, name).await;
            }
            PlacementCommand::Members => {}
            PlacementCommand::Zone { member, zone } => {
                cluster.update_members(cluster.site(member)?.id, Some(zone.clone()), None).await?;
            }
            PlacementCommand::Drain { member, undo } => {
                cluster.update_members(cluster.site(member)?.id, None, Some(!undo)).await?;
                if !undo {
                    cluster.wait_until_empty(member).await?;
                }
            }
        }

        tables::members(ctl, &cluster.member_list)
    }
}

impl Cluster<'_> {
    /// Refreshes the cached member list. Unless `member` is 0, the same request first updates the
    /// member with that ID: it sets the member's `zone` and `drained` state, where given.
    async fn update_members(
        &mut self,
        member: u64,
        zone: Option<String>,
        drained: Option<bool>,
    ) -> CommandResult {
        self.member_list =
            self.client.sites(pb::SitesRequest { member, zone, drained }).await?.into_inner();
        self.member_list.sites.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    }

    fn site(&self, member: &str) -> Result<&pb::Site, String> {
        let is_match = |site: &&pb::Site| {
            site.name == member || u64::from_str_radix(member, 16) == Ok(site.id)
        };
        match self.member_list.sites.iter().filter(is_match).collect::<Vec<_>>()[..] {
            [site] => Ok(site),
            [] => Err(format!(
                "there is no member {member}: run `keyspace members` to list the member names \
                 and IDs"
            )),
            _ => Err(format!("several members are named {member}: use the member ID")),
        }
    }

    async fn list(&mut self, name: &str) -> Result<pb::KeyspaceListResponse, Failure> {
        Ok(self.client.list(pb::KeyspaceListRequest { name: name.to_string() }).await?.into_inner())
    }

    async fn place(
        &mut self,
        name: &str,
        replicas: Option<u64>,
        members: &[String],
    ) -> CommandResult {
        let mut pins = Vec::new();
        for member in members {
            pins.push(self.site(member)?.id);
        }

        let change = pb::KeyspaceChangeRequest {
            name: name.to_string(),
            copies: Some(replicas.unwrap_or(members.len() as u64)),
            pins,
            ..Default::default()
        };
        self.client.change(change).await?;

        let mut moved = Instant::now();
        loop {
            let keyspace = self.list(name).await?.keyspaces.pop();
            let placement = keyspace.and_then(|keyspace| keyspace.placement).unwrap_or_default();

            let has_count = placement.homes.len() as u64 == placement.copies;
            let has_members = placement.pins.is_empty() || placement.pins == placement.homes;
            if has_count && has_members && placement.moving_to.is_empty() {
                return Ok(());
            }

            self.poll_moves(&mut moved, |keyspace| keyspace.name == name).await?;
        }
    }

    async fn wait_until_empty(&mut self, member: &str) -> CommandResult {
        let id = self.site(member)?.id;
        let mut left = self.site(member)?.copies;
        let mut moved = Instant::now();
        let mut progress = Progress::of_steps("drain", left);

        while left > 0 {
            self.poll_moves(&mut moved, |keyspace| is_placed_on(keyspace, id)).await?;
            let before = std::mem::replace(&mut left, self.site(member)?.copies);
            progress.add(before.saturating_sub(left));
        }
        Ok(())
    }

    async fn poll_moves(
        &mut self,
        moved: &mut Instant,
        must_move: impl Fn(&pb::Keyspace) -> bool,
    ) -> CommandResult {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.update_members(0, None, None).await?;
        if self.member_list.moving > 0 {
            *moved = Instant::now();
        }

        let blocked = |why| format!("the replicas will move when they can, but not while {why}");
        self.blockers.check(must_move).await.map_err(blocked)?;

        if moved.elapsed() <= self.stall_timeout {
            return Ok(());
        }
        Err(format!(
            "no replica has moved for {} seconds. Possible causes: there is no member to move the \
             replicas to, or too many of the members that now host the keyspace are unreachable. \
             Run `keyspace members` to see the state of each member. You do not need to repeat \
             this command: the replicas will move as soon as they can",
            self.stall_timeout.as_secs()
        )
        .into())
    }

    async fn print_placement(&mut self, ctl: &Ctl, name: &str) -> CommandResult {
        let status = health::status(&mut self.client, name).await?;
        health::warn(&status);

        let pb::KeyspaceStatusResponse { keyspaces, mut members, .. } = status;
        members.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        tables::placement(ctl, &pb::KeyspaceListResponse { keyspaces }, &members)
    }
}
