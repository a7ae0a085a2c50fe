//! Methods of earlier releases that have since been renamed. They are hidden and deprecated, and no other
//! code uses them.

impl crate::snapshot::Snapshot {
    #[doc(hidden)]
    #[deprecated(note = "use `chunks`")]
    pub fn pieces(
        &self,
        group: quorate_kv::types::GroupId,
        until: Option<i64>,
        skip_revisions: i64,
    ) -> Result<crate::snapshot::LoadChunks<'_>, crate::restore::RestoreError> {
        self.chunks(group, until, skip_revisions)
    }
}

impl crate::snapshot::SnapshotWriter {
    #[doc(hidden)]
    #[deprecated(note = "use `advance`")]
    pub fn turn(
        &mut self,
        b: usize,
    ) -> Result<crate::snapshot::Progress, quorate_kv::types::StorageError> {
        Self::advance(self, b)
    }
}

impl crate::snapshot::Source {
    #[doc(hidden)]
    #[deprecated(note = "use `verify_checksum`")]
    pub fn check_sum(&self) -> Result<(), crate::restore::RestoreError> {
        Self::verify_checksum(self)
    }
}

impl crate::snapshot::LoadChunks<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `next_chunk`")]
    pub fn next_piece(
        &mut self,
    ) -> Result<Option<quorate_kv::types::load::LoadChunk>, crate::restore::RestoreError> {
        self.next_chunk()
    }
}

impl crate::snapshot::Contents {
    #[doc(hidden)]
    #[deprecated(note = "use `from_applier`")]
    pub fn of_applier(applier: &impl AsRef<quorate_kv::Applier>) -> Self {
        Self::from_applier(applier.as_ref())
    }
}
