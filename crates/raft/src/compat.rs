//! Deprecated, hidden aliases for renamed methods. The `quorate` crate re-exports this crate's
//! types, and its earlier releases had these method names. Nothing in this crate uses them.

impl crate::Replica {
    #[doc(hidden)]
    #[deprecated(note = "use `evict`")]
    pub fn fold(
        &self,
        b: &mut std::sync::Arc<[crate::types::NodeId]>,
    ) -> Option<crate::EvictedReplica> {
        Self::evict(self, b)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `is_transferring_leadership`")]
    pub fn hands_over(&self) -> bool {
        Self::is_transferring_leadership(self)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `load`")]
    pub fn unfold(a: crate::Config, b: &crate::EvictedReplica) -> crate::Replica {
        Self::load(a, b)
    }
}
