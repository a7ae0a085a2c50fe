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
    /// The end of the wait does not release a state that has once differed.
    has_differed: bool,
    /// Later comparisons concern another state than the one that was offered.
    is_withdrawn: bool,
}

/// What to do with a request that was withheld.
#[derive(Debug, PartialEq, Eq)]
pub enum Release {
    Serve(NodeId, SnapshotFetch),
    Refuse(NodeId, SnapshotFetch),
}

impl UncheckedOffers {
    pub fn add(&mut self, group: GroupId, to: NodeId, index: LogIndex, waits_until_ms: u64) {
        let offer = Offer {
            index,
            waits_until_ms,
            request: None,
            has_differed: false,
            is_withdrawn: false,
        };
        self.0.insert((group, to), offer);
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
    /// no longer leads the group or no longer has that state, and so cannot tell. Nothing is released while the
    /// group `is_in_doubt`, because that doubt ends with the leadership, and the snapshot does not.
    pub fn review(
        &mut self,
        now_ms: u64,
        standing: impl Fn(GroupId, NodeId, LogIndex) -> Option<Standing>,
        is_in_doubt: impl Fn(GroupId) -> bool,
    ) -> Vec<Release> {
        let mut releases = Vec::new();
        self.0.retain(|&(group, to), offer| {
            match standing(group, to, offer.index).filter(|_| !offer.is_withdrawn) {
                None => {
                    offer.is_withdrawn = true;
                    releases.extend(offer.request.take().map(|it| Release::Refuse(to, it)));
                }
                Some(Standing::Differs) => {
                    probe("raft/differing-snapshot-withheld");
                    offer.has_differed = true;
                }
                Some(Standing::Unknown) if offer.has_differed || now_ms < offer.waits_until_ms => {}
                Some(_) if is_in_doubt(group) => {}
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
        assert_eq!(offers.review(0, |_, _, _| Some(Standing::Unknown), |_| false), []);

        let released = offers.review(1, |_, _, _| Some(Standing::Matches), |_| false);
        assert_eq!(released, [Release::Serve(PEER, request())]);
        assert_eq!(offers.withhold(PEER, request()), Some(request()));
    }

    #[test]
    fn the_deadline_ends_the_wait_for_a_report_but_not_a_difference() {
        let released =
            requested().review(DEADLINE_MS, |_, _, _| Some(Standing::Unknown), |_| false);
        assert_eq!(released, [Release::Serve(PEER, request())]);

        let mut offers = requested();
        assert_eq!(offers.review(DEADLINE_MS, |_, _, _| Some(Standing::Differs), |_| false), []);
        assert_eq!(offers.review(DEADLINE_MS, |_, _, _| Some(Standing::Unknown), |_| false), []);

        let released = offers.review(DEADLINE_MS, |_, _, _| Some(Standing::Matches), |_| false);
        assert_eq!(released, [Release::Serve(PEER, request())]);
    }

    #[test]
    fn a_former_leader_refuses_every_request_even_if_it_leads_again() {
        let mut offers = requested();
        for (now_ms, standing) in
            [(0, None), (DEADLINE_MS, None), (DEADLINE_MS, Some(Standing::Matches))]
        {
            let released = offers.review(now_ms, |_, _, _| standing, |_| false);
            assert_eq!(released, [Release::Refuse(PEER, request())]);
            assert_eq!(offers.withhold(PEER, request()), None);
        }
    }

    #[test]
    fn a_doubt_that_ends_with_the_leadership_releases_nothing() {
        let mut offers = requested();
        assert_eq!(offers.review(0, |_, _, _| Some(Standing::Matches), |_| true), []);
        assert_eq!(offers.review(1, |_, _, _| None, |_| false), [Release::Refuse(PEER, request())]);
    }
}
