//! Clients that keep leases alive as etcd's Go client does.
//!
//! A holder has all endpoints, and renews all its leases on one long stream that requires a leader. It
//! renews a lease after a third of its TTL, and repeats the request twice a second until it is answered.
//! If the stream ends, the holder opens another at the next endpoint. Each request is a call in the
//! history.
//!
//! While a quorum works, one member that fails or loses its leader must not cost the holder a lease.

use super::checker::{Response, Sent};
use super::leaderless::LeaderlessCheck;
use super::rpc::{Channel, is};
use super::select::{First, race};
use super::session::Session;
use super::spreading::SpreadingClient;
use super::tasks;
use super::world::{Keyspace, World};
use crate::checkers::call::{Answer, Call};
use crate::checkers::invariants::control::control;
use crate::isolation::lock;
use crate::plan::{MS, SECOND, pick};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::{ApiError, Command, LeaseId, NodeId};
use quorate::member::NodeHandle;
use quorate_dst::ensure;
use quorate_dst::kit::raft::{Checked, Violation};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

/// The interval between requests, and the pause before another stream is opened.
const INTERVAL_US: u64 = 500 * MS;
/// First lease ID of the holders, above those of the contenders for locks.
const FIRST_LEASE: i64 = 1 << 50;
/// A request that has waited for this many election timeouts is stuck.
const STUCK_ELECTIONS: u64 = 3;

/// In most runs, starts one holder at each member. They stop when `World::is_quiet` is true.
pub fn spawn(world: &Arc<World>) {
    let mut rng = world.plan.stream("lease-holders");
    if rng.chance(1, 4) {
        return;
    }

    for host in world.hosts() {
        let purpose = format!("lease-holder-{host}");
        let counts: &[usize] = if host == 0 { &[1, 3, 8, 8, 60] } else { &[1, 3] };
        let holder = Holder {
            world: world.clone(),
            client: SpreadingClient::new(world.clone(), &purpose).starting_at(host),
            session: Session::varied(world.clone(), ROOT, &purpose),
            count: pick(&mut rng, counts),
            last_id: LeaseId(FIRST_LEASE + ((host as i64) << 32)),
            leases: BTreeMap::new(),
            unanswered: VecDeque::new(),
            trouble: Trouble::default(),
            leadership: None,
        };
        tasks::spawn(holder.run());
    }
}

struct Holder {
    world: Arc<World>,
    client: SpreadingClient,
    /// Grants the leases.
    session: Session,
    /// The number of leases that the holder wants.
    count: usize,
    last_id: LeaseId,
    leases: BTreeMap<LeaseId, Lease>,
    unanswered: VecDeque<Renewal>,
    trouble: Trouble,
    /// The leader and term that most members had at the last look.
    leadership: Option<(NodeId, u64)>,
}

struct Lease {
    due_us: u64,
    /// The holder's trouble when it sent the last request that has renewed this lease.
    renewed: Option<Trouble>,
}

struct Renewal {
    lease: LeaseId,
    sent: Sent,
    sent_us: u64,
    trouble: Trouble,
}

/// Counts what has stood in the holder's way so far.
#[derive(Clone, Copy, Debug, Default)]
struct Trouble {
    ended_streams: u64,
    /// The moments at which a quorum had no stable leader, or a request was stuck at a member that
    /// need not send its clients away.
    outages: u64,
}

impl Holder {
    /// Grants leases and keeps them, and begins again whenever one is lost.
    async fn run(mut self) {
        while !self.world.is_quiet() {
            self.world.sleep_us(self.session.draw(INTERVAL_US)).await;
            let Some(keyspace) = self.world.keyspace() else { continue };
            self.grant(&keyspace).await;

            while self.is_holding(&keyspace) {
                let channel = self.client.next_channel().await.for_user(&keyspace, ROOT);
                let checked = self.stream(&keyspace, channel).await;
                self.world.recorder.check(checked);

                for renewal in self.unanswered.drain(..) {
                    lock(&self.world.checker).abandon_call(renewal.sent.id);
                }
                self.trouble.ended_streams += 1;
                self.world.sleep_us(INTERVAL_US).await;
            }
        }
    }

