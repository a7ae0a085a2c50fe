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
        if switch
            .is_some_and(|switch| flags.raw_flags.given(switch).is_some() && flags.switch(switch))
        {
            enabled.insert(gate);
        }
    }
    let mut ignored = Vec::new();
    for part in flags.list("feature-gates") {
        let Some((name, Some(on))) =
            part.split_once('=').map(|(name, on)| (name.trim(), parse_bool(on.trim())))
        else {
            flags.add_error(format!(
                "--feature-gates: {part} is invalid: expected name=true or \
                name=false"
            ));
            continue;
        };
        let all = name == "AllAlpha" || name == "AllBeta";
        let Some((gate, _)) = GATES.iter().find(|(gate, _)| *gate == name) else {
            if !all {
                flags.add_error(format!("--feature-gates: unrecognized feature gate: {name}"));
            } else if on {
                ignored.push(part);
            }
            continue;
        };
        let is_always_on = ALWAYS_ON_GATES.contains(gate);
        if is_always_on {
            ignored.push(format!("{gate} (this feature is always on)"));
        }
        if !on {
            enabled.remove(gate);
            continue;
        }
        enabled.insert(gate);
        if !is_always_on && !IMPLEMENTED_GATES.contains(gate) {
            ignored.push(part);
        }
    }
    if !ignored.is_empty() {
        flags
            .warnings
            .push(format!("these feature gates have no effect in quorate: {}", ignored.join(", ")));
    }
    enabled
}
