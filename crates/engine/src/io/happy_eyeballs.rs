//! Connects to whichever of a host's addresses answers first (RFC 8305), so that an address that
//! drops packets does not use up the caller's timeout.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is part of the real network"
)]

use super::biased_select;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The head start of each address over the next. The earlier attempt continues, however slow it is.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Every address is tried within this time, which is half the shortest dial timeout of members and tools.
const ALL_ATTEMPTS_WITHIN: Duration = Duration::from_secs(1);

/// Tries `addresses` in order, without giving up on the earlier ones. If all fail, returns the last
/// error.
pub(super) async fn connect(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    if let [only] = addresses[..] {
        return TcpStream::connect(only).await;
    }
    let delay = ATTEMPT_DELAY.min(ALL_ATTEMPTS_WITHIN / addresses.len().max(1) as u32);
    let mut error = io::Error::other("the host name does not resolve to any address");
    let (mut untried, mut attempts) = (addresses.into_iter(), JoinSet::new());
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        let finished = biased_select! {
            finished = attempts.join_next() => finished,
            () = tokio::time::sleep(delay), if untried.len() > 0 => continue,
        };
        match finished.transpose()? {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(failed)) => error = failed,
            None => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's accept queue")]
    #[tokio::test]
    async fn silent_and_refusing_addresses_are_passed_over() {
        let [silent, good] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        // Linux drops the SYNs for a listener whose accept queue is full.
        rustix::net::listen(&silent, 0).unwrap();
        let [silent, good] = [&silent, &good].map(|it| it.local_addr().unwrap());
        let queued = TcpStream::connect(silent).await.unwrap();
        let refusing = queued.local_addr().unwrap();
        let stream = connect(vec![silent, refusing, silent, good]);
        let stream = tokio::time::timeout(Duration::from_secs(20), stream).await.unwrap();
        assert_eq!(stream.unwrap().peer_addr().unwrap(), good);
        let error = connect(vec![refusing, refusing]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect(Vec::new()).await.is_err());
    }
}
