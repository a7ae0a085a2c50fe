//! Checks that `diagnose` names each lasting fault and its member, and blames nobody else.

use super::{TimedRun, readiness, requests};
use crate::checkers::invariants::control::control;
use crate::plan::{MS, SECOND};
use crate::servers::connections::authority;
use crate::servers::retry::Client;
use crate::servers::tasks;
use quorate::api::diagnosis::keyspaces::Unhealthy;
use quorate::api::diagnosis::report::{EndpointReport, merge};
use quorate::api::diagnosis::{Diagnosis, Finding};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::api::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::api::proto::quorate::KeyspaceState;
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::{Device, LastingFault, MEMORY_ELECTIONS, TimeChecker};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// `diagnose` calls a sync slow beyond this.
const SLOW_SYNC_US: u64 = 50 * MS;
/// This many elections are a finding.
const ELECTIONS_FREQUENT: u64 = 5;
/// The default `--command-timeout`, in default election timeouts.
const COMMAND_ELECTIONS: u64 = 5;
/// `diagnose` asks again after this many default election timeouts, if a keyspace has no leader.
const RECHECK_ELECTIONS: u64 = 2;
/// A fault has lasted for this many election timeouts before `diagnose` must name it.
const NOTICED_ELECTIONS: u64 = 12;
/// The kind under which the notes about recurring delays are checked.
const DELAY: &str = "recurring-delay";
/// The findings about a member whose peers do not reach it.
const UNCONNECTED: &[&str] = &["disconnected", "peer-disconnected", "unreachable", "no-quorum"];

/// Asks one member as `ctl diagnose` does.
async fn survey(run: Arc<TimedRun>, host: usize) -> EndpointReport {
    let world = &run.world;
    let timeout_us = COMMAND_ELECTIONS * world.plan.election_us();
    let client = Client::with_timeout(world.clone(), &format!("survey-{host}"), timeout_us);
    let endpoint = format!("http://{}", authority(host));

    let page = async { readiness::get(world, host, "/metrics").await.ok_or(Status::unknown("")) };
    let metrics = client.attempt(page).await.map(|(_, text)| text).unwrap_or_default();

    let mut maintenance = MaintenanceClient::new(client.channel(host));
    let status = match client.attempt(maintenance.status(pb::StatusRequest {})).await {
        Ok(status) => status.into_inner(),
        Err(why) => {
            // Unlike `ctl`, the channel makes its call although the login before it has failed.
            let is_login_lost = run.is_about_token(&why);
            let why = if is_login_lost { Status::deadline_exceeded("no answer") } else { why };
            return EndpointReport { metrics, ..EndpointReport::failed(&endpoint, why.message()) };
        }
    };

    let began_us = run.now_us();
    let reads =
        status.leader != 0 && client.attempt(requests::read(client.channel(host))).await.is_ok();
    let read = reads.then(|| Duration::from_micros(run.now_us() - began_us));

    let mut cluster = ClusterClient::new(client.channel(host));
    let list = client.attempt(cluster.member_list(pb::MemberListRequest { linearizable: false }));
    let member_list = list.await.map(|it| it.into_inner().members).unwrap_or_default();

    let status = Ok(status);
    EndpointReport { endpoint, status, read, metrics, member_list, upgrade: None, keyspaces: None }
}

async fn survey_all(run: &Arc<TimedRun>) -> Vec<EndpointReport> {
    let surveys = Vec::from_iter(run.world.hosts().map(|it| tasks::spawn(survey(run.clone(), it))));
    let mut reports = Vec::new();
    for survey in surveys {
        reports.push(survey.await.expect("the task is not aborted"));
    }
    merge(reports)
}

