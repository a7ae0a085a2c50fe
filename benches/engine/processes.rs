//! Starts a cluster of three member processes, and talks to them.

use crate::Result;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The unit of the times in `/proc`, which Linux fixes on the usual architectures.
const CLOCK_TICK_US: u64 = 10_000;

/// A kind of member.
pub struct System {
    /// Also the first argument of `program`.
    pub name: String,
    program: PathBuf,
}

impl System {
    pub fn engine() -> Result<System> {
        Ok(System { name: "quorate".into(), program: std::env::current_exe()? })
    }

    /// Returns the engine's member in another build of this benchmark.
    pub fn other_build(program: PathBuf) -> System {
        System { name: "other-build".into(), program }
    }

    /// Builds the member of another library.
    pub fn peer(name: &str) -> Result<System> {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR"));
        let target = Path::new(env!("CARGO_TARGET_TMPDIR"));

        let (mut build, program) = if is_dragonboat(name) {
            let (mut go, program) = (Command::new("go"), target.join("dragonboat-member"));
            go.args(["build", "-o"]).arg(&program).current_dir(sources.join("dragonboat"));
            (go, program)
        } else {
            let (mut cargo, target) = (Command::new(env!("CARGO")), target.join("rust-members"));
            cargo.args(["build", "--release", "--locked", "--target-dir"]).arg(&target);
            // The bindings would otherwise compile their own RocksDB.
            if std::env::var_os("ROCKSDB_LIB_DIR").is_none() {
                cargo.env("ROCKSDB_LIB_DIR", "/usr/lib");
            }
            cargo.current_dir(sources.join("rust"));
            (cargo, target.join("release/rust-members"))
        };

        if !build.status().is_ok_and(|status| status.success()) {
            return Err(format!("{build:?} has failed; choose another `--peer`").into());
        }
        Ok(System { name: name.into(), program })
    }
}

pub fn is_dragonboat(name: &str) -> bool {
    matches!(name, "pebble" | "tan")
}

/// Three member processes. Dropping the cluster kills them and removes their data.
pub struct Cluster {
    members: Vec<(Child, BufReader<ChildStdout>)>,
    commands: Vec<Command>,
    dir: PathBuf,
    /// Numbers of acknowledged and failed commands in all loads so far.
    pub acknowledged: u64,
    pub failed: u64,
}

impl Cluster {
    /// Starts the members, with each of the environment's `variables` that is true.
    pub fn start(
        system: &System,
        groups: u64,
        variables: &[(&str, bool)],
        parent: &Path,
    ) -> Result<Cluster> {
        let dir = parent.join(format!("engine-bench-{}", std::process::id()));
        std::fs::create_dir_all(&dir)?;
        let mut cluster =
            Cluster { members: Vec::new(), commands: Vec::new(), dir, acknowledged: 0, failed: 0 };

        let mut addresses = Vec::new();
        for listener in [(); 3].map(|()| TcpListener::bind("127.0.0.1:0")) {
            addresses.push(listener?.local_addr()?.to_string());
        }

        for index in 0..3 {
            let mut command = Command::new(&system.program);
            command.arg(&system.name).arg(cluster.dir.join(index.to_string()));
            command.args([groups.to_string(), index.to_string()]).args(&addresses);
            for &(name, is_set) in variables {
                command.env_remove(name).envs(is_set.then_some((name, "1")));
            }
            cluster.commands.push(command);
        }
        cluster.restart()?;
        Ok(cluster)
    }

    /// Kills any members that run, and starts them on their data directories.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        for command in &mut self.commands {
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let output = BufReader::new(child.stdout.take().expect("it is piped"));
            self.members.push((child, output));
        }
        self.replies::<1>().map(drop)
    }

    fn kill(&mut self) {
        // All are killed first, so that none reports the end of another.
        for (child, _) in &mut self.members {
            let _ = child.kill();
        }
        for (mut child, _) in self.members.drain(..) {
            let _ = child.wait();
        }
    }

    /// Sends each member its line, and only then waits for the replies.
    pub fn ask<const N: usize>(&mut self, line: impl Fn(usize) -> String) -> Result<Vec<[u64; N]>> {
        for (index, (child, _)) in self.members.iter_mut().enumerate() {
            writeln!(child.stdin.as_mut().expect("it is piped"), "{}", line(index))?;
        }
        self.replies()
    }

    fn replies<const N: usize>(&mut self) -> Result<Vec<[u64; N]>> {
        let mut replies = Vec::new();
        for (_, output) in &mut self.members {
            let mut line = String::new();
            output.read_line(&mut line)?;
            let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
            replies.push(numbers.try_into().map_err(|_| format!("a member failed: {line:?}"))?);
        }
        Ok(replies)
    }

    /// Returns the CPU time that the members have used, or `None` on a system without `/proc`.
    pub fn cpu_us(&self) -> Option<u64> {
        let mut ticks = 0;
        for (child, _) in &self.members {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).ok()?;
            let (_, after_name) = stat.rsplit_once(") ")?;
            for user_or_system in after_name.split(' ').skip(11).take(2) {
                ticks += user_or_system.parse::<u64>().ok()?;
            }
        }
        Some(ticks * CLOCK_TICK_US)
    }

    /// Returns the bytes that the members have written for the disk, or `None` on a system without `/proc`.
    pub fn written_bytes(&self) -> Option<u64> {
        let of_member = |(child, _): &(Child, _)| {
            let io = std::fs::read_to_string(format!("/proc/{}/io", child.id())).ok()?;
            io.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse::<u64>().ok()
        };
        self.members.iter().map(of_member).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
