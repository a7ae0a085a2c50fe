//! The streams that each user keeps open throughout the outage: two watches, an `Observe` and a lease.
//!
//! Nobody deletes the keys that they follow. So each event must have the next version of its key.

use super::calls::BUSY_KEY;
use super::clients::{Connection, Library, Sighting, User};
use super::promises::{Observation, Service};
use super::{Scenario, calls};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::{SECOND, pick};
use crate::servers::failure::is_lost;
use crate::servers::spreading::keep_alive::{INTERVAL_US, KeptLease};
use crate::servers::spreading::watch::{self, Watch, next_response};
use crate::servers::tasks;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::v3electionpb::LeaderRequest;
use quorate::api::proto::v3electionpb::election_client::ElectionClient;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::NEVER_US;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tonic::Status;

/// A key that changes only before its watches are created, and at the end of the run.
pub const QUIET_KEY: &str = "quiet";
const ELECTION: &str = "busy";

const OBSERVE: &str = "Observe";
const WATCHES: [(&str, &str); 2] = [("a busy watch", BUSY_KEY), ("a quiet watch", QUIET_KEY)];

/// The shortest of these has to outlast the fault of one member.
const TTLS_SECONDS: [u64; 4] = [7, 7, 12, 40];

/// An acknowledged write.
pub struct Write {
    key: &'static str,
    revision: i64,
    at_us: u64,
}

pub async fn write(scenario: &Scenario, key: &'static str) {
    let revision = scenario.operate("put", |channel| calls::put(channel, key.to_owned())).await;
    lock(&scenario.writes).push(Write { key, revision, at_us: scenario.now_us() });
}

pub async fn keep_writing(scenario: Arc<Scenario>) {
    let world = &scenario.world;
    while !world.is_quiet() {
        write(&scenario, BUSY_KEY).await;
        world.sleep_us(scenario.operator.draw(4 * world.plan.tick_us)).await;
    }
}

/// Opens the user's streams. Nobody may write their keys meanwhile.
pub async fn open(scenario: &Arc<Scenario>, user: &Arc<User>) {
    for (name, key) in WATCHES.into_iter().chain([(OBSERVE, BUSY_KEY)]) {
        let read = |channel| async move {
            let range = pb::RangeRequest { key: key.into(), ..Default::default() };
            Ok(KvClient::new(channel).range(range).await?.into_inner().kvs[0].version)
        };

        // The stream may begin at any member, and that must know the key's version.
        let mut version = 0;
        for host in scenario.world.hosts() {
            version = scenario.operate_at(("read", &[host]), read).await;
        }

        let stream = Stream { scenario: scenario.clone(), user: user.clone(), name };
        tasks::spawn(stream.follow(key, version));
        while !lock(&user.sightings).contains_key(name) {
            scenario.world.sleep_us(scenario.world.plan.tick_us / 10).await;
        }
    }

    let rng = &mut scenario.world.plan.stream(&format!("outage-lease-{:?}", user.library));
    tasks::spawn(keep_lease(scenario.clone(), user.clone(), pick(rng, &TTLS_SECONDS)));
}

struct Stream {
    scenario: Arc<Scenario>,
    user: Arc<User>,
    name: &'static str,
}

/// How a watch or an `Observe` has ended.
struct End {
    status: Status,
    /// Whether the client's own connection was lost, after which etcd promises no more.
    is_excused: bool,
}

impl From<Status> for End {
    fn from(status: Status) -> End {
        End { is_excused: is_lost(&status), status }
    }
}

impl Stream {
    async fn follow(self, key: &'static str, version: i64) {
        let Err(end) = match self.name {
            OBSERVE => self.observe(key).await,
            _ => self.watch(key, version).await,
        };

        lock(&self.user.sightings).remove(self.name);
        self.scenario.world.recorder.check(check_end(&self.describe(), &end));
    }

    fn describe(&self) -> String {
        format!("{} of the client {:?} ({})", self.name, self.user.library, self.scenario.outage)
    }

    fn on_opened(&self, key: &'static str, version: i64) {
        let opened_us = self.scenario.now_us();
        let sighting = Sighting { key, opened_us, version, arrivals: Vec::new() };
        lock(&self.user.sightings).entry(self.name).or_insert(sighting);
    }

    /// Takes an event. It `may_repeat` an earlier one if the client has had to resume.
    fn on_event(&self, (revision, version): (i64, i64), may_repeat: bool) {
        let mut sightings = lock(&self.user.sightings);
        let sighting = sightings.get_mut(self.name).expect("the stream is open");
        if may_repeat && version <= sighting.version {
            return;
        }

        // An observer needs only the newest value.
        let may_skip = self.name == OBSERVE && version > sighting.version;
        if !may_skip {
            let checked = check_version(&self.describe(), sighting.version, version);
            self.scenario.world.recorder.check(checked);
        }
        sighting.version = version;
        sighting.arrivals.push((revision, self.scenario.now_us()));
    }

