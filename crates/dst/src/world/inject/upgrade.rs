//! Tests clusters with mixed releases. An operator upgrades members, rolls them back and finalizes
//! the upgrade, in any order and during any other fault.
//!
//! The previous release is simulated by running the current product with a lower
//! `UpgradeConfig::supported`. The simulator adds the limits of the real old binary. Such a member
//! refuses a newer store format, drops unknown peer messages, and must never apply an entry or a
//! Raft snapshot of a newer version. The tests in tests/upgrade/ run the real old binary.

use super::disk_corruption::{has_mirrors, segment_format};
use crate::checkers::invariants::is_corrupted;
use crate::checkers::steps::check_locked;
use crate::faults::{Act, Fault};
use crate::kit::disk::required_versions;
use crate::kit::raft::{Checked, Violation};
use crate::plan::Plan;
use crate::plan::releases::{NEW, old_release};
use crate::world::live_member::{STORE, WAL_DIR};
use crate::world::{Application, Event, World, decode};
use crate::{ensure, rule};
use bytes::Bytes;
use quorate_engine::StateMachine;
use quorate_engine::cluster::state::ClusterState;
use quorate_engine::codec::command_batch;
use quorate_engine::core::action::{Action, Token};
use quorate_engine::extension::ApplyHooks as _;
use quorate_engine::multiraft::{ApplyJob, NodeMessage};
use quorate_engine::types::version::ClusterVersion;
use quorate_engine::types::{
    ClusterCommand, EntryKind, GroupId, Message, MessageBody, Payload, Term,
};
use quorate_raft::types::prng::Prng;
use quorate_storage::btree::{Store, StoreOptions};
use quorate_storage::io::mem_disk::{CrashMode, CrashPlan};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The token of the requests to finalize, which no other request has.
const FINALIZE: Token = Token(u64::MAX >> 2);

pub struct Upgrades {
    rng: Prng,
    /// The cluster version of the old release.
    old: ClusterVersion,
    /// The newest cluster version for which each member has been entitled to prepare.
    permitted: BTreeMap<usize, ClusterVersion>,
}

impl Upgrades {
    pub fn new(plan: &Plan) -> Upgrades {
        Upgrades {
            rng: plan.stream("upgrades"),
            old: old_release(plan),
            permitted: BTreeMap::new(),
        }
    }

    pub fn permit(&mut self, m: usize, version: ClusterVersion) {
        let permitted = self.permitted.entry(m).or_default();
        *permitted = version.max(*permitted);
    }
}

impl<A: Application> World<A> {
    pub fn start_upgrades(&mut self) {
        if self.plan.on(Fault::Upgrade) {
            self.schedule_upgrade_step();
        }
    }

    fn schedule_upgrade_step(&mut self) {
        let gap_max_us = (self.plan.chaos_us / 10).max(self.plan.tick_us);
        let gap_us = self.chaos.upgrades.rng.between(1, gap_max_us);
        self.after(gap_us, Event::Upgrade { refused: None });
    }

    /// Runs the operator's next upgrade step. If `refused` names a member that its peers refused as
    /// too old, the step upgrades that member.
    pub fn upgrade_step(&mut self, refused: Option<usize>) -> Checked {
        let old = self.chaos.upgrades.old;
        if let Some(m) = refused {
            if self.runs(m) == Some(old) {
                self.install(m, NEW);
                self.crash(m, 1, Fault::Upgrade);
            }
            return Ok(());
        }
        if !self.chaos.is_on {
            return Ok(());
        }
        self.schedule_upgrade_step();
        if self.service.phase.is_some() || self.chaos.frozen_until_us > self.now_us {
            return Ok(());
        }
        let rng = &mut self.chaos.upgrades.rng;
        let (what, draw) = (rng.below(10), rng.next_u64() as usize);
        let down_us = rng.between(1, self.plan.election_us());
        let up = self.up();
        let behind: Vec<usize> =
            up.iter().copied().filter(|m| self.runs(*m) == Some(old)).collect();
        let Some(&any) = up.get(draw % up.len().max(1)) else { return Ok(()) };
        match what {
            0..=4 if !behind.is_empty() => {
                self.swap_binary(behind[draw % behind.len()], NEW, down_us)
            }
            5 => self.swap_binary(any, old, down_us),
            6 => self.forward_garbage(any, draw as u64),
            7 | 8 => {
                self.ask_to_finalize(any)?;
                // Sometimes roll a member back to the old release while the upgrade is being
                // finalized. Quorate guards against this race: the new cluster version takes effect
                // only after every member has prepared its data directory for it.
                if what == 8 {
                    self.swap_binary(up[(draw >> 8) % up.len()], old, down_us);
                }
            }
            _ => self.bypass_finalization(any),
        }
        Ok(())
    }

