//! Turns a watch into an unbroken sequence of revisions, and finds the TTLs of the leases that they
//! use. Leases have no events, so their list has to be polled, and a short lease may never be in it.

use super::Stop;
use super::source::{Probe, Source};
use super::watch::{Changes, Watch};
use quorate_engine::io::{until, yield_now};
use quorate_raft::probes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// A watch that delivers nothing for this long is considered idle, or stuck if the server has newer
/// revisions. A longer `Source::timeout` replaces it, because a new watch would discard a large
/// response that is on its way.
pub const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How far a follower has read.
#[derive(Default)]
pub struct Position {
    /// The newest revision that the destination has received.
    pub revision: i64,
    /// The newest revision that the server is known to have.
    server_revision: i64,
    /// TTL in seconds, by lease ID, from the last probe that listed the leases.
    pub leases: Arc<BTreeMap<i64, i64>>,
    /// Leases that appeared in watch events but were missing when the server last listed its
    /// leases. Maps each lease ID to (TTL in seconds, revision of the last event with that lease).
    new_leases: BTreeMap<i64, (i64, i64)>,
}

impl Position {
    /// Returns the position of a follower that has just connected to a server at `server_revision`.
    pub fn new(server_revision: i64) -> Position {
        Position { server_revision, ..Position::default() }
    }

    /// Records that the server has `revision`. Returns the newest revision that it is known to have.
    pub fn note_server_revision(&mut self, revision: i64) -> i64 {
        self.server_revision = self.server_revision.max(revision);
        self.server_revision
    }

    /// Returns whether the server is known to have a revision that the destination lacks.
    pub fn is_behind(&self) -> bool {
        self.revision < self.server_revision
    }

    /// Returns whether an event has used a lease that the server had not listed.
    pub fn has_new_leases(&self) -> bool {
        !self.new_leases.is_empty()
    }

    pub fn ttl(&self, lease: i64) -> Option<i64> {
        self.leases.get(&lease).or(self.new_leases.get(&lease).map(|granted| &granted.0)).copied()
    }

    /// Takes the list of leases out of `probe`, unless it is unchanged, and returns the live leases with
    /// their TTLs. A lease counts as live if it is in the list, or appears in an event after the listing.
    pub fn refresh_leases(&mut self, probe: &mut Probe) -> BTreeMap<i64, i64> {
        if let Some((_, leases)) = probe.leases.take() {
            self.leases = Arc::new(leases);
        }

        let listed = probe.leases_revision.unwrap_or(probe.revision);
        self.new_leases.retain(|_, (_, mentioned)| *mentioned > listed);

        let mut live = BTreeMap::clone(&self.leases);
        for (id, (ttl, _)) in &self.new_leases {
            live.entry(*id).or_insert(*ttl);
        }
        live
    }
}

/// Where a follower stores the revisions.
pub trait Destination: Sync {
    fn source(&self) -> &Source;

    fn position<T>(&self, act: impl FnOnce(&mut Position) -> T) -> T;

    /// Takes the next revision, with the TTLs of the leases that `Position` did not have before it.
    fn accept(&self, changes: Changes, new_leases: BTreeMap<i64, i64>);

    /// Returns whether each revision is to come with its time and author.
    fn keeps_origins(&self) -> bool {
        false
    }

    /// Returns false if a snapshot must replace the revision.
    fn fits(&self, _: &Changes) -> bool {
        true
    }

    /// Waits until more revisions may be buffered.
    fn wait_for_space(&self) -> impl Future<Output = ()> + Send;

    /// If an idle watch should be closed, returns a future that resolves once it is needed again.
    fn idle(&self) -> Option<impl Future<Output = ()> + Send>;
}

/// Passes each revision to `to` as the watch delivers it.
pub async fn read(to: &impl Destination, mut watch: Watch) -> Result<Infallible, Stop> {
    let clock = &*to.source().client.clock;
    let timeout = WATCH_IDLE_TIMEOUT.max(to.source().timeout);
    loop {
        to.wait_for_space().await;
        let expected = to.position(|position| position.server_revision);
        match until(clock, clock.now() + timeout, watch.next()).await {
            Some(batch) => record(to, batch?.ok_or(Stop::Compacted)?).await?,
            None if to.position(|position| position.revision) < expected => {
                probes::probe("backup/stuck-watch-given-up");
                return Err(Stop::Failed("the watch stopped delivering events".to_string()));
            }
            None => {
                if let Some(needed) = to.idle() {
                    probes::probe("backup/idle-watch-closed");
                    drop(watch);
                    needed.await;
                    watch =
                        to.source().watch(to.position(|position| position.revision) + 1).await?;
                }
            }
        }
        yield_now().await;
    }
}

/// Passes revisions from a watch to `to`.
pub async fn record(to: &impl Destination, batch: Vec<Changes>) -> Result<(), Stop> {
    let used = || batch.iter().flat_map(|changes| &changes.leases).copied();
    let mut ttls: BTreeMap<i64, i64> =
        to.position(|position| used().filter_map(|id| Some((id, position.ttl(id)?))).collect());
    let unknown = BTreeSet::from_iter(used().filter(|id| !ttls.contains_key(id)));
    for ids in Vec::from_iter(unknown).chunks(10_000) {
        ttls.extend(to.source().lease_ttls(ids.to_vec()).await?);
    }

    let revisions = batch.iter().map(|changes| changes.revision).filter(|_| to.keeps_origins());
    let origins = to.source().origins(&Vec::from_iter(revisions)).await?;
    let mut origins = origins.into_iter().peekable();

    for mut changes in batch {
        changes.origin = origins.next_if(|origin| origin.revision == changes.revision);
        if !to.fits(&changes) {
            return Err(Stop::Compacted);
        }
        let revision = changes.revision;
        let mut new_leases = BTreeMap::new();
        to.position(|position| {
            if revision != position.revision + 1 {
                probes::probe("backup/skipped-revision-refused");
                // The watch skipped a revision. etcd does that if a compaction has removed all of
                // the revision's events.
                return Err(Stop::Compacted);
            }
            for &id in &changes.leases {
                if let Some((_, mentioned)) = position.new_leases.get_mut(&id) {
                    *mentioned = revision;
                } else if !position.leases.contains_key(&id) {
                    probes::probe("backup/unlisted-lease-recorded");
                    // A lease that no longer exists gets a TTL of 1 s, so that it also expires
                    // promptly in the copy.
                    let ttl = ttls.get(&id).copied().unwrap_or(1);
                    position.new_leases.insert(id, (ttl, revision));
                    new_leases.insert(id, ttl);
                }
            }
            position.revision = revision;
            Ok(())
        })?;
        to.accept(changes, new_leases);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_the_list_lacks_is_live_only_if_a_later_event_has_used_it() {
        let mut position = Position::new(9);
        position.new_leases = BTreeMap::from([(1, (10, 5)), (2, (20, 6))]);

        // etcd lists its leases between two reads of its revision, and the earlier one counts.
        let leases = Some((0, BTreeMap::from([(3, 30)])));
        let mut probe = Probe { revision: 7, leases, leases_revision: Some(5), ..Probe::default() };
        assert_eq!(position.refresh_leases(&mut probe), BTreeMap::from([(2, 20), (3, 30)]));

        // Quorate omits a list that is unchanged.
        let mut probe = Probe { revision: 7, ..Probe::default() };
        assert_eq!(position.refresh_leases(&mut probe), BTreeMap::from([(3, 30)]));
        assert!(!position.has_new_leases());
    }
}
