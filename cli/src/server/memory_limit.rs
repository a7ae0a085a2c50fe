//! Sizes the member's caches, buffers and threads from the memory limit of its cgroup.
//!
//! A container may have many cores and little memory. By default, each core gets a thread that
//! serves clients, and each such thread has its own buffers. At their default sizes, those buffers
//! could exceed the memory limit, and the kernel would kill the member under load.

use quorate::api::rpc_table::Counters;
use quorate::kv::types::limits;
use quorate::member::NodeHandle;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The memory that the member needs for each core that it uses. There is an apply thread for every
/// four cores, and a large command takes this much, so those get a quarter of the limit.
const BYTES_PER_CORE: usize = 64 << 20;
/// Minimum size of a buffer, chosen so that several requests of the default maximum size fit.
const BUFFER_BYTES_MIN: usize = 8 << 20;
/// How often the limit is read again. A container can be resized while it runs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The memory that the process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The cgroup's memory limit, or `None` if there is no limit.
    pub limit_bytes: Option<usize>,
}

impl Memory {
    /// Returns the limit that the process started with.
    pub fn of_this_process() -> Memory {
        static AT_START: LazyLock<Memory> = LazyLock::new(Memory::current);
        *AT_START
    }

    fn current() -> Memory {
        let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Memory { limit_bytes: cgroup_limit(&cgroups, Path::new("/sys/fs/cgroup")) }
    }

    /// Returns a buffer size in bytes: the memory limit divided by `parts`, but at least
    /// `BUFFER_BYTES_MIN` and at most `default`. Returns `default` if there is no memory limit.
    fn part(self, parts: usize, default: usize) -> usize {
        self.limit_bytes.map_or(default, |limit| (limit / parts).clamp(BUFFER_BYTES_MIN, default))
    }

    pub fn cache_bytes(self) -> usize {
        self.part(4, limits::CACHE_BYTES_DEFAULT)
    }
    pub fn watch_bytes(self) -> usize {
        self.part(16, limits::WATCH_BUFFERS_BYTES_MAX)
    }
    /// However low the memory limit is, the queue can hold a request of the maximum size.
    pub fn waiting_write_bytes(self, request_bytes_max: usize) -> usize {
        self.part(16, limits::WAITING_WRITES_BYTES_MAX).max(request_bytes_max.saturating_mul(2))
    }
    /// Returns the size limit of each of a client thread's two buffers: one for partially received
    /// requests, and one for unsent responses.
    pub fn client_buffer_bytes(self, threads: usize) -> usize {
        self.part(threads.max(1).saturating_mul(16), limits::CLIENT_BUFFER_BYTES_MAX)
    }
    /// Returns the number of cores from which all default numbers of threads are derived.
    pub fn usable_cores(self, cores: usize) -> usize {
        self.limit_bytes.map_or(cores, |limit| cores.min(limit / BYTES_PER_CORE).max(1))
    }
}

/// Returns the number of cores that this process uses, under the limit that it started with.
pub fn usable_cores() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Memory::of_this_process().usable_cores(cores)
}

/// Resizes the member's cache and buffers whenever the limit changes. Never returns. A `cache_bytes`
/// other than the default is the operator's choice, and stays.
pub async fn follow(
    node: &NodeHandle,
    shards: &[Arc<Counters>],
    cache_bytes: usize,
    request_bytes_max: usize,
) {
    let mut applied = Memory::of_this_process();
    let has_default_cache = cache_bytes == applied.cache_bytes();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let memory = Memory::current();
        if memory == applied {
            continue;
        }
        applied = memory;

        let cache_bytes = if has_default_cache { memory.cache_bytes() } else { cache_bytes };
        node.resize_cache(cache_bytes);
        node.resize_buffers(memory.waiting_write_bytes(request_bytes_max), memory.watch_bytes());
        let buffer_bytes = memory.client_buffer_bytes(shards.len());
        shards.iter().for_each(|shard| shard.limit_buffers(buffer_bytes));

        tracing::info!(
            "cgroup-memory-limit" = memory.limit_bytes.unwrap_or(0),
            "cache-bytes" = cache_bytes,
            "the memory limit has changed"
        );
    }
}

/// Returns the lowest memory limit of the process's cgroup and its ancestors, under cgroup v1 or
/// v2.
///
/// `cgroups` is the content of /proc/self/cgroup, and `mount` is where the cgroup file system is
/// mounted. In a container, the cgroup path in `cgroups` may not exist under `mount`, because
/// `mount` itself is the container's cgroup.
fn cgroup_limit(cgroups: &str, mount: &Path) -> Option<usize> {
    let mut limits = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, files) = match controllers {
            // Above `memory.high`, the kernel slows the process until it misses its heartbeats.
            "" => (mount.to_path_buf(), &["memory.max", "memory.high"][..]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mount.join("memory"), &["memory.limit_in_bytes"][..])
            }
            _ => continue,
        };

        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                let text =
                    std::fs::read_to_string(root.join(cgroup).join(file)).unwrap_or_default();
                limits.extend(text.trim().parse::<u64>());
            }
        }
    }

    // Drop the values that mean "no limit". cgroup v1 uses a number near 2^63 for that. cgroup v2
    // uses `max`, which has already failed to parse.
    limits.into_iter().filter(|limit| *limit < 1 << 62).min()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_on_the_way_to_the_root_counts() {
        let mount = std::env::temp_dir().join(format!("quorate-cgroup-{}", std::process::id()));
        for (file, limit) in [
            ("pod/memory.max", "1000\n"),
            ("pod/member/memory.max", "max\n"),
            ("pod/slowed/memory.high", "500\n"),
            ("free/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/member/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = mount.join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, limit).unwrap();
        }
        let found = [
            "0::/pod/member",
            "0::/free",
            "5:cpu:/pod\n4:memory:/member\n0::/",
            "4:memory:/",
            "nonsense",
            "0::/pod/slowed",
        ]
        .map(|cgroups| cgroup_limit(cgroups, &mount));
        let in_container = cgroup_limit("0::/path/on/the/host", &mount.join("pod"));
        std::fs::remove_dir_all(&mount).unwrap();
        assert_eq!(found, [Some(1000), None, Some(2000), None, None, Some(500)]);
        assert_eq!(in_container, Some(1000));
    }

    #[test]
    fn buffers_fit_into_the_limit_however_many_cores_there_are() {
        for limit in [128 << 20, 512 << 20, 2 << 30, 64 << 30] {
            let memory = Memory { limit_bytes: Some(limit) };
            let threads = memory.usable_cores(192);
            let total = memory.cache_bytes()
                + memory.watch_bytes()
                + 2 * memory.waiting_write_bytes(1 << 20)
                + 2 * threads * memory.client_buffer_bytes(threads);
            assert!(total <= limit / 4 * 3, "{total} bytes under a limit of {limit}");
            let apply = quorate_engine::io::tasks::Threads::default().on(threads).apply;
            assert!(apply == 2 || apply * (64 << 20) <= limit / 4, "{apply} threads in {limit}");
        }
        let unlimited = Memory { limit_bytes: None };
        assert_eq!((unlimited.usable_cores(192), unlimited.cache_bytes()), (192, 256 << 20));
    }
}
