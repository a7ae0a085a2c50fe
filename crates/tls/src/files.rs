//! Loads the certificates, keys, trusted CAs and revocation list of the client or peer ports, and
//! reloads them when they change.
//!
//! A check costs a few system calls. The files are read again if any of them has a different size,
//! modification time or inode. If a new file cannot be read, or the key does not match the
//! certificate (as in the middle of a renewal), its previous version stays in use and a warning is
//! logged once.
#![allow(
    clippy::disallowed_methods,
    reason = "certificate files are read from the real file system"
)]

use super::TlsOptions;
use super::certificate::CertificateSummary;
use super::material::{Load, Material, from_disk, read, read_again};
use super::verify::Rules;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::server::{ProducesTickets, ServerSessionMemoryCache, StoresServerSessions};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

/// Size, modification time (seconds and nanoseconds) and inode of each file; `None` if it is
/// missing.
type Stamp = Vec<Option<(u64, i64, i64, u64)>>;

#[derive(Debug)]
pub struct Files {
    options: TlsOptions,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    stamp: Stamp,
    active: Arc<ActiveConfig>,
    /// Why some of the files that `stamp` describes could not be loaded. They are tried again at each
    /// check, because the cause need not be in their contents.
    errors: Vec<String>,
}

impl Files {
    /// Loads all files for the first time. An error names the file.
    pub fn open(options: &TlsOptions) -> Result<Files, String> {
        let stamp = stamp(options);
        let active = Arc::new(ActiveConfig::new(options, read(options, &from_disk)?));
        let state = Mutex::new(State { stamp, active, errors: Vec::new() });
        Ok(Files { options: options.clone(), state })
    }

    /// Like `open`, but `load` supplies the files' contents, which never change.
    pub fn fixed(options: &TlsOptions, load: Load<'_>) -> Result<Files, String> {
        let active = Arc::new(ActiveConfig::new(options, read(options, load)?));
        let options = TlsOptions::default();
        let state = Mutex::new(State { stamp: stamp(&options), active, errors: Vec::new() });
        Ok(Files { options, state })
    }

    /// Returns the current TLS configuration, after reloading the files if they have changed.
    pub fn current(&self) -> Arc<ActiveConfig> {
        let stamp = stamp(&self.options);
        // Ignore poisoning: each update is a single assignment, so the state is always consistent.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if stamp == state.stamp && state.errors.is_empty() {
            return state.active.clone();
        }

        let (material, errors) = read_again(&self.options, state.active.rules.material());
        if stamp == state.stamp && errors == state.errors {
            return state.active.clone();
        }

        self.log_reload(&material, &errors);
        let active = Arc::new(ActiveConfig::new(&self.options, material));
        *state = State { stamp, active: active.clone(), errors };
        active
    }

    fn log_reload(&self, material: &Material, errors: &[String]) {
        for error in errors {
            tracing::warn!(
                error,
                "cannot load the changed certificate files; still using the previous ones"
            );
        }

        if errors.is_empty() {
            let leaf = material.server.as_ref().and_then(|pair| pair.cert.first());
            let summary = leaf.map(|der| CertificateSummary::read(der)).unwrap_or_default();
            tracing::info!(
                subject = summary.subject,
                serial = summary.serial,
                "cert-file" = %self.options.cert_file.clone().unwrap_or_default().display(),
                "reloaded the changed certificate files"
            );
        }
    }
}

fn paths(options: &TlsOptions) -> [Option<&PathBuf>; 6] {
    [
        options.cert_file.as_ref(),
        options.key_file.as_ref(),
        options.client_cert_file.as_ref(),
        options.client_key_file.as_ref(),
        options.trusted_ca_file.as_ref(),
        options.crl_file.as_ref(),
    ]
}

fn stamp(options: &TlsOptions) -> Stamp {
    let one = |path: &PathBuf| {
        let data = std::fs::metadata(path).ok()?;
        Some((data.size(), data.mtime(), data.mtime_nsec(), data.ino()))
    };
    paths(options).into_iter().map(|path| path.and_then(one)).collect()
}

/// Size of the session cache, for clients that do not support session tickets.
const SESSIONS_MAX: usize = 1024;

/// The TLS state built from one version of the certificate files. A reload replaces it.
#[derive(Debug)]
pub struct ActiveConfig {
    /// The certificates and the rules for verifying the other end.
    pub rules: Arc<Rules>,
    /// Issues session tickets. A reload replaces it, so that old tickets cannot resume a session.
    tickets: Option<Arc<dyn ProducesTickets>>,
    sessions: Arc<dyn StoresServerSessions>,
}

impl ActiveConfig {
    /// Builds the TLS configuration from the loaded certificate files, with new session ticket keys
    /// and an empty session cache.
    fn new(options: &TlsOptions, material: Material) -> ActiveConfig {
        ActiveConfig {
            rules: Arc::new(Rules::new(options, material)),
            // If tickets are unavailable, only the session cache can avoid full handshakes.
            tickets: ring::Ticketer::new().ok(),
            sessions: ServerSessionMemoryCache::new(SESSIONS_MAX),
        }
    }

    /// Lets `config` resume the sessions that began with this version of the files.
    pub fn enable_resumption(&self, config: &mut ServerConfig) {
        config.session_storage = self.sessions.clone();
        if let Some(tickets) = &self.tickets {
            config.ticketer = tickets.clone();
        }
    }
}
