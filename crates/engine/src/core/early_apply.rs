//! Lets a member apply and answer committed entries before its own WAL has synced them.
//!
//! # Why each guarantee still holds
//!
//! The simulator's invariant for each step is in parentheses.
//!
//! 1. **An answered write is durable on a quorum.** Nothing changes about committing: a member
//!    acknowledges, and counts for itself, only what it has synced (`committed-is-durable`,
//!    `message-after-durable`).
//! 2. **A restart finds the store behind the WAL.** Applying changes only memory. A checkpoint is frozen
//!    first, and written once the WAL has what it covers (`checkpoint-ahead-of-wal`). After a crash the
//!    member is thus like one that had not yet received those entries.
//! 3. **A store of the application's own is never ahead either.** It can reach its disk at any time, so
//!    such an application applies nothing early. Nor is a change of the configuration applied early
//!    (`applied-is-durable-here`).
//! 4. **A member serves nothing older than it has served.** After a crash it serves only once a leader
//!    has confirmed that it has all that is committed. After a graceful stop it relies on its final
//!    checkpoint, which is omitted if the WAL is behind, and the marker of that stop then matches nothing.
//! 5. **No applied entry is discarded as a torn write.** The discarding of a damaged entry relies only
//!    on the voters' logs, and by step 1 a quorum of those has the entry.
//! 6. **Applied entries can be read again.** Raft keeps each in memory until it is synced, and the WAL is
//!    asked only for synced ones. In their place, it may still have entries that were overwritten.
//! 7. **Memory is bounded.** Beyond `Facts::is_wal_behind`, the member accepts no more entries
//!    (`unbounded`).
//!
//! # The exchange with the apply worker
//!
//! ```text
//!   core ── Behind ──────────────────────► apply worker     before the first early entry
//!        ◄─ CheckpointAwaitsWal ─────────                   it has frozen a checkpoint
//!        ── HasCheckpoint or CaughtUp ───►                  the WAL has synced enough
//! ```
//!
//! That makes three messages for each checkpoint, and none for each batch.

use super::decision::{Decision, Decisions};
use super::facts::Facts;
use crate::apply::WalNews;
use crate::effects::jobs::ApplyWorkerJob;
use crate::multiraft::output::BatchId;

#[derive(Debug, Default)]
pub struct EarlyApply {
    pub is_allowed: bool,
    /// Whether the apply worker has been told that the WAL may be behind.
    has_warned: bool,
    /// The batch that the apply worker's checkpoint waits for.
    awaited: Option<BatchId>,
}

impl EarlyApply {
    /// Call this before passing on the entries that the host has handed out.
    pub fn before_apply(&mut self, facts: &Facts, out: &mut Decisions) {
        if !self.has_warned && facts.is_ahead_of_wal() {
            self.tell(WalNews::Behind, out);
        }
    }

    pub fn on_checkpoint_begun(&mut self, facts: &Facts, out: &mut Decisions) {
        self.awaited = Some(facts.host.applied_batch());
        self.on_synced(facts, out);
    }

    pub fn on_synced(&mut self, facts: &Facts, out: &mut Decisions) {
        if self.awaited.take_if(|batch| *batch <= facts.host.synced_batch()).is_none() {
            return;
        }

        let is_ahead = facts.is_ahead_of_wal();
        self.tell(if is_ahead { WalNews::HasCheckpoint } else { WalNews::CaughtUp }, out);
    }

    /// Allows the final checkpoint, if the WAL has all that it will cover.
    pub fn before_stop(&mut self, facts: &Facts, out: &mut Decisions) {
        if self.has_warned && !facts.is_ahead_of_wal() {
            self.tell(WalNews::CaughtUp, out);
        }
    }

    fn tell(&mut self, news: WalNews, out: &mut Decisions) {
        self.has_warned = news != WalNews::CaughtUp;
        out.push(Decision::Apply(ApplyWorkerJob::FollowWal(news)));
    }
}
