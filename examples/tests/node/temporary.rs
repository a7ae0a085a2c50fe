//! Temporary directories and free addresses.

use quorate_engine::Config;
use quorate_test_support::wait::Wait;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// How long a test waits for a condition. Only a failing test waits this long.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const WAIT: Wait = Wait::within(PATIENCE).every_ms(50);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a free loopback address. On Linux, each call returns a different IP address, so that no
/// other socket can take a member's port while that member is stopped.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    let own = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    let ip = if cfg!(target_os = "linux") { own } else { Ipv4Addr::LOCALHOST };
    quorate_test_support::ports::probe(SocketAddrV4::new(ip, 0)).unwrap()
}

pub fn free_url() -> String {
    format!("http://{}", free_address())
}

/// A directory that is removed when the test ends.
pub struct TempDir(pub PathBuf);

impl TempDir {
    pub fn new(test: &str) -> TempDir {
        let path = std::env::temp_dir().join(format!("quorate-{test}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        TempDir(path)
    }

    /// Returns the settings of the member at `url`, whose data directory is `name`.
    pub fn config(&self, name: &str, url: &str, peers: &[String]) -> Config {
        let mut config = Config::new("test", self.0.join(name), url, peers);
        config.heartbeat_interval = Duration::from_millis(50);
        config.election_timeout = Duration::from_millis(500);
        config
    }

    /// Returns the settings of the initial members at `urls`.
    pub fn configs(&self, urls: &[String]) -> Vec<Config> {
        urls.iter().enumerate().map(|(i, url)| self.config(&i.to_string(), url, urls)).collect()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
