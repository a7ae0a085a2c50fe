//! Methods under the names that they had in earlier releases of `quorate`, which re-exports these
//! types. They are hidden and deprecated, and nothing in this crate uses them.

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
