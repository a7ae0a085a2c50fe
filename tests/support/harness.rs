//! Test harness that runs members as real processes on loopback, and `etcdctl` against them.
//!
//! `QUORATE_TEST_SERVER=/path/to/etcd` runs the same tests against another server. Use it to
//! confirm that the output and errors that the tests expect are really etcd's.

use crate::process::{Process, Signal};
use crate::wait::{self, Wait};
use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
#[cfg(feature = "server")]
use tonic::transport::{Channel, Endpoint};

pub use crate::wait::WAIT_TIMEOUT;

/// A temporary directory that is removed on drop. If the test fails, it is kept for inspection.
pub struct TempDir(pub PathBuf);

impl TempDir {
    pub fn new(name: &str) -> TempDir {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let path = std::env::temp_dir().join(format!(
            "quorate-it-{}-{}-{name}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        ));
        std::fs::create_dir_all(&path).expect("the temporary folder takes a directory");
        TempDir(path)
    }
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("kept for a look: {}", self.0.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

/// Returns the `quorate` binary that Cargo built for the running test or benchmark.
pub fn quorate() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| match std::env::var_os("CARGO_BIN_EXE_quorate") {
        Some(path) => path.into(),
        // The test was started without Cargo, from `target/PROFILE/deps/`.
        None => {
            let test = std::env::current_exe().expect("the test's own path");
            test.parent().expect("the test is in a directory").with_file_name("quorate")
        }
    })
}

/// Returns a directory beside the binary, for files that are kept between runs.
pub(crate) fn cache_directory() -> PathBuf {
    quorate().with_file_name("tmp")
}

pub fn server_binary() -> PathBuf {
    match std::env::var_os("QUORATE_TEST_SERVER") {
        Some(path) => PathBuf::from(path),
        None => quorate().to_path_buf(),
    }
}

/// Returns a directory of symlinks to the binary, named `quorate`, `quoratectl` and `quorateutl`.
pub fn tools() -> &'static Path {
    static DIR: OnceLock<PathBuf> = OnceLock::new();
    DIR.get_or_init(|| {
        let dir = cache_directory().join("tools");
        std::fs::create_dir_all(&dir).expect("made");
        for name in ["quorate", "quoratectl", "quorateutl"] {
            let _ = std::fs::remove_file(dir.join(name));
            std::os::unix::fs::symlink(quorate(), dir.join(name)).expect("linked");
        }
        dir
    })
}

/// Returns whether the tests run against Quorate, rather than against `QUORATE_TEST_SERVER`. This is
/// for single steps that differ. To skip a whole test, use `#[requires(quorate)]`.
pub fn is_quorate() -> bool {
    std::env::var_os("QUORATE_TEST_SERVER").is_none()
}

/// Returns a port that was free a moment ago. The port is below the kernel's ephemeral range, so
/// that no outgoing connection takes it in the meantime. To avoid collisions between test
/// processes, the search starts at a port derived from the process ID.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let slice = 12_000 + (std::process::id() % 160) * 100;
    for _ in 0..2_000 {
        let port = slice + NEXT.fetch_add(1, Ordering::Relaxed) % 2_000;
        let Ok(port) = u16::try_from(port) else { continue };
        if crate::ports::probe(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).is_ok() {
            return port;
        }
    }
    panic!("no free port on 127.0.0.1");
}

/// Returns a single-threaded Tokio runtime, for tests that are not async themselves.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// Returns a gRPC channel to `host:port`. It connects on first use, and reconnects after the server
/// was down.
#[cfg(feature = "server")]
pub fn channel(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("our own address");
    endpoint.connect_timeout(Duration::from_secs(2)).connect_lazy()
}

