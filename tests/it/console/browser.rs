//! Controls Chromium or Firefox through the WebDriver API.

use crate::diagnostics::verdict::{IGNORED, Verdict};
use crate::harness::{WAIT_TIMEOUT, free_port};
use crate::http_client::HttpClient;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_test_support::wait;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// A headless browser.
pub struct Browser {
    driver: Child,
    web: HttpClient,
    session: String,
}

impl Browser {
    pub fn open() -> Browser {
        let names = "--host-resolver-rules=MAP *.test 127.0.0.1";
        let args = ["--headless", "--no-sandbox", "--disable-gpu", "--window-size=1280,900", names];
        Browser::start("chromedriver", json!({ "goog:chromeOptions": { "args": args } }))
    }

    /// Opens Firefox with the certificates in the directory `profile`.
    pub fn firefox(profile: &Path) -> Browser {
        let prefs = json!({
            "network.dns.localDomains": "shop.kv.test",
            "security.default_personal_cert": "Select Automatically",
            "remote.prefs.recommended": true,
        });
        let options = json!({ "args": ["-headless", "-profile", profile], "prefs": prefs });
        let capabilities = json!({ "moz:firefoxOptions": options, "acceptInsecureCerts": true });
        let start = || Browser::start("geckodriver", capabilities.clone());

        // The driver allows Firefox a minute, which its first start on a busy machine can exceed.
        std::panic::catch_unwind(start).unwrap_or_else(|_| start())
    }

    fn start(program: &str, capabilities: Value) -> Browser {
        let port = free_port();
        let mut driver = Command::new(program);
        driver.arg(format!("--port={port}")).stdout(Stdio::null()).stderr(Stdio::null());
        let driver = driver.process_group(0).spawn().expect(program);

        let web =
            HttpClient::new(&format!("127.0.0.1:{port}")).with("Content-Type", "application/json");
        let mut browser = Browser { driver, web, session: String::new() };
        wait::until(program, || std::net::TcpStream::connect(&browser.web.address).is_ok());

        let answer =
            browser.request("", &json!({ "capabilities": { "alwaysMatch": capabilities } }));
        browser.session = format!("/{}", answer["sessionId"].as_str().expect("a session"));
        browser
    }

    pub fn request(&self, path: &str, body: &Value) -> Value {
        let path = format!("/session{}{path}", self.session);
        let answer = self.web.request("POST", &path, &body.to_string());
        assert_eq!(answer.status, 200, "{path}: {}", answer.body);
        answer.json()["value"].clone()
    }

    pub fn run(&self, script: &str, args: &[&str]) -> Value {
        self.request("/execute/sync", &json!({ "script": script, "args": args }))
    }

    pub fn go(&self, url: &str) {
        self.request("/url", &json!({ "url": url }));
    }

    pub fn text(&self) -> String {
        let text = self.run("return document.body.innerText", &[]);
        text.as_str().expect("text").to_string()
    }

    /// Waits until the page's text contains all of `texts`.
    pub fn shows(&self, texts: &[&str]) {
        wait::until(&format!("the page shows {texts:?}"), || {
            let text = self.text();
            wait::require(texts.iter().all(|part| text.contains(part)), || text)
        });
    }

    /// Waits for a link or a button labelled `name`, and clicks it.
    pub fn click(&self, name: &str) {
        let script = "const all = [...document.querySelectorAll('a, button, summary')].filter((one) => !one.disabled && one.checkVisibility());
                      const one = all.find((one) => one.innerText.trim().toLowerCase() === arguments[0].toLowerCase());
                      one?.click(); return !!one;";
        wait::until(name, || self.run(script, &[name]) == true);
    }

    pub fn fill(&self, selector: &str, value: &str) {
        let script = "const one = document.querySelector(arguments[0]);
                      if (one) { one.value = arguments[1]; for (const kind of ['input', 'change']) one.dispatchEvent(new Event(kind, { bubbles: true })); }
                      return !!one;";
        wait::until(selector, || self.run(script, &[selector, value]) == true);
    }

    /// Waits until the page lists the same problems and remedies as `diagnose`.
    pub fn agrees_with(&self, diagnose: impl Fn() -> Verdict) {
        let script = "return [...document.querySelectorAll('.wrong li')]
                      .filter((it) => !arguments[0].split(' ').includes(it.dataset.kind))
                      .map((it) => it.innerText.trim())";
        let begun = Instant::now();
        loop {
            let (shown, verdict) = (self.run(script, &[IGNORED]), diagnose());
            let shown = shown.as_array().expect("a list");
            let is_same = |(shown, [kind, problem, remedy]): (&Value, &[String; 3])| {
                // A browser does not tell the page why a connection has failed.
                let start = problem.split_once(": ").filter(|_| kind == "unreachable");
                let shown = shown.as_str().expect("text");
                let plain = |text: &str| text.replace('`', "");
                shown.starts_with(&plain(start.map_or(problem.as_str(), |it| it.0)))
                    && shown.contains(&plain(remedy))
            };
            if shown.len() == verdict.problems.len()
                && shown.iter().zip(&verdict.problems).all(is_same)
            {
                return;
            }
            assert!(begun.elapsed() < WAIT_TIMEOUT, "{shown:#?}\n{verdict:#?}");
        }
    }

