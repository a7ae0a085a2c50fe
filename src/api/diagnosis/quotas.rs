//! Checks how much of their quotas the members and the keyspaces use.

use super::facts::{Cluster, Member};
use super::{Diagnosis, printable};
use crate::api::routing::keyspace_selection::AS_ROOT_OF;
use crate::shell;
use crate::telemetry::logger::bytes;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use std::collections::BTreeMap;

/// A size is reported above this share of its limit.
const SHARE_MAX: f64 = 0.8;

pub fn check(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    for member in &cluster.responding {
        if let Some([used, quota]) = usage(member).filter(|[used, quota]| *used > quota / 5 * 4) {
            let percent = used as f64 / quota as f64 * 100.0;
            found.add(
                "near-quota",
                format!(
                    "{} uses {}, which is {percent:.0}% of its quota",
                    member.label,
                    bytes(used)
                ),
                advice_at_quota(cluster),
            );
        }
        uncompressed_size(member, found);
    }

    if cluster.named_keyspace().is_none() {
        named_keyspaces(cluster, found);
    }
}

/// Returns the bytes in use and the quota, if the member has a quota.
pub fn usage(member: &Member<'_>) -> Option<[u64; 2]> {
    let [used, quota] = match &member.report.status {
        Ok(status) => [status.db_size_in_use, status.db_size_quota].map(i64::unsigned_abs),
        Err(_) => ["etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_server_quota_backend_bytes"]
            .map(|name| member.report.sum(name) as u64),
    };
    (quota > 0).then_some([used, quota])
}

/// Returns what to do if the examined keyspace is at its quota.
pub fn advice_at_quota(cluster: &Cluster<'_>) -> String {
    advice(&cluster.ctl(), cluster.named_keyspace().as_deref())
}

fn advice(ctl: &str, named_keyspace: Option<&str>) -> String {
    let otherwise = match named_keyspace {
        Some(name) => format!(
            "The cluster's administrator can run `quorate ctl keyspace quota {name} SIZE`, or have \
             the history compacted with `quorate ctl keyspace limit {name} --history=1h`"
        ),
        None => "Or raise --quota-backend-bytes, or set --auto-compaction-retention".to_string(),
    };
    format!(
        "`{ctl} du` shows which key prefixes and old versions use the space. Delete keys that you \
         do not need, and run `{ctl} compaction REVISION`. {otherwise}"
    )
}

/// Returns the keyspaces whose metric `size` is near their metric `limit`, each with its percentage.
fn near_limit(member: &Member<'_>, [size, limit]: [&str; 2]) -> Vec<(String, f64)> {
    let limits = member.report.series(limit).filter(|series| series.value > 0.0);
    let limits = BTreeMap::from_iter(limits.map(|it| (it.label("keyspace").to_string(), it.value)));

    let near = member.report.series(size).filter_map(|size| {
        let name = size.label("keyspace");
        let share = size.value / limits.get(name)?;
        let name = printable(if name.is_empty() { DEFAULT_KEYSPACE } else { name });
        (share > SHARE_MAX).then_some((name, share * 100.0))
    });
    near.collect()
}

fn named_keyspaces(cluster: &Cluster<'_>, found: &mut Diagnosis) {
    let metrics = ["quorate_keyspace_bytes", "quorate_keyspace_quota_bytes"];
    let near = cluster.responding.iter().flat_map(|member| near_limit(member, metrics));

    for (name, percent) in BTreeMap::from_iter(near) {
        let ctl = format!("quorate ctl --keyspace={}", shell::word(format!("{AS_ROOT_OF}{name}")));
        found.add(
            "near-quota",
            format!("keyspace {name} uses {percent:.0}% of its quota"),
            advice(&ctl, Some(&shell::word(&name))),
        );
    }
}

fn uncompressed_size(member: &Member<'_>, found: &mut Diagnosis) {
    let metrics = [
        ["quorate_uncompressed_bytes", "quorate_uncompressed_limit_bytes"],
        ["quorate_keyspace_uncompressed_bytes", "quorate_keyspace_uncompressed_limit_bytes"],
    ];
    for (name, percent) in metrics.into_iter().flat_map(|metrics| near_limit(member, metrics)) {
        found.add(
            "near-quota",
            format!(
                "keyspace {name} on {} is at {percent:.0}% of its uncompressed limit",
                member.label
            ),
            "raise the quota, or delete keys and compact the history. See docs/deploy/tuning.md",
        );
    }
}
