//! Checks the conditions that keep a member from doing harm, such as "a quorum has confirmed every
//! read index". A bug violates such a condition far more often than it gives a client a wrong
//! answer, which takes several coincidences.
//!
//! `steps` gathers the observations.

pub mod acknowledgements;
pub mod commit_indexes;
pub mod drained_members;
pub mod kept_votes;
pub mod leaderships;
pub mod publications;
pub mod read_indexes;

/// The state of these checkers. It describes one Raft history, so a forced new cluster resets it.
#[derive(Default)]
pub struct EarlyCheckers {
    pub acknowledgements: acknowledgements::Acknowledgements,
    pub commit_indexes: commit_indexes::CommitIndexes,
    pub drained_members: drained_members::DrainedMembers,
    pub leaderships: leaderships::Leaderships,
    pub read_indexes: read_indexes::ReadIndexes,
}

/// Runs the self-tests of these checkers.
pub fn self_check() {
    acknowledgements::self_check();
    commit_indexes::self_check();
    drained_members::self_check();
    kept_votes::self_check();
    leaderships::self_check();
    publications::self_check();
    read_indexes::self_check();
}
