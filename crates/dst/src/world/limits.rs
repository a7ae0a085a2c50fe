//! Lowers the engine's limits, so that even a short run trims logs, sends snapshots and evicts groups.

use crate::plan::{Plan, pick};
use quorate_engine::StateMachine;
use quorate_engine::apply::policy::CheckpointPolicy;
use quorate_engine::boot::BootConfig;
use quorate_engine::core::quiescence::QuiescenceConfig;
use quorate_engine::multiraft::{CatchUp, TrimPolicy};
use quorate_raft::buggify;
use quorate_storage::wal::WalOptions;

/// Sets internal limits that no flag exposes, to values small enough for a run to reach in seconds.
pub fn with_small_limits<M: StateMachine>(plan: &Plan, mut boot: BootConfig<M>) -> BootConfig<M> {
    boot.wal = WalOptions { segment_bytes: plan.segment_bytes, spare_segments: 2 };
    boot.store.cache_bytes = plan.cache_bytes;
    boot.checkpoint = CheckpointPolicy {
        tail_bytes: plan.wal_tail_bytes,
        tail_entries: plan.tail_entries,
        slack_bytes: plan.slack_bytes(),
        fold_ms: plan.evict_after_ms(),
        buffer_bytes: plan.buffer_bytes(),
    };
    boot.chunk_bytes = plan.snapshot_chunk_bytes;
    let core = &mut boot.core;
    core.pre_vote = plan.pre_vote;
    core.quiescence =
        QuiescenceConfig { after_ticks: plan.rest_ticks, woken_per_tick: plan.woken_per_tick };
    core.tail_bytes = plan.wal_tail_bytes.max(64 << 10);
    core.trim = TrimPolicy {
        keep_entries: plan.trim_keep_entries,
        keep_bytes: 64 << 20,
        step_entries: 1,
        budget_bytes: pick(&mut plan.stream("log-budget"), &[16 << 10, 1 << 30]),
        // The shortest logs are there to cause snapshots.
        catch_up: match plan.trim_keep_entries {
            ..100 => CatchUp::Never,
            _ => CatchUp::WhileSmallerThanState,
        },
    };
    core.bounds.log_cache_bytes_max = plan.log_cache_bytes;
    core.bounds.append_bytes_max = plan.append_bytes;
    core.bounds.inflight_appends_max = plan.inflight_appends;
    let bounds = &mut core.bounds;
    bounds.append_entries_max = buggify::limit("append-entries", bounds.append_entries_max, 4);
    bounds.inflight_bytes_max =
        buggify::limit("inflight-bytes", bounds.inflight_bytes_max, 2 << 10);
    bounds.uncommitted_bytes_max =
        buggify::limit("uncommitted-bytes", bounds.uncommitted_bytes_max, 4 << 10);
    bounds.apply_bytes_max = buggify::limit("apply-bytes", bounds.apply_bytes_max, 512);
    bounds.reads_pending_max = buggify::limit("pending-reads", bounds.reads_pending_max, 4);
    core.pending_max = buggify::limit("pending-proposals", core.pending_max, 8);
    core.waiting_bytes_max = buggify::limit("waiting-writes", core.waiting_bytes_max, 4 << 10);
    boot
}