pub(super) async fn check(run: &Arc<TimedRun>) -> Checked {
    let began_us = run.now_us();
    let mut reports = survey_all(run).await;
    if reports.iter().any(|report| Unhealthy::of(report).has(KeyspaceState::NoLeader)) {
        run.world.sleep_us(RECHECK_ELECTIONS * run.world.plan.election_us()).await;
        reports = survey_all(run).await;
    }

    let Diagnosis { problems: mut found, notes, .. } = Diagnosis::of(&reports, None);
    found.retain(|it| it.kind != "even-voters" || run.world.plan.members % 2 == 1);
    run.world.recorder.note(|| format!("diagnose finds {found:?}, and notes {notes:?}"));

    let delays = notes.into_iter().filter(|note| note.contains("has repeatedly"));
    let delays = delays.map(|problem| Finding { kind: DELAY, problem, remedy: String::new() });
    let delays = Vec::from_iter(delays);

    let checker = run.checker();
    let elections = checker.most_elections();
    let absent_since = |from_us| {
        let is_away = |host: &usize| !checker.was_present(*host, from_us, run.now_us());
        Vec::from_iter(run.world.hosts().filter(is_away))
    };

    // A member remembers the delays that an earlier absence has caused.
    let remembered_us = began_us.saturating_sub(MEMORY_ELECTIONS * run.world.plan.election_us());
    let returned = absent_since(remembered_us);
    let recent = Vec::from_iter(checker.faults.between(remembered_us, run.now_us()).cloned());
    let was_frozen = |host| checker.was_frozen(host, remembered_us, run.now_us());
    found.retain(|finding| !is_aftermath(finding, &recent, &returned, was_frozen));

    // The finding about slow syncs counts the latest ones, however old they are.
    let (slow_syncs, others): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|it| it.kind == "slow-fsync");
    check_explained(&slow_syncs, &checker.faults.0, &[], elections)?;
    check_explained(&others, &recent, &absent_since(began_us), elections)?;
    check_explained(&delays, &checker.faults.0, &absent_since(0), elections)?;
    let found = Vec::from_iter(slow_syncs.into_iter().chain(others).chain(delays));

    let is_due = |it: &&LastingFault| {
        let plan = &run.world.plan;
        let has_lasted = it.from_us + NOTICED_ELECTIONS * plan.election_us() <= began_us;
        has_lasted
            && it.is_active(run.now_us())
            && is_noticeable(it, plan.election_us())
            && !is_hidden(&checker, it, plan.members, began_us)
    };
    checker.faults.0.iter().filter(is_due).try_for_each(|lasting| check_named(&found, lasting))
}

/// Returns whether a member without a lasting fault is impaired by its own recent absence. It may have
/// been frozen repeatedly, or have needed long to connect again over another member's bad link.
fn is_aftermath(
    finding: &Finding,
    faults: &[LastingFault],
    returned: &[usize],
    was_frozen: impl Fn(usize) -> bool,
) -> bool {
    let explains = |host: &usize| {
        let has_bad_link = faults.iter().flat_map(|it| &it.links).any(|(_, to)| to == host);
        let is_cause = was_frozen(*host) && finding.problem.contains("the CPU")
            || has_bad_link && finding.problem.contains("its links");

        let has_own_fault = faults.iter().any(|it| it.members.contains(host));
        names(finding, *host) && is_cause && !has_own_fault
    };
    finding.kind == "impaired" && returned.iter().any(explains)
}

/// Returns whether the members are sure to meet a delay beyond the manual's threshold for the fault.
///
/// A member measures its CPU, its store and its links in whole ticks, and meets a stall only with an
/// operation that begins during it.
fn is_noticeable(lasting: &LastingFault, election_us: u64) -> bool {
    let tick_us = election_us / 10;
    let least_us = match lasting.fault {
        Fault::DistantLink => return false,
        Fault::CrashLoop => return true,
        Fault::SlowWal => tick_us / 2,
        Fault::Starved | Fault::LossyLink => 2 * tick_us,
        Fault::StutteringWal | Fault::SlowStore => 5 * tick_us,
        _ => 2 * election_us,
    };
    lasting.delay_us > least_us
}

/// Returns whether the fault had nothing to delay, or nobody to remember that.
fn is_hidden(checker: &TimeChecker, lasting: &LastingFault, members: usize, now_us: u64) -> bool {
    let is_restarted = |host: &usize| !checker.has_run(*host, lasting.from_us, now_us);
    let is_stopped = |host: &usize| {
        let stops_work = |other: &LastingFault| match lasting.device() {
            Some(_) => other.delay_us > SECOND,
            None => other.fault == Fault::Starved && other.affects(*host),
        };
        checker.faults.0.iter().any(|other| other.fault != lasting.fault && stops_work(other))
    };

    let is_cut = |&(from, to): &(usize, usize)| {
        checker.faults.0.iter().any(|other| other.fault == Fault::CutLink && other.joins(from, to))
    };

    let has_seen_two_crashes = |host: usize| {
        let since_us = now_us.saturating_sub(2 * (lasting.gap_us + lasting.delay_us));
        !lasting.affects(host) && checker.has_run(host, since_us, now_us)
    };

    match lasting.fault {
        Fault::CrashLoop => checker.faults.0.len() > 1 || !(0..members).any(has_seen_two_crashes),
        Fault::LossyLink if lasting.links.iter().all(is_cut) => true,
        _ => lasting.members.iter().any(|host| is_restarted(host) || is_stopped(host)),
    }
}

fn names(finding: &Finding, host: usize) -> bool {
    // Without a member list, `diagnose` knows only the endpoint.
    let mut words = finding.problem.split(|it: char| !it.is_alphanumeric());
    words.any(|word| word == format!("m{host}")) || finding.problem.contains(&authority(host))
}

