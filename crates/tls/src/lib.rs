//! Certificates, keys and TLS settings for `quorate-engine`, with X.509 verification by the rules of
//! Go's standard library.
//!
//! This crate is internal to Quorate, and any release may change its interface. Applications use it
//! through the feature `tls` of `quorate-engine`.
//!
//! It decides which certificates are presented and accepted, and reloads them when their files
//! change. The engine owns the connections.
//!
//! Read first: `verify` and `x509` (which certificates are accepted), `files` (reloading).

mod certificate;
mod errors;
mod files;
mod handshake;
pub mod keys;
mod material;
mod options;
pub mod peer_address;
pub mod pem;
mod public_pem;
mod revocation;
mod self_signed;
pub mod suites;
#[cfg(test)]
mod tests;
mod verify;
mod x509;

pub use certificate::{CertificateSummary, RejectReason};
pub use errors::with_go_wording;
pub use files::{ActiveConfig, Files};
pub use options::TlsOptions;
pub use verify::{Rejection, Verifier};
pub use x509::Usage;
#[cfg(feature = "inside")]
pub use x509::harness::fuzz_chain;