    /// Sends two requests that must be refused: a command that needs the new version, and a late
    /// request to prepare automatically, as if from before its receiver was told to hold the version.
    fn bypass_finalization(&mut self, sender: usize) {
        let root = self.chaos.roster.root.clone();
        if root.version == NEW || !self.is_full_member(sender) || self.slots[sender].wiped {
            return;
        }
        let members = root.members.keys().copied().collect();
        let command = ClusterCommand::SetClusterVersion { version: NEW, members };
        self.propose_root_after(1, Fault::Upgrade, command);
        let (from, incarnation) = (self.slots[sender].node, self.slots[sender].incarnation);
        for m in self.up() {
            let config = self.live(m).member.core.config().upgrade;
            let is_reachable = m != sender && self.net.open(sender, m) && !self.slots[m].wiped;
            if config.hold && config.supported > root.version && is_reachable {
                let message =
                    NodeMessage::PrepareVersion { version: config.supported, is_automatic: true };
                self.deliver_after(1, m, Action::Frame { from, incarnation, message });
            }
        }
    }

    /// In runs that add members, adds one just as the last member has prepared for `version`. The
    /// leader may then propose the version behind an addition that it has not applied yet.
    pub fn add_member_before_version(&mut self, version: ClusterVersion) {
        use Fault::{AddLearner, AddMember, JointChange, Replace};
        let mut lives = self.slots.iter().filter_map(|slot| slot.live.as_ref());
        if self.chaos.roster.root.version < version
            && lives.all(|it| it.applier().prepared_version() >= version)
            && let Some(fault) = [AddLearner, AddMember, Replace, JointChange]
                .into_iter()
                .find(|it| self.plan.draws(*it))
        {
            let act = Act::Members { fault, draw: self.plan.stream("late-member").next_u64() };
            self.after(0, Event::Act { act });
        }
    }

    /// Returns the newest cluster version that member `m`'s process supports, or `None` if the
    /// member is down.
    pub fn runs(&self, m: usize) -> Option<ClusterVersion> {
        Some(self.slots[m].live.as_ref()?.supported())
    }

    /// Installs a release for the member's next start.
    fn install(&mut self, m: usize, supported: ClusterVersion) {
        self.note(|| format!("{m} is given a binary that supports cluster version {supported}"));
        self.slots[m].setup.binary.supported = supported;
    }

    fn swap_binary(&mut self, m: usize, supported: ClusterVersion, down_us: u64) {
        if self.is_full_member(m) && self.slots[m].damaged.is_none() {
            self.install(m, supported);
            if down_us.is_multiple_of(2) {
                return self.crash(m, down_us, Fault::Upgrade);
            }
            // In the other half of the cases, crash the member in the middle of its work, for
            // example after it has written only one of the store's two meta pages.
            self.crash_between(m, 1 + down_us % 40, down_us);
        }
    }

