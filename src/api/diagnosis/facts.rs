//! The facts that several checks need, parsed once from the reports.

use super::report::EndpointReport;
use super::{list, printable};
use crate::api::monitoring::keyspace_series::is_of_named_keyspace;
use crate::api::routing::keyspace_selection::AS_ROOT_OF;
use crate::shell;
use quorate_etcd_api::proto::etcdserverpb as pb;
use std::collections::{BTreeMap, BTreeSet};

/// Prefix of the entry in `StatusResponse::errors` by which a member reports that its disk is full.
/// A full disk raises no alarm while the other members still form a quorum.
pub const DISK_FULL: &str = "quorate: NOSPACE on this member: ";

/// A process that has responded.
pub struct Member<'a> {
    pub report: &'a EndpointReport,
    /// 0 if the member has not said it.
    pub id: u64,
    /// The name and the endpoint, for messages.
    pub label: String,
    pub leads: bool,
    /// `None` if the member has not said it.
    pub has_leader: Option<bool>,
    pub is_learner: bool,
    pub is_catching_up: bool,
    pub is_damaged: bool,
    /// The remedy for the member's full disk, if it has one.
    pub full_disk: Option<&'a str>,
    /// The member's own member list, or empty if it is unknown.
    pub members: BTreeMap<u64, pb::Member>,
    /// Whether the member is connected to each of its peers.
    pub peers: BTreeMap<u64, bool>,
}

impl<'a> Member<'a> {
    fn new(report: &'a EndpointReport) -> Member<'a> {
        let (id, status) = (report.id(), report.status.as_ref().ok());
        let flag = |name| report.gauge(name).map(|value| value > 0.0);
        let described = status.and_then(|response| {
            response.errors.iter().find_map(|error| error.strip_prefix(DISK_FULL))
        });
        let exported = (report.sum("quorate_disk_full") > 0.0)
            .then_some("free up space on the full disk. See docs/operate/disk-full.md");
        let peers = report.series("etcd_network_active_peers");
        Member {
            report,
            id,
            label: printable(&report.endpoint),
            leads: flag("etcd_server_is_leader")
                .unwrap_or(status.is_some_and(|response| response.leader == id)),
            has_leader: flag("etcd_server_has_leader")
                .or(status.map(|response| response.leader != 0)),
            is_learner: flag("etcd_server_is_learner")
                .unwrap_or(status.is_some_and(|response| response.is_learner)),
            is_catching_up: status.is_none() && flag("quorate_server_is_current") == Some(false),
            is_damaged: report.sum("quorate_storage_damaged") > 0.0,
            full_disk: described.or(exported),
            members: report.members().into_iter().map(|member| (member.id, member)).collect(),
            peers: peers.map(|series| (series.id("Remote"), series.value > 0.0)).collect(),
        }
    }

    /// Returns whether a linearizable read succeeded, which proves that the member has a quorum.
    pub fn serves(&self) -> bool {
        self.report.read.is_some()
    }

    pub fn is_led(&self) -> bool {
        self.serves() || self.has_leader == Some(true)
    }

    pub fn connected(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().filter(|(_, is_up)| **is_up).map(|(id, _)| *id)
    }

    pub fn disconnected(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().filter(|(_, is_up)| !**is_up).map(|(id, _)| *id)
    }

    /// Returns whether the member's list is known and lacks `other`.
    pub fn omits(&self, other: &Member<'_>) -> bool {
        !self.members.is_empty() && !self.members.contains_key(&other.id)
    }

    /// Orders members by how well they know the cluster. One that is cut off sees everything else
    /// as lost.
    pub fn rank(&self) -> (bool, usize, bool) {
        (self.is_led(), self.connected().count(), self.serves())
    }
}

pub struct Cluster<'a> {
    pub keyspace: Option<&'a str>,
    /// The value of `--keyspace`, which may also say as whom the user acts.
    selector: Option<&'a str>,
    pub responding: Vec<Member<'a>>,
    pub failed: Vec<&'a EndpointReport>,
    /// The member list of the best-connected member.
    pub members: BTreeMap<u64, pb::Member>,
    /// Members that have responded, or to which a responding member is connected.
    pub running: BTreeSet<u64>,
    /// Members that were added, and have never published their names.
    pub unstarted: BTreeSet<u64>,
    /// For each refused member and each reason, the members that refuse it.
    pub refused: BTreeMap<u64, BTreeMap<String, BTreeSet<u64>>>,
    names: BTreeMap<u64, String>,
}

