//! An example that runs as real processes.

use crate::temporary::{PATIENCE, POLL_INTERVAL, TempDir, WAIT, free_address, free_url};
use quorate_test_support::process::Process;
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

/// Returns the command that runs a member with these arguments.
type Launch = Box<dyn Fn(&[String]) -> Command>;

pub struct Service {
    launch: Launch,
    pub addresses: Vec<SocketAddr>,
    urls: Vec<String>,
    /// Declared before `dir`, so that the processes end before their files are removed.
    processes: Vec<Option<Process>>,
    pub dir: TempDir,
}

impl Service {
    pub fn start(name: &str, program: &'static str) -> Service {
        Service::start_with(name, move |arguments| {
            let mut command = Command::new(program);
            command.args(arguments);
            command
        })
    }

    pub fn start_with(name: &str, launch: impl Fn(&[String]) -> Command + 'static) -> Service {
        let (addresses, urls) =
            ([(); 3].map(|()| free_address()).into(), [(); 3].map(|()| free_url()).into());
        let processes = vec![None, None, None];
        let dir = TempDir::new(name);
        let mut service = Service { launch: Box::new(launch), addresses, urls, processes, dir };
        (0..3).for_each(|member| service.spawn(member));
        service
    }

    pub fn spawn(&mut self, member: usize) {
        let dir = self.dir.0.join(member.to_string()).display().to_string();
        let own = [dir, self.addresses[member].to_string(), self.urls[member].clone()];
        let mut command = (self.launch)(&[&own, &self.urls[..3]].concat());
        self.processes[member] = Some(Process::spawn(&mut command));
    }

    pub fn has_exited(&mut self, member: usize) -> bool {
        self.processes[member].as_mut().is_none_or(|process| process.exit_status().is_some())
    }

    pub fn kill(&mut self, member: usize) {
        self.processes[member] = None;
    }

    /// Adds a member with the request `add-member`, starts it, and returns its number.
    pub fn add_member(&mut self) -> usize {
        self.add_member_with("add-member")
    }

    pub fn add_member_with(&mut self, request: &str) -> usize {
        let (member, url) = (self.urls.len(), free_url());
        let reply = self.ask(0, &format!("{request} {url}"));
        assert!(!reply.starts_with("error"), "{reply}");
        self.urls.push(url);
        self.addresses.push(free_address());
        self.processes.push(None);
        // An operator takes a while.
        std::thread::sleep(30 * POLL_INTERVAL);
        self.spawn(member);
        member
    }

    /// Returns the most memory that the member has used, if the system says.
    #[allow(dead_code, reason = "only the test of the SQLite example reports it")]
    pub fn peak_memory(&self, member: usize) -> Option<String> {
        let status = format!("/proc/{}/status", self.processes[member].as_ref()?.pid());
        let status = std::fs::read_to_string(status).ok()?;
        status.lines().find_map(|line| Some(line.strip_prefix("VmHWM:")?.trim().to_owned()))
    }

    pub fn send(&self, member: usize, line: &str) -> std::io::Result<String> {
        let reply = self.begin(member, line)?.next();
        reply.unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into()))
    }

    /// Sends a command line, and does not wait for the reply.
    pub fn begin(&self, member: usize, line: &str) -> std::io::Result<Lines<BufReader<TcpStream>>> {
        let mut stream = TcpStream::connect(self.addresses[member])?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        Ok(BufReader::new(stream).lines())
    }

    /// Sends a command line to a member and returns the reply. Retries while the member is starting
    /// or has no leader.
    pub fn ask(&self, member: usize, line: &str) -> String {
        let is_transient = |reply: &str| {
            ["timed out", "leader", "caught up", "too few members"]
                .iter()
                .any(|cause| reply.contains(cause))
        };
        WAIT.until(line, || match self.send(member, line) {
            Ok(reply) if !is_transient(&reply) => Ok(reply),
            failed => Err(format!("{failed:?}")),
        })
    }
}