    pub(crate) fn ask_to_finalize(&mut self, m: usize) -> Checked {
        // The release of cluster version 1 has no such command.
        if self.runs(m) > Some(ClusterVersion::V1) {
            // Connect to all peers first. The real transport stays connected, but the simulator
            // connects only when there is a message to send.
            self.dial_all(m)?;
            self.note(|| format!("{m} is asked to finalize the upgrade"));
            self.deliver_after(1, m, Action::FinalizeUpgrade { token: FINALIZE });
        }
        Ok(())
    }

    /// Forwards an undecodable proposal to the leader. If the leader appended it, every member
    /// would stop.
    fn forward_garbage(&mut self, from: usize, draw: u64) {
        let Some(to) = self.leader_of(GroupId::ROOT).filter(|to| *to != from) else { return };
        if !self.is_full_member(from) || !self.net.open(from, to) {
            return;
        }
        let mut data = vec![1; 10];
        data.extend([200 + (draw % 50) as u8, draw as u8]);
        let (sender, body) =
            (&self.slots[from], MessageBody::Propose { data: vec![Bytes::from(data)] });
        let (from, incarnation) = (sender.node, sender.incarnation);
        let (group, term) = (GroupId::ROOT, Term::ZERO);
        let message = Message { group, from, to: self.slots[to].node, term, body };
        let message = NodeMessage::Raft(vec![message]);
        self.deliver_after(1, to, Action::Frame { from, incarnation, message });
    }

    /// Runs before each start of member `m`. If the member is about to start the old release on a
    /// data directory that is already prepared for the new version, that start would be refused.
    /// This function then installs the new release again, as an operator would.
    pub fn check_binary(&mut self, m: usize) -> Checked {
        let slot = &self.slots[m];
        let supported = slot.setup.binary.supported;
        if supported == NEW {
            return Ok(());
        }
        // Inspect the files as the member's next process would see them. Keep all unsynced writes
        // in this copy of the disk, because they stay visible if the process was killed without a
        // power failure.
        let disk = slot.disk.fork_crashed(CrashPlan { mode: CrashMode::All, torn: false });
        let required = required_versions(&disk);
        let too_new = required.iter().filter(|it| **it > supported).count();
        if too_new == 1 && required.len() == 2 && slot.damaged.is_none() {
            // Only one of the store's two meta pages has the new format. The real old binary would
            // treat that page as damaged and fall back to the other. That is safe only if both
            // pages describe the same state.
            let disk = Arc::new(disk);
            if let Ok(store) = Store::open(disk, Path::new(STORE), StoreOptions::default()) {
                ensure!(
                    store.group_metas() == store.older_group_metas(),
                    "version-gate",
                    "member {m}: the previous release would fall back to an older checkpoint"
                );
            }
        }
        if self.chaos.roster.root.version <= supported {
            let is_too_new =
                |it: &[u8]| has_mirrors(it) && segment_format(it) > supported.wal_format();
            let is_new = |path: &PathBuf| {
                path.starts_with(WAL_DIR)
                    && slot.disk.contents(path).is_some_and(|it| is_too_new(&it))
            };
            let segment = slot
                .disk
                .files()
                .into_iter()
                .filter(|it| it.extension().is_some_and(|it| it == "wal"))
                .find(is_new);
            ensure!(
                too_new > 0 || segment.is_none(),
                "rollback-lost",
                "member {m} has {segment:?} in a format that its previous release cannot read"
            );
        }
        if too_new > 0 {
            self.install(m, NEW);
        }
        Ok(())
    }

    /// Returns whether the release that member `to` runs understands the message.
    ///
    /// Only version negotiation, repairs, `Needed` and the hints about who should lead may be too new for
    /// their receiver, which drops them. Their sender may not know yet that the receiver was rolled back.
    pub fn is_understood(&self, to: usize, message: &NodeMessage) -> Result<bool, Violation> {
        let is_known = self.runs(to).is_none_or(|supported| message.min_version() <= supported);
        let negotiates = matches!(
            message,
            NodeMessage::VersionReport(_)
                | NodeMessage::PrepareVersion { .. }
                | NodeMessage::Repair(_)
                | NodeMessage::Needed { .. }
                | NodeMessage::Candidacy(_)
                | NodeMessage::LeaderChosen { .. }
        );
        ensure!(
            is_known || negotiates,
            "version-gate",
            "member {to} runs a release that is too old for {message:?}"
        );
        Ok(is_known)
    }