impl<'a> Cluster<'a> {
    pub fn new(reports: &'a [EndpointReport], selector: Option<&'a str>) -> Cluster<'a> {
        let (responding, failed): (Vec<_>, Vec<_>) =
            reports.iter().partition(|report| report.responds());
        let mut responding: Vec<Member<'a>> = responding.into_iter().map(Member::new).collect();
        let listed = responding.iter().flat_map(|member| member.members.values());
        let names: BTreeMap<u64, String> = listed
            .filter(|member| !member.name.is_empty())
            .map(|member| (member.id, printable(&member.name)))
            .collect();
        for member in &mut responding {
            if let Some(name) = names.get(&member.id) {
                member.label = format!("{name} at {}", member.label);
            }
        }
        let best = responding.iter().max_by_key(|member| {
            (!member.members.is_empty(), member.rank(), !member.report.member_list.is_empty())
        });
        let mut unstarted = BTreeSet::new();
        if let Some(best) = best.filter(|member| !member.is_catching_up) {
            let pending = best.report.series("quorate_operation_pending");
            let pending = pending.filter(|series| series.label("operation") == "member_start");
            unstarted.extend(pending.map(|series| series.id("subject")));
            unstarted.extend(best.members.keys().filter(|_| !best.report.member_list.is_empty()));
            unstarted.retain(|id| !names.contains_key(id));
        }
        Cluster {
            keyspace: selector.map(|name| name.strip_prefix(AS_ROOT_OF).unwrap_or(name)),
            selector,
            failed,
            members: best.map(|member| member.members.clone()).unwrap_or_default(),
            running: responding
                .iter()
                .flat_map(|member| member.connected().chain([member.id]))
                .collect(),
            unstarted,
            refused: refusals(&responding),
            responding,
            names,
        }
    }

    /// Returns the start of a command for the keyspace that was examined.
    pub fn ctl(&self) -> String {
        let flag = self.selector.map(|name| format!(" --keyspace={}", shell::word(name)));
        format!("quorate ctl{}", flag.unwrap_or_default())
    }

    /// Returns the examined keyspace as a word for a command, unless it is the default one. A port or a
    /// host name selects a keyspace without telling its name.
    pub fn named_keyspace(&self) -> Option<String> {
        let is_named = self.responding.iter().any(|it| is_of_named_keyspace(&it.report.metrics));
        self.keyspace.map(shell::word).or(is_named.then(|| "NAME".to_string()))
    }

    pub fn best(&self) -> Option<&Member<'a>> {
        self.responding.iter().max_by_key(|member| (member.rank(), member.report.status.is_ok()))
    }

    pub fn find(&self, id: u64) -> Option<&Member<'a>> {
        self.responding.iter().find(|member| member.id == id)
    }

    pub fn has_leader(&self) -> bool {
        self.responding.iter().any(Member::is_led)
    }

    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id)
    }

    /// Returns the members that show no sign of running.
    pub fn absent(&self) -> impl Iterator<Item = u64> {
        self.members.keys().copied().filter(|id| !self.running.contains(id))
    }

    pub fn name(&self, id: u64) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| format!("member {id:x}"))
    }

    pub fn names(&self, ids: impl IntoIterator<Item = u64>) -> String {
        list(ids.into_iter().map(|id| self.name(id)))
    }
}

fn refusals(responding: &[Member<'_>]) -> BTreeMap<u64, BTreeMap<String, BTreeSet<u64>>> {
    let mut refused: BTreeMap<u64, BTreeMap<String, BTreeSet<u64>>> = BTreeMap::new();
    for member in responding {
        for series in member.report.series("quorate_peer_refused") {
            let peer = series.id("Remote");
            let by_peer = series.label("by") == "remote";
            let reason = series.label("reason");

            let is_left_out = match reason {
                // Each side refuses the other. The one without a leader is left out.
                "initial_state" | "cluster_id" | "forked" => !member.is_led(),
                // A minority of old copies has just exited, and leaves no side to choose.
                "older_copy" if member.is_led() => continue,
                // The refusing side speaks of itself.
                "older_copy" | "diverged" => !by_peer,
                // This concerns a process, not the member whose ID it has.
                "duplicate" => continue,
                _ => by_peer,
            };
            let (id, by) = if is_left_out { (member.id, peer) } else { (peer, member.id) };
            refused.entry(id).or_default().entry(reason.to_string()).or_default().insert(by);
        }
    }
    refused
}
