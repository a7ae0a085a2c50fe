//! Unpacks and replays the archives in tests/compat/data/. Each holds the files that an earlier
//! release wrote, and requests with that release's responses. tests/compat/record/data.py describes
//! their content.

use crate::harness::{CommandOutput, Member, TempDir, WAIT_TIMEOUT, free_port, server_binary};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// The server flags with which earlier releases wrote the archives in tests/compat/data/.
pub const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--cache-bytes=1048576"];

pub struct Fixture(TempDir);

impl Fixture {
    pub fn unpack(commit: &str) -> Fixture {
        let dir = TempDir::new(&format!("compat-{commit}"));
        let mut tar = Command::new("tar");
        tar.arg("-xzf")
            .arg(super::path(&format!("data/{commit}.tar.gz")))
            .arg("-C")
            .arg(dir.path());
        assert!(tar.status().expect("tar starts").success(), "cannot unpack {commit}");
        Fixture(dir)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Configures a member to run on the fixture's data directory `directory`, without starting it.
    pub fn member(&self, directory: &str, flags: &[&str]) -> Member {
        let ports = (free_port(), free_port());
        let cluster = format!("m1=http://127.0.0.1:{}", ports.1);
        let flags = [&FLAGS, flags].concat();
        let mut member = Member::new(self.0.path(), "m1", ports, &cluster, "new", &flags);
        member.data_dir = self.path(directory);
        member.set_flag("--data-dir", &self.path(directory).display().to_string());
        member
    }

    /// Sends the requests recorded in `file` to `member`, and asserts that the responses match the
    /// recorded ones.
    pub fn replay(&self, file: &str, member: &Member) {
        let text = std::fs::read_to_string(self.path(file)).expect(file);
        let steps: Vec<Value> = serde_json::from_str(&text).expect("JSON");
        assert!(steps.len() > 20, "{file} has only {} requests", steps.len());
        let mut gateway = Gateway::new(member);
        for (number, step) in steps.iter().enumerate() {
            let begun = Instant::now();
            loop {
                let field = |name: &str| step[name].as_str().expect(name);
                let response =
                    gateway.send(field("keyspace"), field("user"), field("path"), &step["request"]);
                if is_expected(step, &response) {
                    break;
                }
                assert!(
                    step["repeat"] == true && begun.elapsed() < WAIT_TIMEOUT,
                    "request {number} of {file}:\n{:.3000}\ngot\n{:.3000}\n{}",
                    step.to_string(),
                    response.to_string(),
                    member.log_text()
                );
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

fn is_expected(step: &Value, response: &Value) -> bool {
    let Some(expected) = step["response"].as_object() else {
        return response["code"] == step["code"];
    };
    // `contains` allows extra fields in the response, so also compare the number of fields. JSON
    // omits empty fields, so an extra field would mean that a formerly empty field now has a value.
    let is_exact = response.as_object().is_some_and(|it| it.len() == expected.len());
    response.get("code").is_none()
        && contains(response, &step["response"])
        && (is_exact || step["partial"] == true)
}

/// Returns whether the JSON value `actual` matches `expected`. An object in `actual` may have extra
/// fields. The exception is an etcd key-value pair (an object with a `key` field), which must match
/// exactly.
fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) if !fields.contains_key("key") => {
            fields.iter().all(|(name, value)| contains(&actual[name], value))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len()
                && actual.iter().zip(expected).all(|(a, e)| contains(a, e))
        }
        _ => actual == expected,
    }
}

/// A client of one member's JSON gateway.
pub struct Gateway {
    address: String,
    /// Auth tokens, by keyspace and user.
    tokens: BTreeMap<(String, String), String>,
}

impl Gateway {
    pub fn new(member: &Member) -> Gateway {
        Gateway { address: member.client(), tokens: BTreeMap::new() }
    }

    /// Sends a request and returns the response, which has a `code` if the request failed. An empty
    /// `keyspace` selects the default one, and an empty `user` sends no token.
    pub fn send(&mut self, keyspace: &str, user: &str, path: &str, request: &Value) -> Value {
        let mut headers = String::new();
        if !keyspace.is_empty() {
            headers += &format!("Grpc-Metadata-Quorate-Keyspace: {keyspace}\r\n");
        }
        let key = (keyspace.to_string(), user.to_string());
        if !user.is_empty() && !self.tokens.contains_key(&key) {
            let credentials = json!({"name": user, "password": format!("{user}-password")});
            let response = self.send(keyspace, "", "auth/authenticate", &credentials);
            let Some(token) = response["token"].as_str() else { return response };
            self.tokens.insert(key.clone(), token.to_string());
        }
        if let Some(token) = self.tokens.get(&key) {
            headers += &format!("Authorization: {token}\r\n");
        }
        if path == "auth/disable" {
            self.tokens.clear();
        }
        let response = self.post(path, &headers, &request.to_string());
        response
            .unwrap_or_else(|error| json!({"code": "no response", "message": error.to_string()}))
    }

    /// Repeats a request as root in the default keyspace until it succeeds.
    pub fn until_ok(&mut self, path: &str, request: &Value) -> Value {
        let begun = Instant::now();
        loop {
            let response = self.send("", "root", path, request);
            if response.get("code").is_none() {
                return response;
            }
            assert!(begun.elapsed() < WAIT_TIMEOUT, "{path} {request}: {response}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn post(&self, path: &str, headers: &str, body: &str) -> std::io::Result<Value> {
        let mut socket = std::net::TcpStream::connect(&self.address)?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        // Use HTTP/1.0, so that the response is not chunked.
        let (host, length) = (&self.address, body.len());
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        socket.write_all(request.as_bytes())?;
        let mut text = String::new();
        socket.read_to_string(&mut text)?;
        Ok(serde_json::from_str(text.split_once("\r\n\r\n").unwrap_or_default().1)?)
    }
}

/// Starts a member and waits until it serves. It does not poll `/health`, which always fails
/// because the fixtures have an active alarm.
pub fn start(member: &mut Member) {
    member.start();
    let (begun, mut gateway) = (Instant::now(), Gateway::new(member));
    loop {
        // Auth is enabled in every fixture, so a serving member refuses this anonymous read with
        // "user name is empty".
        let response = gateway.send("", "", "kv/range", &json!({"key": "eA=="}));
        if response["message"] == "etcdserver: user name is empty" {
            return;
        }
        let has_ended = member.exits_within(Duration::from_millis(20)).is_some();
        assert!(!has_ended && begun.elapsed() < WAIT_TIMEOUT, "{response}\n{}", member.log_text());
    }
}

/// Runs `quorate ARGS` and requires success.
#[track_caller]
pub fn tool(args: &[&str]) -> String {
    let ran: CommandOutput =
        Command::new(server_binary()).args(args).output().expect("it starts").into();
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}");
    ran.stdout
}
