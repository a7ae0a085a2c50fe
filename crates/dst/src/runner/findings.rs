//! Bugs in the product that the search has found, and that are not fixed yet.

use crate::kit::raft::Violation;

/// A search reports the runs that meet an open finding, and does not count them as failures.
pub struct Finding {
    pub name: &'static str,
    pub rules: &'static [&'static str],
    /// A part of the message, which tells this bug from others that violate the rules.
    pub phrase: &'static str,
    /// A run of the tier in which a search has met it, and which the default run repeats.
    pub seed: Option<&'static str>,
}

impl Finding {
    pub(super) fn explains(&self, violation: &Violation) -> bool {
        self.rules.contains(&violation.rule) && violation.detail.contains(self.phrase)
    }
}
