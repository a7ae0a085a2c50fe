//! Deprecated aliases for methods that have been renamed. Nothing in this crate uses them.

impl crate::TlsOptions {
    #[doc(hidden)]
    #[deprecated(note = "use `is_enabled`")]
    pub fn is_on(&self) -> bool {
        Self::is_enabled(self)
    }
}