/// A member's launch configuration, and its process while it runs. Dropping it kills the process.
pub struct Member {
    pub binary: PathBuf,
    /// A command that executes the binary, such as `nsenter` with its options. Usually empty.
    pub wrapper: Vec<String>,
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    pub data_dir: PathBuf,
    pub log: PathBuf,
    /// Limit on the process's open files. `None` inherits the limit of the test process.
    pub files_max: Option<u32>,
    /// The complete environment of the process. `None` inherits that of the test process.
    pub env: Option<Vec<(&'static str, String)>>,
    pub args: Vec<String>,
    process: Option<Process>,
}

impl Member {
    /// Configures a member whose data directory and log file are in `dir`. `ports` is the client
    /// port and the peer port.
    pub fn new(
        dir: &Path,
        name: &str,
        ports: (u16, u16),
        initial_cluster: &str,
        state: &str,
        extra: &[&str],
    ) -> Member {
        let (client, peer) = ports;
        let data_dir = dir.join(format!("{name}.data"));
        let mut args: Vec<String> = [
            "--name",
            name,
            "--data-dir",
            &data_dir.display().to_string(),
            "--listen-client-urls",
            &format!("http://127.0.0.1:{client}"),
            "--advertise-client-urls",
            &format!("http://127.0.0.1:{client}"),
            "--listen-peer-urls",
            &format!("http://127.0.0.1:{peer}"),
            "--initial-advertise-peer-urls",
            &format!("http://127.0.0.1:{peer}"),
            "--initial-cluster",
            initial_cluster,
            "--initial-cluster-token",
            "it",
            "--initial-cluster-state",
            state,
        ]
        .iter()
        .map(ToString::to_string)
        .collect();
        args.extend(extra.iter().map(ToString::to_string));
        Member {
            binary: server_binary(),
            wrapper: Vec::new(),
            log: dir.join(format!("{name}.log")),
            name: name.to_string(),
            client_port: client,
            peer_port: peer,
            data_dir,
            files_max: None,
            env: None,
            args,
            process: None,
        }
    }

    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }
    /// Returns this member's `name=URL` entry for `--initial-cluster`.
    pub fn initial(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }
    /// Replaces the value of a flag for the next start.
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        let at = self.args.iter().position(|arg| arg == flag).expect("a flag of `Member::new`");
        self.args[at + 1] = value.to_string();
    }
    /// Sets the listen and advertised peer URL for the next start.
    pub fn set_peer_url(&mut self, url: &str) {
        self.set_flag("--listen-peer-urls", url);
        self.set_flag("--initial-advertise-peer-urls", url);
    }
    /// Appends an argument to the command line of later starts.
    pub fn add_flag(&mut self, flag: &str) {
        self.args.push(flag.to_string());
    }
    /// Waits up to `limit` for the process to exit. Returns `None` if it is still running.
    pub fn exits_within(&mut self, limit: Duration) -> Option<ExitStatus> {
        let status = self.process.as_mut().expect("the member runs").exits_within(limit)?;
        self.process = None;
        Some(status)
    }
    /// Waits for the process to exit, and panics if that takes longer than `limit`.
    pub fn wait_for_exit(&mut self, limit: Duration) -> ExitStatus {
        self.exits_within(limit).unwrap_or_else(|| {
            panic!("{} did not end within {limit:?}\n{}", self.name, self.log_text())
        })
    }
    pub fn client(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }
    pub fn ctl(&self) -> Etcdctl {
        Etcdctl { endpoints: self.client() }
    }
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the member runs").pid()
    }
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "{} runs already", self.name);

        // Each wrapper replaces itself with the next program, so the process ID is the server's.
        let mut words: Vec<OsString> = self.wrapper.iter().map(OsString::from).collect();
        if let Some(max) = self.files_max {
            let script = format!("ulimit -n {max} && exec \"$0\" \"$@\"");
            words.extend(["sh", "-c", &script].map(OsString::from));
        }
        let binary = std::fs::canonicalize(&self.binary).unwrap_or_else(|_| self.binary.clone());
        words.push(binary.into());

        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(&self.args);
        if let Some(env) = &self.env {
            command.env_clear().envs(env.iter().map(|(name, value)| (name, value)));
        }

        // Run in the test's directory, so that files written to default paths end up there.
        command.current_dir(self.log.parent().expect("the log is in a folder"));
        self.process = Some(Process::spawn_logged(&mut command, &self.log));
    }
    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        self.process = None;
    }
    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("the member runs").signal(signal);
    }
    /// Sends SIGTERM without waiting for the process to exit.
    pub fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }
    /// Sends SIGTERM and waits. Returns the exit status and how long the shutdown took.
    pub fn terminate(&mut self) -> (ExitStatus, Duration) {
        let begun = Instant::now();
        self.send_sigterm();
        (self.wait_for_exit(Duration::from_secs(20)), begun.elapsed())
    }
    pub fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
    /// Waits until one line of the member's log output contains all of `parts`.
    #[track_caller]
    pub fn wait_for_log(&self, parts: &[&str]) {
        let is_it = |line: &str| parts.iter().all(|part| line.contains(part));
        wait::until(&format!("a line with {parts:?}"), || {
            let log = self.log_text();
            wait::require(log.lines().any(is_it), || log)
        });
    }
    /// Waits until the member serves linearizable reads, as reported by `/health`.
    pub fn wait_until_serving(&self) {
        wait_serving(&self.client(), WAIT_TIMEOUT)
            .unwrap_or_else(|text| panic!("{}: {text}\n{}", self.name, self.log_text()));
    }
}

/// A cluster of real processes on loopback.
pub struct Cluster {
    pub members: Vec<Member>,
    pub dir: TempDir,
}

impl Cluster {
    /// Starts `count` members with `extra` flags and waits until each answers a linearizable
    /// read.
    pub fn start(name: &str, count: usize, extra: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(name, count, extra);
        for member in &mut cluster.members {
            member.start();
        }
        cluster.wait_ready();
        cluster
    }

    /// Starts one member with a named keyspace. Also returns the address of that keyspace's own
    /// client port.
    pub fn with_keyspace(name: &str, extra: &[&str]) -> (Cluster, String) {
        let address = format!("127.0.0.1:{}", free_port());
        let listen = format!("inner=http://{address}");
        // Without `--keyspace-domain`, a named keyspace's member list would have no client URLs.
        let own = ["--listen-keyspace-urls", &listen, "--keyspace-domain", "kv.test"];
        let flags = [extra, &own].concat();
        let cluster = Cluster::start(name, 1, &flags);
        let create = r#"{"name":"inner"}"#;
        let made = http(&cluster.members[0].client(), "POST", "/v3/keyspace/create", create);
        assert!(matches!(made, Ok((200, _))), "{made:?}");
        (cluster, address)
    }