    /// Checks that a member on the old release is never asked to apply a command that needs a newer
    /// version. It would skip that command and diverge from its peers. `SetClusterVersion` is
    /// exempt here, because `check_version` checks the version that it sets.
    pub fn check_entries(&self, m: usize, job: &ApplyJob) -> Checked {
        let Some(old) = self.runs(m).filter(|it| *it < NEW) else { return Ok(()) };
        for entry in job.entries.iter().filter(|entry| entry.kind == EntryKind::Command) {
            ensure!(
                command_batch::count(&entry.data) == 1 || command_batch::MIN_VERSION <= old,
                "version-gate",
                "member {m} runs a release that is too old for the command batch in entry {}",
                entry.index
            );
            let Some((_, command)) = decode::<A>(&entry.data) else { continue };
            let needed = match &command {
                Payload::Cluster(ClusterCommand::SetClusterVersion { .. }) => continue,
                Payload::Cluster(command) => command.min_version(),
                Payload::Machine(command) => {
                    <A::Machine as StateMachine>::Extension::min_version(command)
                }
            };
            ensure!(
                needed <= old,
                "version-gate",
                "member {m} runs a release that is too old for entry {}: {command:?}",
                entry.index
            );
        }
        Ok(())
    }

    /// Checks the cluster version in `root`, the root group's state that member `m` has just
    /// applied. Call this before `Roster::root` is updated, because it detects a version change by
    /// comparing `root` with `Roster::root`.
    pub fn check_version(&mut self, m: usize, root: &ClusterState) -> Checked {
        ensure!(
            self.runs(m).is_none_or(|supported| root.version <= supported),
            "version-gate",
            "member {m} runs a release that is too old for cluster version {}",
            root.version
        );
        let before = self.chaos.roster.root.clone();
        if root.version <= before.version {
            return Ok(());
        }
        for id in before.members.keys().filter(|id| root.members.contains_key(id)) {
            if let Some(m) = self.index_of(self.cluster, *id).filter(|m| !self.slots[*m].wiped) {
                check_locked(m, &self.slots[m].disk, self.slots[m].damaged, root.version)?;
            }
        }
        Ok(())
    }

    /// Called when member `m` has started. An initial member of a cluster in which no member has
    /// registered yet may prepare for its newest version, or for the previous release's if it holds
    /// the version.
    pub fn permit_first_version(&mut self, m: usize) {
        let (root, config) = (self.live(m).root(), self.live(m).member.core.config().upgrade);
        let log = self.checkers.safety.synced_log(self.slots[m].node, GroupId::ROOT);
        let last = log.filter(|_| !self.slots[m].wiped).map(|it| it.last());

        // The core knows the applied index also of a group whose pages are damaged.
        let applied = self.live(m).member.core.status(GroupId::ROOT).map(|it| it.applied);
        let is_new = root.members.values().all(|it| it.incarnation.is_none())
            && last <= applied.max(Some(self.live(m).applied(GroupId::ROOT)));
        if m < self.plan.members && is_new {
            let newest = ClusterVersion(NEW.0 - u32::from(config.hold));
            self.chaos.upgrades.permit(m, config.supported.min(newest));
        }

        // A restore writes the newest format. A torn meta page hides that until the next checkpoint.
        if is_new && self.plan.on(Fault::Inherited) {
            let restored = self.live(m).applier().prepared_version();
            self.chaos.upgrades.permit(m, restored);
        }
    }

