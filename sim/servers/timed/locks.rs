//! Locks that pass from a client of one member to a client of another.

use super::{TimedRun, leases};
use crate::servers::select::{First, race};
use quorate::api::proto::v3lockpb::lock_client::LockClient;
use quorate::api::proto::v3lockpb::{LockRequest, UnlockRequest};
use quorate_dst::timed::Demand;
use std::pin::pin;
use std::sync::Arc;

/// The leases outlast the run, so that no lock ends by itself.
const TTL_ELECTIONS: u64 = 100;

/// A `Lock` puts its key, looks for older ones, and confirms that its own still exists.
const LOCK: [Demand; 3] = [Demand::Write, Demand::Read, Demand::Read];
/// An `Unlock` reads which write it is to delete.
const UNLOCK: [Demand; 2] = [Demand::Read, Demand::Write];

pub(super) async fn pass_on(run: Arc<TimedRun>) {
    // A failed call can leave its key behind, so each round has a name of its own.
    for round in (0..).take_while(|_| !run.world.is_quiet()) {
        run.world.sleep_us(run.client.draw(4 * run.world.plan.election_us())).await;
        pass_once(&run, &format!("lock-{round}")).await;
    }
}

/// Returns `None` if a call has failed.
async fn pass_once(run: &TimedRun, name: &str) -> Option<()> {
    let (first, second) = (run.client.any_host(), run.client.any_host());
    let lock = |host, lease| async move {
        let request = LockRequest { name: name.to_owned().into(), lease };
        LockClient::new(run.channel(host)).lock(request).await
    };

    let first_lease = leases::grant(run, first, TTL_ELECTIONS).await?.id;
    let second_lease = leases::grant(run, second, TTL_ELECTIONS).await?.id;
    let held = run.call(("a free lock", first, &LOCK), lock(first, first_lease)).await?;

    let mut waiting = pin!(lock(second, second_lease));
    let release = async {
        run.world.sleep_us(run.client.draw(run.world.plan.election_us())).await;
        let mut locks = LockClient::new(run.channel(first));
        let unlock = locks.unlock(UnlockRequest { key: held.into_inner().key });
        run.call(("an unlock", first, &UNLOCK), unlock).await
    };

    // The waiter can get the lock before the holder has its own response.
    let First::B(released) = race(waiting.as_mut(), release).await else { return Some(()) };
    released?;

    // A waiter may fail whenever its keyspace has lacked a quorum, so only its time is checked.
    let demands = [&[Demand::Event][..], &LOCK].concat();
    let outcome = async { Ok(waiting.await.is_ok()) };
    run.call(("a released lock", second, &demands), outcome).await.map(drop)
}
