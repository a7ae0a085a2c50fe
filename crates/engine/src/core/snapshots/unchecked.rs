//! Withholds a leader's snapshot until its state has been compared with the other voters'.
//!
//! A copy of a wrong leader would outvote the replica that is right. The wait for reports is limited,
//! because a voter may never send one, and the group may need the new replica for a quorum.

use crate::apply::snapshots::PIN_IDLE_MS;
use crate::core::group_state::Standing;
use crate::multiraft::wire::SnapshotFetch;
use crate::types::{GroupId, LogIndex, NodeId};
use quorate_raft::probes::probe;
use std::collections::BTreeMap;

/// The snapshots that this member has offered as a leader, by group and recipient.
#[derive(Debug, Default)]
pub struct UncheckedOffers(BTreeMap<(GroupId, NodeId), Offer>);

#[derive(Debug)]
struct Offer {
    index: LogIndex,
    waits_until_ms: u64,
    request: Option<SnapshotFetch>,
}

/// What to do with a request that was withheld.
#[derive(Debug, PartialEq, Eq)]
pub enum Release {
    Serve(NodeId, SnapshotFetch),
    Refuse(NodeId, SnapshotFetch),
}

impl UncheckedOffers {
    pub fn add(&mut self, group: GroupId, to: NodeId, index: LogIndex, waits_until_ms: u64) {
        self.0.insert((group, to), Offer { index, waits_until_ms, request: None });
    }

    pub fn remove(&mut self, group: GroupId, to: NodeId) {
        self.0.remove(&(group, to));
    }

    /// Keeps the request, or returns it if it need not wait.
    pub fn withhold(&mut self, from: NodeId, request: SnapshotFetch) -> Option<SnapshotFetch> {
        match self.0.get_mut(&(request.group, from)) {
            Some(offer) if request.cursor.is_none() => offer.request = Some(request),
            _ => return Some(request),
        }
        None
    }

    /// `standing` compares this member's state at an index for a recipient. It returns `None` if this member
    /// no longer leads the group, and so gets no reports.
    pub fn review(
        &mut self,
        now_ms: u64,
        standing: impl Fn(GroupId, NodeId, LogIndex) -> Option<Standing>,
    ) -> Vec<Release> {
        let mut releases = Vec::new();
        self.0.retain(|&(group, to), offer| {
            match standing(group, to, offer.index) {
                None => releases.extend(offer.request.take().map(|it| Release::Refuse(to, it))),
                Some(Standing::Differs) => probe("raft/differing-snapshot-withheld"),
                Some(Standing::Unknown) if now_ms < offer.waits_until_ms => {}
                Some(_) => {
                    releases.extend(offer.request.take().map(|it| Release::Serve(to, it)));
                    return false;
                }
            }

            // By then, the store worker has dropped the snapshot that nobody reads.
            now_ms < offer.waits_until_ms + PIN_IDLE_MS
        });
        releases
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::{GROUP, MEMBERS};

    const PEER: NodeId = MEMBERS[1];
    const DEADLINE_MS: u64 = 100;

    fn request() -> SnapshotFetch {
        SnapshotFetch { group: GROUP, meta_index: LogIndex(7), ..SnapshotFetch::default() }
    }

    fn requested() -> UncheckedOffers {
        let mut offers = UncheckedOffers::default();
        offers.add(GROUP, PEER, LogIndex(7), DEADLINE_MS);
        assert_eq!(offers.withhold(PEER, request()), None);
        offers
    }

    #[test]
    fn a_request_waits_for_a_match_and_later_ones_do_not() {
        let mut offers = requested();
        assert_eq!(offers.review(0, |_, _, _| Some(Standing::Unknown)), []);

        let released = offers.review(1, |_, _, _| Some(Standing::Matches));
        assert_eq!(released, [Release::Serve(PEER, request())]);
        assert_eq!(offers.withhold(PEER, request()), Some(request()));
    }

    #[test]
    fn the_deadline_ends_the_wait_for_a_report_but_not_a_difference() {
        let mut offers = requested();
        assert_eq!(offers.review(DEADLINE_MS, |_, _, _| Some(Standing::Differs)), []);

        let released = offers.review(DEADLINE_MS, |_, _, _| Some(Standing::Unknown));
        assert_eq!(released, [Release::Serve(PEER, request())]);
    }

    #[test]
    fn a_former_leader_refuses_every_request() {
        let mut offers = requested();
        for now_ms in [0, DEADLINE_MS] {
            assert_eq!(offers.review(now_ms, |_, _, _| None), [Release::Refuse(PEER, request())]);
            assert_eq!(offers.withhold(PEER, request()), None);
        }
    }
}
