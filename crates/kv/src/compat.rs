//! Methods of earlier releases that have since been renamed. They are hidden and deprecated, and no other
//! code uses them.

use crate::mvcc::Keyspace;
use crate::types::keyspace::Limit;
use quorate_storage::btree::CheckpointDone;

type Stored<T> = Result<T, crate::types::StorageError>;

impl crate::auth::AuthState {
    #[doc(hidden)]
    #[deprecated(note = "use `from_parts`")]
    pub fn assembled(
        a: bool,
        b: u64,
        c: Vec<(String, Option<bytes::Bytes>, std::collections::BTreeSet<String>)>,
        d: Vec<(String, Vec<crate::types::auth::Permission>)>,
    ) -> crate::auth::AuthState {
        Self::from_parts(a, b, c, d)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `check_authenticated`")]
    pub fn check_known(
        &self,
        b: Option<&crate::types::auth::Caller>,
    ) -> Result<(), crate::types::ApiError> {
        Self::check_authenticated(self, b)
    }
}

impl crate::mvcc::HashRead {
    #[doc(hidden)]
    #[deprecated(note = "use `advance`")]
    pub fn turn(
        &mut self,
        b: usize,
    ) -> Result<Option<crate::mvcc::HashKv>, crate::types::StorageError> {
        Self::advance(self, b)
    }
}

impl crate::mvcc::LeaseKeysRead {
    #[doc(hidden)]
    #[deprecated(note = "use `advance`")]
    pub fn turn(
        &mut self,
        b: usize,
    ) -> Result<Option<Vec<bytes::Bytes>>, crate::types::StorageError> {
        Self::advance(self, b)
    }
}

impl crate::mvcc::RangeRead {
    #[doc(hidden)]
    #[deprecated(note = "use `advance`")]
    pub fn turn(
        &mut self,
        b: &mut usize,
        c: crate::mvcc::EntryCallback<'_>,
    ) -> Result<Option<crate::mvcc::Totals>, crate::types::StorageError> {
        Self::advance(self, b, c)
    }
}

impl crate::mvcc::TxnRead {
    #[doc(hidden)]
    #[deprecated(note = "use `advance`")]
    pub fn turn(
        &mut self,
        b: usize,
    ) -> Result<
        Option<(crate::types::reply::TxnReply, Vec<crate::mvcc::RangeRead>)>,
        crate::mvcc::ReadError,
    > {
        Self::advance(self, b)
    }
}

impl crate::mvcc::watch::Hub {
    #[doc(hidden)]
    #[deprecated(note = "use `skip_to`")]
    pub fn jump(&mut self, b: i64) {
        Self::skip_to(self, b)
    }
}

impl crate::compactor::Compactor {
    #[doc(hidden)]
    #[deprecated(note = "use `poll`")]
    pub fn look(
        &mut self,
        now_ms: u64,
        revision: i64,
        compacted: i64,
        leads: bool,
    ) -> Option<crate::compactor::Progress> {
        self.poll(now_ms, revision, compacted, leads)
    }
}

impl crate::lessor::Lessor {
    #[doc(hidden)]
    #[deprecated(note = "use `release_lost_revocations`")]
    pub fn settle(
        &mut self,
        applied: crate::types::LogIndex,
        last: crate::types::LogIndex,
        is_open: impl Fn(u64) -> bool,
    ) {
        self.release_lost_revocations(applied, last, is_open)
    }
}

impl crate::mvcc::KeyspaceView {
    #[doc(hidden)]
    #[deprecated(note = "use `is_fully_restored`")]
    pub fn is_whole(&self, was_made_to_load: bool) -> bool {
        self.is_fully_restored(was_made_to_load)
    }
}

impl Keyspace {
    #[doc(hidden)]
    #[deprecated]
    pub fn is_stored(&mut self) -> bool {
        self.is_flushed() && self.all_trees().iter().all(|tree| tree.is_stored())
    }
    #[doc(hidden)]
    #[deprecated]
    pub fn leave_cache(&mut self) {
        self.all_trees().iter().for_each(|tree| tree.evict_from_cache());
    }
    #[doc(hidden)]
    #[deprecated]
    pub fn adopt(&mut self, done: &CheckpointDone) {
        quorate_engine::apply::adopt_checkpoint(self, done)
    }
    #[doc(hidden)]
    #[deprecated]
    pub fn relocate(
        &mut self,
        offset: u64,
        from: (usize, Vec<u8>),
        budget: usize,
    ) -> Stored<Option<(usize, Vec<u8>)>> {
        quorate_engine::apply::defragment::relocate(self, offset, from, budget)
    }
}

impl crate::mvcc::RangeEntry<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `without_value`")]
    pub fn outline(&self) -> Stored<(crate::types::reply::KeyValue, usize)> {
        self.without_value()
    }
}

quorate_raft::numbered!(Limit { 0 => Keys, 1 => Leases, 2 => Watchers, 3 => RequestsPerSecond, 4 => BytesPerSecond, 5 => HistoryMs, 6 => HistoryRevisions });
