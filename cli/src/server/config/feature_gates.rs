//! Reads `--feature-gates`, and the flags of etcd 3.5 that the gates have replaced.

use super::flag_reader::FlagReader;
use super::flags::parse_bool;
use std::collections::BTreeSet;

/// The feature gates of etcd 3.6 and 3.7, each with the etcd 3.5 flag that it replaced, if any.
const GATES: [(&str, Option<&str>); 9] = [
    ("CompactHashCheck", Some("experimental-compact-hash-check-enabled")),
    ("FastLeaseKeepAlive", None),
    ("InitialCorruptCheck", Some("experimental-initial-corrupt-check")),
    ("LeaseCheckpoint", Some("experimental-enable-lease-checkpoint")),
    ("LeaseCheckpointPersist", Some("experimental-enable-lease-checkpoint-persist")),
    ("PriorityRequest", None),
    ("SetMemberLocalAddr", None),
    ("StopGRPCServiceOnDefrag", Some("experimental-stop-grpc-service-on-defrag")),
    ("TxnModeWriteWithSharedBuffer", Some("experimental-txn-mode-write-with-shared-buffer")),
];
/// The feature gates that turn a feature of Quorate on or off. The other gates have no effect.
const IMPLEMENTED_GATES: [&str; 2] = ["InitialCorruptCheck", "LeaseCheckpoint"];
/// The feature gates whose features cannot be turned off in Quorate.
const ALWAYS_ON_GATES: [&str; 2] = ["CompactHashCheck", "LeaseCheckpointPersist"];

/// Returns the feature gates that the flags enable.
pub fn enabled(flags: &mut FlagReader<'_>) -> BTreeSet<&'static str> {
    let mut enabled = BTreeSet::new();
    for (gate, switch) in GATES {
        if let Some(switch) = switch
            && flags.raw_flags.given(switch).is_some()
            && flags.switch(switch)
        {
            enabled.insert(gate);
        }
    }

    // `--feature-gates` is read second, so that it overrides the older flags.
    let mut ignored = Vec::new();
    for part in flags.list("feature-gates") {
        let Some((name, is_on)) = parse_setting(&part) else {
            flags.add_error(format!(
                "--feature-gates: {part} is invalid: expected name=true or name=false"
            ));
            continue;
        };

        if name == "AllAlpha" || name == "AllBeta" {
            if is_on {
                ignored.push(part);
            }
            continue;
        }
        let Some((gate, _)) = GATES.iter().find(|(gate, _)| *gate == name) else {
            flags.add_error(format!("--feature-gates: unrecognized feature gate: {name}"));
            continue;
        };

        if is_on {
            enabled.insert(gate);
        } else {
            enabled.remove(gate);
        }

        if ALWAYS_ON_GATES.contains(gate) {
            ignored.push(format!("{gate} (this feature is always on)"));
        } else if is_on && !IMPLEMENTED_GATES.contains(gate) {
            ignored.push(part);
        }
    }

    if !ignored.is_empty() {
        let ignored = ignored.join(", ");
        flags.warnings.push(format!("these feature gates have no effect in quorate: {ignored}"));
    }
    enabled
}

/// Parses `NAME=true` or `NAME=false`.
fn parse_setting(text: &str) -> Option<(&str, bool)> {
    let (name, value) = text.split_once('=')?;
    Some((name.trim(), parse_bool(value.trim())?))
}