    pub fn prepare(name: &str, count: usize, extra: &[&str]) -> Cluster {
        let dir = TempDir::new(name);
        let ports: Vec<(u16, u16)> = (0..count).map(|_| (free_port(), free_port())).collect();
        let initial: Vec<String> = ports
            .iter()
            .enumerate()
            .map(|(at, (_, peer))| format!("m{}=http://127.0.0.1:{peer}", at + 1))
            .collect();
        let members = ports
            .iter()
            .enumerate()
            .map(|(at, &ports)| {
                let name = format!("m{}", at + 1);
                Member::new(dir.path(), &name, ports, &initial.join(","), "new", extra)
            })
            .collect();
        Cluster { members, dir }
    }

    pub fn endpoints(&self) -> String {
        self.members.iter().map(Member::client).collect::<Vec<_>>().join(",")
    }

    /// Waits until every running member answers a linearizable read.
    pub fn wait_ready(&self) {
        self.members.iter().filter(|m| m.is_running()).for_each(Member::wait_until_serving);
    }
}

/// Waits until `/health` answers 200.
pub fn wait_serving(address: &str, limit: Duration) -> Result<(), String> {
    Wait::within(limit).every_ms(20).try_until(|| match http_get(address, "/health") {
        Ok((200, _)) => Ok(()),
        other => Err(format!("{address} does not serve: {other:?}")),
    })
}

pub fn http_get(address: &str, path: &str) -> Result<(u16, String), String> {
    http(address, "GET", path, "")
}

/// Sends one HTTP/1.1 request, and returns the status and the body.
pub fn http(address: &str, method: &str, path: &str, json: &str) -> Result<(u16, String), String> {
    let mut socket = std::net::TcpStream::connect(address).map_err(|e| e.to_string())?;
    socket.set_read_timeout(Some(Duration::from_secs(10))).map_err(|e| e.to_string())?;
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{json}",
        json.len()
    );
    socket.write_all(request.as_bytes()).map_err(|e| e.to_string())?;
    let mut text = String::new();
    socket.read_to_string(&mut text).map_err(|e| e.to_string())?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| format!("not HTTP: {text:?}"))?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| format!("no status: {head:?}"))?;
    let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Ok((status, if is_chunked { decode_chunked(body)? } else { body.to_string() }))
}

fn decode_chunked(mut rest: &str) -> Result<String, String> {
    let mut body = String::new();
    loop {
        let (size, after) = rest.split_once("\r\n").ok_or("a chunk without a size")?;
        let size = usize::from_str_radix(size.trim(), 16).map_err(|e| e.to_string())?;
        if size == 0 {
            return Ok(body);
        }
        body.push_str(after.get(..size).ok_or("a chunk cut short")?);
        rest = after.get(size + 2..).ok_or("a chunk without an end")?;
    }
}

/// The output and exit code of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    pub stdout: String,
    pub stderr: String,
    pub code: i32,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> CommandOutput {
        CommandOutput {
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            code: output.status.code().unwrap_or(-1),
        }
    }
}

impl CommandOutput {
    /// Asserts that the command failed and that its stderr contains `text`.
    #[track_caller]
    pub fn fails(&self, text: &str) {
        assert_ne!(self.code, 0, "{self:?}");
        assert!(self.stderr.contains(text), "expected {text:?}, got {self:?}");
    }
}

/// Returns the path of the etcd binary in `QUORATE_ETCD`. The test needs `#[requires(etcd)]`.
pub fn etcd_server() -> PathBuf {
    std::env::var_os("QUORATE_ETCD")
        .expect("QUORATE_ETCD names an etcd (benches/get-etcd.sh)")
        .into()
}

/// Returns the etcdctl to run: `QUORATE_ETCDCTL` if set, otherwise the one on the `PATH`.
fn etcdctl_binary() -> OsString {
    std::env::var_os("QUORATE_ETCDCTL").unwrap_or_else(|| "etcdctl".into())
}

pub struct Etcdctl {
    pub endpoints: String,
}

impl Etcdctl {
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(etcdctl_binary());
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(&self.endpoints).args(args);
        command
    }
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        self.run_with_input(args, "")
    }
    pub fn run_with_input(&self, args: &[&str], input: &str) -> CommandOutput {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("etcdctl starts");
        child
            .stdin
            .take()
            .expect("stdin is piped")
            .write_all(input.as_bytes())
            .expect("etcdctl reads its input");
        child.wait_with_output().expect("etcdctl ends").into()
    }
    /// Runs etcdctl, asserts that it succeeds, and returns its stdout.
    pub fn ok(&self, args: &[&str]) -> String {
        let ran = self.run(args);
        assert!(ran.code == 0, "etcdctl {args:?} failed: {ran:?}");
        ran.stdout
    }
}

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("tests/support is in it")
}
