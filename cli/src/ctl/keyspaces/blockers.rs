//! Names the keyspaces that hold up a command which waits for replicas to move.

use super::health;
use crate::ctl::Ctl;
use quorate::api::diagnosis::keyspaces::Unhealthy;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::KeyspaceState as State;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use std::time::{Duration, Instant};

/// The pause between two checks, each of which lists all keyspaces.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct Blockers<'a> {
    ctl: &'a Ctl,
    checked_at: Instant,
    /// The description that was printed last.
    shown: String,
    /// Since when a keyspace that the command needs has had no quorum.
    blocked_since: Option<Instant>,
}

/// Returns whether a placed keyspace has a replica on the member, or is getting one.
pub fn is_placed_on(keyspace: &pb::Keyspace, member: u64) -> bool {
    let placement = keyspace.placement.as_ref();
    placement.is_some_and(|it| it.homes.contains(&member) || it.moving_to.contains(&member))
}

impl Blockers<'_> {
    pub fn new(ctl: &Ctl) -> Blockers<'_> {
        Blockers { ctl, checked_at: Instant::now(), shown: String::new(), blocked_since: None }
    }

    /// Prints which keyspaces cannot move. Fails once one that `is_needed` has had no quorum for
    /// `--command-timeout`, which leaves time for a member to restart.
    pub async fn check(&mut self, is_needed: impl Fn(&pb::Keyspace) -> bool) -> Result<(), String> {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        let status = self.status().await;
        self.checked_at = Instant::now();

        // The command's own requests report a member that does not answer.
        let Some(mut status) = status else { return Ok(()) };

        // The stuck move of another keyspace can delay those that are needed.
        status.keyspaces.retain(|keyspace| {
            let is_moving = keyspace.placement.as_ref().is_some_and(|it| !it.moving_to.is_empty());
            let is_led = matches!(health::state(keyspace), State::Healthy | State::UnderReplicated);
            !is_led && (is_moving || is_needed(keyspace))
        });
        self.show(&mut status);

        let lacks_quorum = |keyspace| health::state(keyspace) != State::NoLeader;
        if !status.keyspaces.iter().any(|keyspace| is_needed(keyspace) && lacks_quorum(keyspace)) {
            self.blocked_since = None;
            return Ok(());
        }

        let since = self.blocked_since.get_or_insert(self.checked_at);
        if since.elapsed() < self.ctl.connection.command_timeout {
            return Ok(());
        }
        Err(format!(
            "{}. Restart the unreachable members. If they are permanently lost, see docs/keyspaces/placement.md",
            self.shown
        ))
    }

    async fn status(&self) -> Option<pb::KeyspaceStatusResponse> {
        let mut client = KeyspacesClient::new(self.ctl.member().await.ok()?);
        let request = pb::KeyspaceStatusRequest { name: String::new(), serializable: true };
        Some(client.status(request).await.ok()?.into_inner())
    }

    fn show(&mut self, status: &mut pb::KeyspaceStatusResponse) {
        // `Unhealthy` omits a deleted keyspace, but that keeps its replicas until it is purged.
        for keyspace in &mut status.keyspaces {
            keyspace.set_phase(pb::KeyspacePhase::Serving);
        }

        let findings = Unhealthy::from_status(status).findings();
        let problems = Vec::from_iter(findings.into_iter().map(|(problem, _)| problem)).join("; ");
        if !problems.is_empty() && problems != self.shown {
            eprintln!("Waiting, because {problems}");
        }
        self.shown = problems;
    }
}