fn check_named(found: &[Finding], lasting: &LastingFault) -> Checked {
    let (kinds, words): (&[&str], _) = match (lasting.fault, lasting.device()) {
        (Fault::CutLink, _) => (UNCONNECTED, "messages"),
        // A handshake over such a link times out.
        (Fault::LossyLink, _) if lasting.delay_us >= SECOND => (UNCONNECTED, "messages"),
        (Fault::CrashLoop, _) => (&["unreachable"], "connection"),
        (Fault::Starved, _) => (&["unreachable"], "CPU"),
        (_, None) => (&[], "messages"),
        (_, Some(Device::Wal)) => (&["slow-fsync"], "its WAL"),
        (_, Some(Device::Store)) => (&[], "its store"),
    };

    // Without a quorum nobody can log in, and only the remedy says what a member probably lacks.
    let is_locked_out = |it: &Finding| it.kind == "not-serving" && it.remedy.contains("peer URLs");
    let has_cause = |it: &Finding| {
        kinds.contains(&it.kind)
            || it.problem.contains(words)
            || kinds == UNCONNECTED && is_locked_out(it)
    };
    let is_about = |it: &Finding| lasting.members.iter().any(|host| names(it, *host));

    ensure!(
        found.iter().any(|it| has_cause(it) && is_about(it)),
        "diagnosis-missing",
        "diagnose does not name {lasting}; it finds {found:?}"
    );
    Ok(())
}

/// Returns whether the fault is on the very disk that the finding names, or on the CPU if it names that too.
fn can_stall(lasting: &LastingFault, finding: &Finding) -> bool {
    if lasting.fault == Fault::Starved {
        return is_blamed(lasting, finding) && finding.remedy.contains("waits for the CPU");
    }

    let named = if finding.problem.contains("its WAL") { Device::Wal } else { Device::Store };
    is_blamed(lasting, finding)
        && lasting.device() == Some(named)
        && lasting.delay_us > SLOW_SYNC_US
}

fn is_blamed(lasting: &LastingFault, finding: &Finding) -> bool {
    lasting.members.iter().any(|host| names(finding, *host))
}

fn check_explained(
    found: &[Finding],
    faults: &[LastingFault],
    absent: &[usize],
    elections: u64,
) -> Checked {
    let can_slow_syncs = |it: &&LastingFault| it.device().is_some() || it.fault == Fault::Starved;
    let is_troubled = !absent.is_empty() || faults.iter().any(|it| it.delay_us > SLOW_SYNC_US);

    for finding in found {
        let is_explained = match finding.kind {
            "slow-fsync" => {
                let mut members = faults.iter().filter(can_slow_syncs).flat_map(|it| &it.members);
                members.any(|host| names(finding, *host))
            }
            "impaired" => {
                // A handshake over such a link times out, so both of its ends can lack a connection.
                let unusable = faults.iter().filter(|it| it.delay_us >= SECOND);
                let ends = unusable.flat_map(|it| &it.links).map(|(_, to)| to);
                let ends = ends.filter(|_| finding.problem.contains("its links"));

                let mut members = faults.iter().flat_map(|it| &it.members).chain(ends);
                members.any(|host| names(finding, *host))
            }
            DELAY => !absent.is_empty() || faults.iter().any(|it| it.delay_us > 10 * MS),
            "stalled-disk" => faults.iter().any(|it| can_stall(it, finding)),
            "out-of-service" if finding.problem.contains("its disk") => {
                faults.iter().any(|it| it.device().is_some() && is_blamed(it, finding))
            }
            // A member also falls behind if the entries reach it late, or if it has been away.
            "out-of-service" | "not-in-quorum" => {
                let ends = faults.iter().flat_map(|it| &it.links).map(|(_, to)| to);
                let members = faults.iter().flat_map(|it| &it.members);
                is_troubled && members.chain(ends).chain(absent).any(|host| names(finding, *host))
            }
            "frequent-elections" => elections >= ELECTIONS_FREQUENT,
            "no-leader" | "several-leaders" | "catching-up" | "not-serving" => is_troubled,
            kind => is_troubled && (UNCONNECTED.contains(&kind) || kind.starts_with("keyspace-")),
        };
        ensure!(
            is_explained,
            "diagnosis-wrong",
            "diagnose finds {finding:?}, which no fault explains: {faults:?}"
        );
    }
    Ok(())
}

pub fn self_check() {
    let slow_wal = LastingFault::everywhere(Fault::SlowWal, 3, 300 * MS);
    let slow_wal = [LastingFault { members: vec![1], ..slow_wal }];
    let blaming = |host: usize| {
        let problem = format!("m{host} has a slow disk");
        [Finding { kind: "slow-fsync", problem, remedy: String::new() }]
    };

    control("diagnosis-missing", |corrupt| {
        check_named(&blaming(if corrupt { 2 } else { 1 }), &slow_wal[0])
    });
    control("diagnosis-wrong", |corrupt| {
        check_explained(&blaming(if corrupt { 2 } else { 1 }), &slow_wal, &[], 1)
    });
}
