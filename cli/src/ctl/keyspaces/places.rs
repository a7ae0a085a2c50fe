//! `keyspace where`, `place`, `members`, `zone` and `drain`. Members are called by their names or ids.

use super::super::connect::Asker;
use super::super::{Ctl, Done, Failure};
use super::{health, print_table};
use crate::progress::Progress;
use clap::Subcommand;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(200);
/// If nothing has been on its way for so long, nothing will be.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Subcommand)]
pub enum Places {
    /// Print on which members keyspaces are, where they move to, and why
    Where { name: Option<String> },
    /// Change how many copies a keyspace has or where they are, and wait until it is so
    Place {
        name: String,
        /// Wherever the cluster finds best
        #[arg(long, required_unless_present = "on", conflicts_with = "on")]
        copies: Option<u64>,
        /// One on each of these members
        #[arg(long, value_delimiter = ',', value_name = "MEMBER,...")]
        on: Vec<String>,
    },
    /// Print the members with their zones and their numbers of copies
    Members,
    /// Say which members fail together: copies are spread over zones
    Zone { member: String, zone: String },
    /// Move all copies and leaders off a member, and wait until it has no copy left
    Drain {
        member: String,
        /// Let them come back
        #[arg(long)]
        undo: bool,
    },
}

struct Cluster {
    client: KeyspacesClient<Asker>,
    told: pb::SitesResponse,
}

impl Places {
    pub async fn run(&self, ctl: &Ctl, client: KeyspacesClient<Asker>) -> Done {
        let mut cluster = Cluster { client, told: pb::SitesResponse::default() };
        // `where` must work without a quorum.
        if !matches!(self, Places::Where { .. }) {
            cluster.mark(0, None, None).await?;
        }
        match self {
            Places::Where { name } => {
                return cluster.print_places(ctl, name.as_deref().unwrap_or("")).await;
            }
            Places::Place { name, copies, on } => {
                cluster.place(name, *copies, on).await?;
                return cluster.print_places(ctl, name).await;
            }
            Places::Members => {}
            Places::Zone { member, zone } => {
                cluster.mark(cluster.site(member)?.id, Some(zone.clone()), None).await?;
            }
            Places::Drain { member, undo } => {
                cluster.mark(cluster.site(member)?.id, None, Some(!undo)).await?;
                if !undo {
                    cluster.wait_until_empty(member).await?;
                }
            }
        }
        cluster.print_sites(ctl)
    }
}

impl Cluster {
    /// Asks for the members anew, after changing one of them unless that is 0.
    async fn mark(&mut self, member: u64, zone: Option<String>, drained: Option<bool>) -> Done {
        self.told =
            self.client.sites(pb::SitesRequest { member, zone, drained }).await?.into_inner();
        self.told.sites.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    }

    fn site(&self, member: &str) -> Result<&pb::Site, String> {
        let is_meant = |site: &&pb::Site| {
            site.name == member || u64::from_str_radix(member, 16) == Ok(site.id)
        };
        match self.told.sites.iter().filter(is_meant).collect::<Vec<_>>()[..] {
            [site] => Ok(site),
            [] => Err(format!("there is no member {member}: see `keyspace members`")),
            _ => Err(format!("several members are called {member}: say its id")),
        }
    }

    async fn list(&mut self, name: &str) -> Result<pb::KeyspaceListResponse, Failure> {
        Ok(self.client.list(pb::KeyspaceListRequest { name: name.to_string() }).await?.into_inner())
    }

    async fn place(&mut self, name: &str, copies: Option<u64>, on: &[String]) -> Done {
        let pins =
            on.iter().map(|member| Ok(self.site(member)?.id)).collect::<Result<_, String>>()?;
        let copies = copies.or(Some(on.len() as u64));
        let change = pb::KeyspaceChangeRequest {
            name: name.to_string(),
            copies,
            pins,
            ..Default::default()
        };
        self.client.change(change).await?;
        let mut moved = Instant::now();
        loop {
            let it = self
                .list(name)
                .await?
                .keyspaces
                .pop()
                .and_then(|it| it.placement)
                .unwrap_or_default();
            let is_there =
                it.homes.len() as u64 == it.copies && (it.pins.is_empty() || it.pins == it.homes);
            if is_there && it.moving_to.is_empty() {
                return Ok(());
            }
            self.look_again(&mut moved).await?;
        }
    }

    async fn wait_until_empty(&mut self, member: &str) -> Done {
        let (mut left, mut moved) = (self.site(member)?.copies, Instant::now());
        let mut progress = Progress::of_steps("drain", left);
        while left > 0 {
            self.look_again(&mut moved).await?;
            let before = std::mem::replace(&mut left, self.site(member)?.copies);
            progress.add(before.saturating_sub(left));
        }
        Ok(())
    }

    async fn look_again(&mut self, moved: &mut Instant) -> Done {
        tokio::time::sleep(LOOK).await;
        self.mark(0, None, None).await?;
        if self.told.moving > 0 {
            *moved = Instant::now();
        }
        let why = "nothing moves: no member can take the copies, or too few that have them are there (see \
                   `keyspace members`). The wish stands, and is followed when that changes";
        if moved.elapsed() > PATIENCE { Err(why.to_string().into()) } else { Ok(()) }
    }

    async fn print_places(&mut self, ctl: &Ctl, name: &str) -> Done {
        let status = health::status(&mut self.client, name).await?;
        health::warn(&status);
        let pb::KeyspaceStatusResponse { keyspaces, mut members, .. } = status;
        members.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let reply = pb::KeyspaceListResponse { keyspaces };
        let names = |ids: &[u64]| {
            let sites = members.iter().filter(|site| ids.contains(&site.id));
            or_dash(sites.map(|site| site.name.as_str()).collect::<Vec<_>>().join(" "))
        };
        let row = |keyspace: &pb::Keyspace| {
            let it = keyspace.placement.clone().unwrap_or_default();
            let copies = if it.copies == 0 { "all".to_string() } else { it.copies.to_string() };
            let (on, leader) = (names(&it.homes), names(&[keyspace.leader]));
            vec![
                keyspace.name.clone(),
                copies,
                on,
                leader,
                names(&it.moving_to),
                or_dash(it.reason),
            ]
        };
        let columns = ["NAME", "COPIES", "ON", "LEADER", "MOVING TO", "WHY"];
        print_table(ctl, &reply, &(&columns, reply.keyspaces.iter().map(row).collect()))
    }

    fn print_sites(&self, ctl: &Ctl) -> Done {
        let row = |site: &pb::Site| {
            let states = [(site.away, "away"), (site.drained, "drained"), (site.full, "full")];
            let state: Vec<&str> =
                states.into_iter().filter_map(|(is, word)| is.then_some(word)).collect();
            let (id, zone) = (format!("{:x}", site.id), or_dash(site.zone.clone()));
            vec![id, site.name.clone(), zone, site.copies.to_string(), or_dash(state.join(" "))]
        };
        let columns = ["ID", "NAME", "ZONE", "COPIES", "STATE"];
        print_table(ctl, &self.told, &(&columns, self.told.sites.iter().map(row).collect()))
    }
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_string() } else { text }
}