    fn is_holding(&self, keyspace: &Keyspace) -> bool {
        let is_current = self.world.keyspace().as_ref() == Some(keyspace);
        is_current && !self.leases.is_empty() && !self.world.is_quiet()
    }

    /// Returns a TTL that suffices although one stream fails. A third of it passes before a renewal. The
    /// member may then seem to have a leader until the request is stuck, and take three more election
    /// timeouts to end the stream. The next stream may answer just before it is stuck too.
    fn ttl_seconds(&self) -> i64 {
        3 + (15 * self.world.plan.election_us()).div_ceil(SECOND) as i64
    }

    /// Replaces the holder's leases, and stops at the first grant that fails.
    async fn grant(&mut self, keyspace: &Keyspace) {
        self.leases.clear();
        while self.leases.len() < self.count && !self.world.is_quiet() {
            self.last_id.0 += 1;
            let grant = Command::LeaseGrant { id: self.last_id, ttl_seconds: self.ttl_seconds() };
            let host = self.session.any_host();
            if let Answer::Failed { .. } =
                self.session.call(keyspace, host, Call::Write(grant)).await
            {
                return;
            }

            // Real leases are granted at different times, and so are not all due at once.
            let due_us =
                self.world.recorder.now_us() + self.session.draw(self.renewal_interval_us());
            let due_us = if self.leases.is_empty() { 0 } else { due_us };
            self.leases.insert(self.last_id, Lease { due_us, renewed: None });
        }
    }

    fn renewal_interval_us(&self) -> u64 {
        self.ttl_seconds() as u64 * SECOND / 3
    }

    /// Renews the leases on one stream, until that ends or the holder gives them up.
    async fn stream(&mut self, keyspace: &Keyspace, channel: Channel) -> Checked {
        let world = self.world.clone();
        let host = channel.host();
        let (requests, to_send) = mpsc::unbounded_channel();
        let (received, mut responses) = mpsc::unbounded_channel();

        let mut client = LeaseClient::new(channel.clone().requiring_leader());
        let receive = async {
            let opened = client.lease_keep_alive(UnboundedReceiverStream::new(to_send)).await?;
            let mut stream = opened.into_inner();
            while let Some(response) = stream.message().await? {
                _ = received.send(response);
            }
            Ok::<(), Status>(())
        };

        let renew = async {
            let mut leaderless = LeaderlessCheck::default();
            let mut has_answered = false;
            let mut next_requests_us = 0;
            let look_interval_us = world.plan.election_us() / 4;
            while self.is_holding(keyspace) {
                if world.recorder.now_us() >= next_requests_us {
                    next_requests_us = world.recorder.now_us() + INTERVAL_US;
                    self.send_due(keyspace, &requests);
                }
                match race(responses.recv(), world.sleep_us(look_interval_us)).await {
                    First::A(Some(response)) => {
                        has_answered = true;
                        let header = response.header.as_ref();
                        leaderless.saw_response(
                            &world,
                            (keyspace, host),
                            "a keep-alive stream",
                            header,
                        );
                        self.check_response(host, response)?;
                    }
                    _ => self.look_for_outage(keyspace, host, has_answered),
                }
            }
            Ok(())
        };

        match race(renew, receive).await {
            First::A(checked) => checked,
            First::B(ended) => {
                world.recorder.note(|| format!("a keep-alive stream at {host} ends: {ended:?}"));
                if ended.is_err_and(|status| is(&status, &ApiError::InvalidAuthToken)) {
                    channel.forget_token();
                }
                Ok(())
            }
        }
    }

    fn send_due(
        &mut self,
        keyspace: &Keyspace,
        requests: &mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    ) {
        let now_us = self.world.recorder.now_us();
        for (&lease, _) in self.leases.iter().filter(|it| it.1.due_us <= now_us) {
            let call = Call::KeepAlive(lease);
            let id = lock(&self.world.checker).history.begin(now_us, keyspace.group, call.clone());
            let sent = Sent { id, group: keyspace.group, user: ROOT, call };
            self.unanswered.push_back(Renewal {
                lease,
                sent,
                sent_us: now_us,
                trouble: self.trouble,
            });
            _ = requests.send(pb::LeaseKeepAliveRequest { id: lease.0 });
        }
    }

