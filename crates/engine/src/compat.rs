//! Deprecated aliases for methods that have been renamed. The `quorate` crate re-exports the types
//! that have these methods, so its users may still call the old names. The aliases are hidden, and
//! nothing in this crate uses them.

impl crate::io::LogThrottle {
    #[doc(hidden)]
    #[deprecated(note = "use `record`")]
    pub fn again(&self, b: crate::io::Mono) -> Option<crate::io::LogPermit> {
        Self::record(self, b)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `reset`")]
    pub fn over(&self) {
        Self::reset(self)
    }
}

impl crate::io::descriptors::ConnectionLimit {
    #[doc(hidden)]
    #[deprecated(note = "use `try_acquire`")]
    pub fn enter(
        a: &'static crate::io::descriptors::ConnectionLimit,
        b: crate::io::sockets::Origin,
    ) -> Option<crate::io::descriptors::ConnectionPermit> {
        Self::try_acquire(a, b)
    }
}

impl crate::multiraft::host::Host {
    #[doc(hidden)]
    #[deprecated(note = "use `evict`")]
    pub fn fold(&mut self, b: quorate_raft::Config) {
        Self::evict(self, b)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `quiesce`")]
    pub fn rest(&mut self, b: crate::types::GroupId) {
        Self::quiesce(self, b)
    }
}

impl crate::transport::LocalIdentity {
    #[doc(hidden)]
    #[deprecated(note = "use `with_proofs`")]
    pub fn proven(
        &self,
        b: &crate::transport::PeerBook,
        c: crate::transport::handshake::Side,
        d: u64,
        e: crate::transport::Hello,
    ) -> crate::transport::Hello {
        Self::with_proofs(self, b, c, d, e)
    }
}

impl crate::transport::Peers {
    #[doc(hidden)]
    #[deprecated(note = "use `recheck_inbound`")]
    pub fn look_again(&self) {
        Self::recheck_inbound(self)
    }
}

impl crate::types::placement::Reason {
    #[doc(hidden)]
    #[deprecated(note = "use `description`")]
    pub fn words(self) -> &'static str {
        Self::description(self)
    }
}

impl crate::tls::stream::Stream {
    #[doc(hidden)]
    #[deprecated(note = "use `peek`")]
    pub async fn look(&mut self) -> std::io::Result<&[u8]> {
        self.peek().await
    }
}

impl<S: tokio::io::AsyncRead + Unpin> crate::tls::stream::Peekable<S> {
    #[doc(hidden)]
    #[deprecated(note = "use `peek`")]
    pub async fn look(&mut self) -> std::io::Result<&[u8]> {
        self.peek().await
    }
}
