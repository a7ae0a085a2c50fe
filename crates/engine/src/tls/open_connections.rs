//! Ends an open TLS connection once the other end's certificate would no longer be accepted: it is
//! revoked, its CA is no longer trusted, or it has expired.
//!
//! One thread checks all connections of a `TlsContext`, and runs only while there are any. A
//! connection pays one atomic load for each read and write.
#![allow(clippy::disallowed_methods, reason = "certificates expire by the real clock")]

use crate::io::threads;
use futures_util::task::AtomicWaker;
use quorate_tls::{ActiveConfig, Files, Rejection, Usage};
use rustls::pki_types::{CertificateDer, UnixTime};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

/// How often the files and the clock are checked. It only bounds the delay: nothing times out.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The permission of one connection to stay open.
#[derive(Debug)]
pub struct Permit {
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    /// The other end's address, for the log.
    remote: String,
    is_withdrawn: AtomicBool,
    /// The two halves of a connection can belong to different tasks.
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Permit {
    pub(super) fn read<T>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.guard(&self.reader, cx, poll)
    }

    pub(super) fn write<T>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.guard(&self.writer, cx, poll)
    }

    fn guard<T>(
        &self,
        waker: &AtomicWaker,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check()?;
        let outcome = poll(cx);

        if outcome.is_pending() {
            waker.register(cx.waker());
            // A withdrawal just before the registration has woken nobody.
            self.check()?;
        }
        outcome
    }

    fn check(&self) -> io::Result<()> {
        if self.is_withdrawn.load(Ordering::Acquire) {
            let why = "tls: the certificate of the other end is no longer accepted";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why));
        }
        Ok(())
    }

    fn withdraw(&self, Rejection { summary, why }: &Rejection) {
        self.is_withdrawn.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();

        tracing::warn!(
            "remote-addr" = self.remote,
            subject = summary.subject,
            serial = summary.serial,
            issuer = summary.issuer,
            error = %why,
            "closed a connection whose certificate is no longer accepted"
        );
    }
}

/// A connection as the checking thread knows it.
struct Checked {
    permit: Weak<Permit>,
    /// When the first certificate of the accepted path expires, in seconds since the Unix epoch.
    /// `None` until the connection has been checked against the current files.
    valid_until: Option<u64>,
}

impl Checked {
    /// Returns whether the connection is still open.
    fn check(&mut self, active: &ActiveConfig, now: UnixTime) -> bool {
        if self.valid_until.is_some_and(|until| now.as_secs() <= until) {
            return self.permit.strong_count() > 0;
        }
        let Some(permit) = self.permit.upgrade() else { return false };

        let chain: Vec<&[u8]> = permit.chain.iter().map(AsRef::as_ref).collect();
        match active.rules.valid_until(&chain, permit.usage, now) {
            Ok(until) => self.valid_until = Some(until),
            Err(rejection) => {
                permit.withdraw(&rejection);
                return false;
            }
        }
        true
    }
}

/// The open connections whose other end has presented a verified certificate.
#[derive(Debug)]
pub(super) struct OpenConnections {
    files: Arc<Files>,
    /// The connections that the thread has not seen yet, or `None` while there is no thread.
    arrivals: Mutex<Option<Vec<Weak<Permit>>>>,
}

impl OpenConnections {
    pub fn new(files: Arc<Files>) -> Arc<OpenConnections> {
        Arc::new(OpenConnections { files, arrivals: Mutex::default() })
    }

    /// Keeps checking `chain` until the permit is dropped. Fails if the system refuses the thread.
    pub fn add(
        self: &Arc<Self>,
        chain: &[CertificateDer<'static>],
        usage: Usage,
        remote: String,
    ) -> io::Result<Arc<Permit>> {
        let permit = Arc::new(Permit {
            chain: chain.to_vec(),
            usage,
            remote,
            is_withdrawn: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
        });

        let mut arrivals = self.arrivals();
        if arrivals.is_none() {
            let connections = self.clone();
            threads::spawn("certificates", move || connections.check_while_any())?;
        }
        arrivals.get_or_insert_default().push(Arc::downgrade(&permit));
        Ok(permit)
    }

    fn arrivals(&self) -> MutexGuard<'_, Option<Vec<Weak<Permit>>>> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_while_any(&self) {
        let mut open: Vec<Checked> = Vec::new();
        let mut active = self.files.current();

        loop {
            std::thread::sleep(CHECK_INTERVAL);

            let mut arrivals = self.arrivals();
            let new = arrivals.iter_mut().flat_map(std::mem::take);
            open.extend(new.map(|permit| Checked { permit, valid_until: None }));
            if open.is_empty() {
                *arrivals = None;
                return;
            }
            drop(arrivals);

            let previous = std::mem::replace(&mut active, self.files.current());
            if !Arc::ptr_eq(&previous, &active) {
                open.iter_mut().for_each(|connection| connection.valid_until = None);
            }

            let now = UnixTime::now();
            open.retain_mut(|connection| connection.check(&active, now));
        }
    }
}