    async fn watch(&self, key: &'static str, version: i64) -> Result<Infallible, End> {
        let take = |response: pb::WatchResponse, has_resumed| {
            if response.canceled {
                return Err(Status::aborted(format!("it was cancelled: {response:?}")));
            }

            self.on_opened(key, version);
            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.on_event((kv.mod_revision, kv.version), has_resumed);
                self.user
                    .serving_member
                    .store(response.header.map_or(0, |it| it.member_id), Relaxed);
            }
            Ok(())
        };

        match &self.user.connection {
            Connection::Go(client) => {
                let mut watch = Watch::new(client, key, 0);
                loop {
                    let response = watch.next().await;
                    let is_excused = watch.has_lost_connection;
                    let taken = response.and_then(|response| take(response, is_excused));
                    taken.map_err(|status| End { status, is_excused })?;
                }
            }
            Connection::Pinned(channel) => {
                let mut responses = watch::open(channel.clone(), key, 0).await?;
                loop {
                    take(next_response(&mut responses).await?, false)?;
                }
            }
        }
    }

    async fn observe(&self, key: &'static str) -> Result<Infallible, End> {
        let mut elections = ElectionClient::new(self.user.stream_channel().await?);
        let request = LeaderRequest { name: ELECTION.into() };
        let mut reports = elections.observe(request).await?.into_inner();

        loop {
            let leader = next_response(&mut reports).await?.kv.unwrap_or_default();
            self.on_opened(key, 0);
            self.on_event((leader.mod_revision, leader.version), false);
        }
    }
}

/// Observes for each acknowledged write when each of the user's streams has delivered it.
pub fn observe_events(scenario: &Scenario, user: &User) {
    let writes = lock(&scenario.writes);
    for (name, sighting) in lock(&user.sightings).iter() {
        let is_due = |it: &&Write| it.key == sighting.key && it.at_us > sighting.opened_us;

        for write in writes.iter().filter(is_due) {
            let arrival = sighting.arrivals.iter().find(|it| it.0 >= write.revision);
            let is_observe = *name == OBSERVE;

            lock(&scenario.observations).push(Observation {
                what: format!("revision {} on {name}", write.revision),
                library: user.library,
                service: if is_observe {
                    Service::Unrepeated { logs_in: false }
                } else {
                    Service::Read
                },
                patience_us: NEVER_US,
                began_us: write.at_us,
                ended_us: arrival.map_or(scenario.now_us(), |it| it.1),
                outcome: arrival.map(drop).ok_or_else(|| Status::deadline_exceeded("no event")),
            });
        }
    }
}

/// Keeps one lease alive, and observes its loss.
async fn keep_lease(scenario: Arc<Scenario>, user: Arc<User>, ttl_seconds: u64) {
    let world = &scenario.world;
    let id = scenario.operate("grant", |channel| calls::grant(channel, ttl_seconds as i64)).await;
    let (lease, began_us) = (KeptLease::new(world, id), scenario.now_us());

    let status = match &user.connection {
        Connection::Go(client) => lease.keep(client).await,
        Connection::Pinned(channel) => lease.keep_on(channel.clone()).await,
    };

    // The outage may begin when a renewal is due, and end just after a stream has failed.
    let mut patience_us = ttl_seconds * SECOND * 2 / 3 - 2 * INTERVAL_US;
    if user.library == Library::Pinned {
        patience_us = patience_us.min(world.plan.request_timeout_us());
    }

    scenario.observe(Observation {
        what: format!("a lease of {ttl_seconds} s"),
        library: user.library,
        service: Service::Lease,
        patience_us,
        began_us,
        ended_us: scenario.now_us(),
        outcome: Err(status),
    });
}

fn check_end(stream: &str, End { status, is_excused }: &End) -> Checked {
    ensure!(
        *is_excused,
        "stream-interrupted",
        "{stream} has ended for good, although its connection was never lost: {:?}",
        status.message()
    );
    Ok(())
}

fn check_version(stream: &str, last: i64, version: i64) -> Checked {
    ensure!(
        version == last + 1,
        "stream-interrupted",
        "{stream} has got version {version} of its key after version {last}"
    );
    Ok(())
}

pub fn self_check() {
    control("stream-interrupted", |corrupt| check_version("a watch", 3, 4 - i64::from(corrupt)));
    control("stream-interrupted", |corrupt| check_version("a watch", 3, 4 + i64::from(corrupt)));
    control("stream-interrupted", |corrupt| {
        let lost = Status::from(crate::servers::rpc::Lost);
        check_end("a watch", &End::from(if corrupt { Status::aborted("compacted") } else { lost }))
    });
}
