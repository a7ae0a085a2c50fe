//! Signals all processes that this one has started, directly or not.
//!
//! A process group would not do. The command must stay in the terminal's foreground group, and programs
//! such as `timeout` and shells put their children into groups of their own.

use rustix::process::{Pid, Signal, getpid, kill_process};
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;

pub struct Descendants {
    /// Children that this process had already, as when a shell has replaced itself with it.
    inherited: Vec<Pid>,
}

impl Descendants {
    /// Tracks the processes that are started from now on. Orphans become children of this process, so that
    /// they can still be found.
    pub fn track() -> io::Result<Descendants> {
        // Another PID namespace's numbers would name the wrong processes.
        let own = std::fs::read_link("/proc/self").unwrap_or_default();
        if own != Path::new(&getpid().to_string()) {
            return Err(io::Error::other("a command under a lock needs /proc to be mounted"));
        }

        rustix::process::set_child_subreaper(Some(getpid()))?;
        Ok(Descendants { inherited: children_by_parent()?.remove(&getpid()).unwrap_or_default() })
    }

    /// Asks all of them to exit.
    pub fn terminate(&self) -> io::Result<()> {
        for pid in self.list()? {
            // `kill` reports the processes that cannot be signalled.
            let _ = kill_process(pid, Signal::TERM);
        }
        Ok(())
    }

    /// Kills all of them, including those that they start meanwhile.
    pub fn kill(&self) -> io::Result<()> {
        let mut killed = HashSet::new();
        let mut outcome = Ok(());

        loop {
            let mut new = self.list()?;
            new.retain(|&pid| killed.insert(pid));
            if new.is_empty() {
                return outcome;
            }

            for pid in new {
                if kill_process(pid, Signal::KILL) == Err(rustix::io::Errno::PERM) {
                    outcome =
                        Err(io::Error::other(format!("process {pid} belongs to another user")));
                }
            }
        }
    }

    /// Returns each before its children, so that no shell goes on to its next command.
    fn list(&self) -> io::Result<Vec<Pid>> {
        let mut children = children_by_parent()?;
        let mut found = children.remove(&getpid()).unwrap_or_default();
        found.retain(|pid| !self.inherited.contains(pid));

        let mut next = 0;
        while let Some(pid) = found.get(next) {
            found.extend(children.remove(pid).unwrap_or_default());
            next += 1;
        }
        Ok(found)
    }
}

fn children_by_parent() -> io::Result<HashMap<Pid, Vec<Pid>>> {
    let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
    for entry in std::fs::read_dir("/proc")? {
        if let Some((parent, pid)) = parent_and_pid(&entry?) {
            children.entry(parent).or_default().push(pid);
        }
    }
    Ok(children)
}

/// Returns `None` if the entry of `/proc` is not a process, or if the process has just ended.
fn parent_and_pid(entry: &std::fs::DirEntry) -> Option<(Pid, Pid)> {
    let pid = entry.file_name().to_str()?.parse().ok()?;
    let status = std::fs::read(entry.path().join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
    Some((Pid::from_raw(parent)?, Pid::from_raw(pid)?))
}
