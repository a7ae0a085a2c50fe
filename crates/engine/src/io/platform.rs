//! The socket and process calls that differ between Linux and other Unix systems.
//!
//! Each function uses the Linux call if it can, and otherwise continues with the portable one.

use rustix::io::FdFlags;
use rustix::net::{AddressFamily, SocketType};
use rustix::process::Rlimit;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// macOS's `OPEN_MAX`. Its hard limit on descriptors is usually infinite, and its manual says to
/// ask for no more than this as the soft limit.
const PORTABLE_DESCRIPTORS_MAX: u64 = 10_240;

pub(super) fn uses_linux_calls() -> bool {
    #[cfg(any(test, feature = "inside"))]
    if quorate_storage::io::os_disk::is_fallback_forced() {
        return false;
    }
    cfg!(target_os = "linux")
}

/// Creates a non-blocking stream socket that is closed on `exec`.
pub(super) fn stream_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        let flags = rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK;
        return Ok(rustix::net::socket_with(family, SocketType::STREAM, flags, None)?);
    }
    let socket = rustix::net::socket(family, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    // Tokio sets this on the sockets that it creates, so that a closed connection raises no signal.
    #[cfg(target_vendor = "apple")]
    rustix::net::sockopt::set_socket_nosigpipe(&socket, true)?;
    Ok(socket)
}

/// Limits how long sent data may stay unacknowledged (TCP_USER_TIMEOUT). Other systems keep their
/// own limit on retransmissions.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(super) fn set_user_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        rustix::net::sockopt::set_tcp_user_timeout(socket, timeout.as_millis() as u32)?;
    }
    Ok(())
}

/// Returns the soft descriptor limit to ask for, which is never below the current one. `None` is
/// infinite.
pub(super) fn highest_descriptor_limit(limit: Rlimit) -> Option<u64> {
    if uses_linux_calls() {
        return limit.maximum;
    }
    let highest = limit.maximum.unwrap_or(u64::MAX).min(PORTABLE_DESCRIPTORS_MAX);
    limit.current.map(|current| current.max(highest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the variable itself, so that a switch that does nothing fails the tests.
    fn expects_fallback() -> bool {
        !cfg!(target_os = "linux") || std::env::var("QUORATE_PORTABLE").is_ok_and(|it| it == "1")
    }

    #[test]
    fn a_socket_does_not_block_and_is_closed_on_exec() {
        let socket = stream_socket(AddressFamily::INET).unwrap();
        assert!(rustix::io::fcntl_getfd(&socket).unwrap().contains(FdFlags::CLOEXEC));
        assert!(rustix::fs::fcntl_getfl(&socket).unwrap().contains(rustix::fs::OFlags::NONBLOCK));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_switch_selects_the_fallback_which_sets_no_user_timeout() {
        let socket = stream_socket(AddressFamily::INET).unwrap();
        set_user_timeout(&socket, Duration::from_secs(7)).unwrap();
        let ms = rustix::net::sockopt::tcp_user_timeout(&socket).unwrap();
        assert_eq!(ms, if expects_fallback() { 0 } else { 7000 });
    }

    #[test]
    fn only_the_fallback_caps_the_descriptor_limit_and_neither_lowers_it() {
        let highest = |current, maximum| highest_descriptor_limit(Rlimit { current, maximum });
        assert_eq!(highest(Some(256), Some(4096)), Some(4096));
        assert_eq!(highest(None, None), None);
        assert_eq!(highest(Some(256), None), expects_fallback().then_some(10_240));
        assert_eq!(highest(Some(50_000), None), expects_fallback().then_some(50_000));
    }
}
