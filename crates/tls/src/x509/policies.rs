//! Checks certificate policies (RFC 5280, 6.1).
//!
//! This verifier does not require any particular policy. A certificate path therefore fails only if
//! one of its CAs requires an explicit policy, and no policy is valid for the whole path. The RFC
//! builds a tree of valid policies, but this check needs only the tree's deepest level, so only
//! that level is kept.

use std::collections::{BTreeMap, BTreeSet};

/// The content bytes of an OID.
type Policy = Vec<u8>;

/// The anyPolicy OID, 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

#[derive(Debug, Default)]
pub struct Policies {
    pub asserted: BTreeSet<Policy>,
    /// Maps each of the issuer's policies to the subject's equivalent policies.
    pub mappings: BTreeMap<Policy, BTreeSet<Policy>>,
    /// Number of certificates that may follow this one in the path before an explicit policy is
    /// required. `inhibit_mapping` and `inhibit_any` are the corresponding counts before policy
    /// mapping and anyPolicy are disallowed.
    pub require_explicit: Option<u32>,
    pub inhibit_mapping: Option<u32>,
    pub inhibit_any: Option<u32>,
}

/// Whether a path satisfies its policy constraints. `path` runs from the certificate below the root
/// to the leaf, and each flag marks a certificate whose subject equals its issuer.
pub fn are_satisfied(path: &[(&Policies, bool)]) -> bool {
    // The policies that the next certificate may assert.
    let mut expected: BTreeSet<&[u8]> = BTreeSet::from([ANY_POLICY]);
    let (mut until_explicit, mut until_no_mapping, mut until_no_any) =
        (u32::MAX, u32::MAX, u32::MAX);
    for (index, (policies, is_self_issued)) in path.iter().enumerate() {
        let is_leaf = index + 1 == path.len();
        let asserted = policies.asserted.iter().map(Vec::as_slice).filter(|it| *it != ANY_POLICY);
        let is_expected = |it: &&[u8]| expected.contains(it) || expected.contains(ANY_POLICY);
        let mut valid: BTreeSet<&[u8]> = asserted.filter(is_expected).collect();
        let honours_any = until_no_any > 0 || (*is_self_issued && !is_leaf);
        if honours_any && policies.asserted.contains(ANY_POLICY) {
            valid.extend(&expected);
        }
        if is_leaf {
            let is_required = until_explicit <= 1 || policies.require_explicit == Some(0);
            return !is_required || !valid.is_empty();
        }

        expected = valid.clone();
        expected.retain(|policy| !policies.mappings.contains_key(*policy));
        for (from, to) in policies.mappings.iter().filter(|_| until_no_mapping > 0) {
            if from == ANY_POLICY || to.contains(ANY_POLICY) {
                return false;
            }
            if valid.contains(from.as_slice()) || valid.contains(ANY_POLICY) {
                expected.extend(to.iter().map(Vec::as_slice));
            }
        }
        for (counter, limit) in [
            (&mut until_explicit, policies.require_explicit),
            (&mut until_no_mapping, policies.inhibit_mapping),
            (&mut until_no_any, policies.inhibit_any),
        ] {
            let remaining = counter.saturating_sub(u32::from(!is_self_issued));
            *counter = remaining.min(limit.unwrap_or(u32::MAX));
        }
    }
    true
}
