//! Deprecated, hidden aliases for renamed methods. The `quorate` crate re-exports this crate's
//! types, and its earlier releases had these method names. Nothing in this crate uses them.

impl crate::btree::Store {
    #[doc(hidden)]
    #[deprecated(note = "use `enforce_cache_limit`")]
    pub fn settle(&self) {
        Self::enforce_cache_limit(self)
    }
}

impl crate::btree::Tree {
    #[doc(hidden)]
    #[deprecated(note = "use `evict_from_cache`")]
    pub fn leave_cache(&self) {
        Self::evict_from_cache(self)
    }
}