    pub fn log_in(&self, name: &str, password: &str) {
        self.fill("input[name=name]", name);
        self.fill("input[name=password]", password);
        self.run("document.querySelector('form.sign-in button').click()", &[]);
        self.lacks("Log in to the keyspace");
    }

    /// Waits until the page does not show `text`.
    pub fn lacks(&self, text: &str) {
        wait::until(&format!("the page lacks {text:?}"), || {
            let shown = self.text();
            wait::require(!shown.contains(text), || shown)
        });
    }

    /// Opens the console at `address`, as a new visitor.
    pub fn visit(&self, address: &str, place: &str) {
        self.go(&format!("http://{address}/console/style.css"));
        self.run("sessionStorage.clear()", &[]);
        self.go(&format!("http://{address}/console{place}"));
    }

    /// Clicks a button twice with the mouse, and returns once any resulting dialog would accept an answer.
    pub fn double_click(&self, name: &str, pause_ms: u64) {
        let script = "return [...document.querySelectorAll('button')].find((one) => one.innerText === arguments[0])";
        let button = wait::until(name, || Some(self.run(script, &[name])).filter(Value::is_object));
        self.request("/execute/sync", &json!({ "script": "arguments[0].scrollIntoView({block: 'center'})", "args": [button] }));

        let (down, up) = (
            json!({ "type": "pointerDown", "button": 0 }),
            json!({ "type": "pointerUp", "button": 0 }),
        );
        let pause = |duration: u64| json!({ "type": "pause", "duration": duration });
        let steps = json!([{ "type": "pointerMove", "origin": button, "x": 0, "y": 0 }, down, up, pause(pause_ms), down, up, pause(800)]);
        self.request(
            "/actions",
            &json!({ "actions": [{ "type": "pointer", "id": "mouse", "actions": steps }] }),
        );
    }

    /// Types `text`, in which a tab and a line feed stand for those keys.
    pub fn press(&self, text: &str) {
        let keys = text.replace('\t', "\u{e004}").replace('\n', "\u{e006}");
        let steps = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        self.request("/actions", &json!({ "actions": [{ "type": "key", "id": "keys", "actions": Vec::from_iter(steps) }] }));
    }

    /// Presses Tab until the element with the text `name` has the focus, and then Enter.
    pub fn reach_by_keyboard(&self, name: &str) {
        let script = "return document.activeElement.innerText.trim().toLowerCase() === arguments[0].toLowerCase()";
        wait::until(name, || {
            self.press("\t");
            self.run(script, &[name]) == true
        });
        self.press("\n");
    }

    /// Returns the commands that the page shows, once there are `count`.
    pub fn commands(&self, count: usize) -> Vec<String> {
        let script = "return [...document.querySelectorAll('.command')].map((it) => it.innerText)";
        let shown = || serde_json::from_value::<Vec<String>>(self.run(script, &[])).expect("texts");
        wait::until("the commands", || Some(shown()).filter(|all| all.len() == count))
    }

    /// Saves a snapshot from the backups tab, and returns the file that the page offers for download.
    pub fn download_snapshot(&self) -> String {
        self.download_with("Save a snapshot")
    }

    pub fn download_with(&self, button: &str) -> String {
        self.run(
            "window.saved = null;
             HTMLAnchorElement.prototype.click = function () {
               this.download ? (window.file = this.download) : HTMLElement.prototype.click.call(this);
             };
             URL.createObjectURL = (blob) => (blob.text().then((text) => (window.saved = text)), '#');",
            &[],
        );
        self.click(button);
        wait::until("the download", || self.run("return window.saved !== null", &[]) == true);
        let saved = self.run("return `${file} ${saved.replace(/[^ -~]+/g, ' ')}`", &[]);
        saved.as_str().expect("text").to_string()
    }

    /// Writes `NAME.png` into the directory that `QUORATE_SCREENSHOTS` names, if it is set.
    pub fn screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("QUORATE_SCREENSHOTS") else { return };
        let answer =
            self.web.request("GET", &format!("/session{}/screenshot", self.session), "").json();
        let png =
            BASE64_STANDARD.decode(answer["value"].as_str().expect("an image")).expect("base64");
        std::fs::write(Path::new(&dir).join(format!("{name}.png")), png)
            .expect("the directory exists");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Deleting the session closes the browser.
        if !self.session.is_empty() && !std::thread::panicking() {
            self.web.request("DELETE", &format!("/session{}", self.session), "");
        }
        // After a failed test, the browser is still running in the driver's process group.
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        let _ = self.driver.wait();
    }
}