    fn check_response(&mut self, host: usize, response: pb::LeaseKeepAliveResponse) -> Checked {
        let recorder = self.world.recorder.clone();
        recorder.event(0xc3, response.id as u64, &response.ttl.to_le_bytes());
        recorder.note(|| format!("{host} renews lease {} for {} s", response.id, response.ttl));

        let renewal = oldest_request(&mut self.unanswered, host, LeaseId(response.id))?;
        let answer = Response::KeepAlive(response);
        lock(&self.world.checker).check_response(recorder.now_us(), &renewal.sent, &answer)?;

        let due_us = recorder.now_us() + self.renewal_interval_us();
        let lease = self.leases.get_mut(&renewal.lease).expect("the holder has sent the request");
        if response.ttl > 0 {
            *lease = Lease { due_us, renewed: Some(renewal.trouble) };
            return Ok(());
        }

        let renewed = lease.renewed;
        self.leases.clear();
        renewed.map_or(Ok(()), |renewed| check_loss(renewal.lease, renewed, self.trouble))
    }

    /// Counts an outage if the cluster cannot be expected to renew leases at this moment.
    fn look_for_outage(&mut self, keyspace: &Keyspace, host: usize, has_answered: bool) {
        let world = &self.world;
        // A forwarded stream also depends on its tunnel.
        if keyspace.is_placed {
            self.trouble.outages += 1;
            return;
        }

        let replica = |host| world.node(host)?.of_group(keyspace.group);
        let leadership = agreed_leadership(world.hosts().map(replica).collect());
        let is_stable = leadership.is_some() && leadership == self.leadership;
        self.leadership = leadership;

        let waited_us =
            self.unanswered.front().map_or(0, |it| world.recorder.now_us() - it.sent_us);
        let is_stuck = waited_us > STUCK_ELECTIONS * world.plan.election_us();
        let must_end_stream = has_answered
            && replica(host).is_some_and(|node| !node.has_leader())
            && !world.with(host, |machine| machine.busy);
        if !is_stable || is_stuck && !must_end_stream {
            self.trouble.outages += 1;
        }
    }
}

/// Returns the leader and term on which most of the machines' replicas agree, if there are such.
fn agreed_leadership(replicas: Vec<Option<NodeHandle>>) -> Option<(NodeId, u64)> {
    let statuses = replicas.iter().flatten().filter(|it| it.has_leader()).map(NodeHandle::status);
    let views = Vec::from_iter(statuses.map(|it| (it.leader, it.raft_term)));
    let is_agreed = |view: &_| 2 * views.iter().filter(|it| *it == view).count() > replicas.len();
    views.iter().copied().find(is_agreed)
}

/// Takes the request that a response for `lease` answers.
fn oldest_request(
    unanswered: &mut VecDeque<Renewal>,
    host: usize,
    lease: LeaseId,
) -> Result<Renewal, Violation> {
    let oldest = unanswered.front().map(|it| it.lease);
    ensure!(
        oldest == Some(lease),
        "wrong-reply",
        "member {host} answered for lease {lease}, but the oldest unanswered request is for {oldest:?}"
    );
    Ok(unanswered.pop_front().expect("it was just checked"))
}

/// Checks that the trouble since a lease's last renewal explains its loss.
fn check_loss(lease: LeaseId, renewed: Trouble, now: Trouble) -> Checked {
    let ended_streams = now.ended_streams - renewed.ended_streams;
    ensure!(
        now.outages > renewed.outages || ended_streams > 1,
        "held-lease-lost",
        "a client with all endpoints has lost lease {lease}, although the leader has not changed since \
         its last renewal, and {ended_streams} of its streams have ended"
    );
    Ok(())
}

/// Checker self-test.
pub fn self_check() {
    control("held-lease-lost", |corrupt| {
        let now = Trouble { ended_streams: 1, outages: u64::from(!corrupt) };
        check_loss(LeaseId(7), Trouble::default(), now)
    });
}