    /// Called when member `m` has prepared its data directory for `version`, which makes a
    /// rollback to older releases impossible. Checks that the member was allowed to do so.
    pub fn check_prepared(&mut self, m: usize, version: ClusterVersion) -> Checked {
        let permitted = self.chaos.upgrades.permitted.get(&m).copied().unwrap_or_default();
        // A restore compresses the values, so a member that joins later needs the new store format
        // for its first Raft snapshot.
        let joins_restored = m >= self.plan.members && self.plan.on(Fault::Inherited);
        ensure!(
            version <= permitted.max(self.chaos.roster.root.version)
                || joins_restored
                || !self.plan.on(Fault::Upgrade),
            "rollback-lost",
            "member {m} with {:?} has prepared for cluster version {version}, but nothing entitled it to more than {permitted}",
            self.slots[m].setup.binary
        );
        Ok(())
    }

    /// Installs the new release on all members, during the power failure at the end of a run. Half
    /// of the seeds skip this, and may end with mixed releases.
    pub fn upgrade_all(&mut self) {
        if self.plan.on(Fault::Upgrade) && self.plan.seed.is_multiple_of(2) {
            (0..self.slots.len()).for_each(|m| self.install(m, NEW));
        }
    }

    /// Checks that finalizing succeeds in a healed cluster whose members all run the new release.
    pub fn finalize_upgrade(&mut self) -> Checked {
        let can_finalize = |world: &World<A>| {
            let runs = |id| world.runs(world.index_of(world.cluster, id)?);
            world.chaos.roster.root.members.keys().all(|id| runs(*id) == Some(NEW))
        };
        let is_final = |world: &World<A>| world.chaos.roster.root.version == NEW;
        let is_automatic =
            !is_final(self) && can_finalize(self) && self.pass_finalization_delay()?;
        let restarts = self.report.restarts;
        let waited = self.wait(Some(GroupId::ROOT), &mut |w, progress| {
            if is_final(w) || !can_finalize(w) {
                return Ok(!is_corrupted("not-finalized"));
            }
            if progress.is_new_round()
                && (!is_automatic || w.report.restarts > restarts)
                && let Some(m) = w.up().into_iter().find(|m| !w.is_removed(*m))
            {
                w.ask_to_finalize(m)?;
            }
            Ok(false)
        })?;
        waited
            .or_fail(rule!("not-finalized"), "the cluster version of the release that all run")?;
        // The checks of damage rely on the WAL's second copies, and skip a member without them.
        self.wait_for(
            rule!("not-finalized"),
            "every member to use the formats of the cluster version",
            |w| {
                let version = w.chaos.roster.root.version;
                let mut lives = w
                    .up()
                    .into_iter()
                    .filter(|m| !w.is_removed(*m))
                    .filter_map(|m| w.slots[m].live.as_ref());
                lives.all(|it| {
                    it.applier().prepared_version() >= version
                        && (it.member.log.wal.has_mirrors() || version == ClusterVersion::V1)
                })
            },
        )
    }

    /// Lets `finalize_after_ms` pass if that is short. Members that hold the version are then restarted
    /// without the flag, and the delay must begin only now. Returns whether the leader must then
    /// finalize without a request.
    fn pass_finalization_delay(&mut self) -> Result<bool, Violation> {
        let (mut delay_us, mut holders) = (0, Vec::new());
        for m in self.up() {
            let config = self.live(m).member.core.config().upgrade;
            if config.finalize_after_ms > 8 * self.plan.election_us() / 1_000 {
                return Ok(false);
            }
            holders.extend(config.hold.then_some(m));
            delay_us = delay_us.max(self.slots[m].clock.true_us(config.finalize_after_ms * 1_000));
        }
        if !holders.is_empty() {
            self.run_until(self.now_us + delay_us + self.plan.election_us())?;
        }
        for m in holders {
            self.note(|| format!("{m} is restarted without holding the cluster version"));
            self.slots[m].setup.binary.hold = false;
            self.restart_idle_member(m)?;
        }
        let restarts = self.report.restarts;
        self.run_until(self.now_us + delay_us)?;
        Ok(self.report.restarts == restarts)
    }
}
