//! Other web pages in the browser cannot use a member, while the console works at each of its addresses.
//! The browser resolves every name under `.test` to the loopback address.

use super::browser::Browser;
use crate::harness::{Cluster, Member, free_port};
use crate::keyspaces::ok;
use quorate_requires::requires;
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

/// Forwards a new port to `member`, and returns it. The path `/page` is an empty page of the port's own,
/// so a name that leads here acts like one that has been rebound to the member.
fn forward_port(member: String) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).expect("a free port");
    let port = listener.local_addr().expect("an address").port();

    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let member = member.clone();
            std::thread::spawn(move || serve(client, &member));
        }
    });
    port
}

fn serve(mut client: TcpStream, member: &str) -> std::io::Result<()> {
    let mut start = [0; 4096];
    let length = client.read(&mut start)?;
    if start.starts_with(b"GET /page ") {
        return client.write_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<p>A page");
    }

    let mut server = TcpStream::connect(member)?;
    server.write_all(&start[..length])?;

    let (mut from_server, mut to_client) = (server.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_server, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });
    std::io::copy(&mut client, &mut server)?;
    server.shutdown(Shutdown::Both)
}

impl Browser {
    /// Returns the status that a script of the open page gets, or 0 if the browser shows it none.
    fn fetch(&self, url: &str, options: &Value) -> u64 {
        let script =
            "return fetch(arguments[0], JSON.parse(arguments[1])).then((it) => it.status, () => 0)";
        self.run(script, &[url, &options.to_string()]).as_u64().expect("a status")
    }
}

#[requires(quorate, chromedriver)]
#[test]
fn a_foreign_page_neither_reads_nor_writes() {
    let browser = Browser::open();
    let mut cluster = Cluster::prepare("foreign-page", 1, &[]);
    let member = &mut cluster.members[0];
    let port = forward_port(member.client());
    member.add_flag(&format!("--cors=http://trusted.test:{port}"));
    member.start();
    member.wait_until_serving();

    let base = format!("http://{}", member.client());
    let put =
        json!({ "method": "POST", "body": r#"{"key":"aw==","value":"dg=="}"#, "mode": "no-cors" });
    let range = json!({ "method": "POST", "body": r#"{"key":"aw=="}"# });

    for host in ["evil.test", "localhost"] {
        browser.go(&format!("http://{host}:{port}/page"));
        browser.fetch(&format!("{base}/v3/kv/put"), &put);
        assert_eq!(browser.fetch(&format!("{base}/v3/kv/range"), &range), 0, "{host}");
        assert_eq!(browser.fetch(&format!("{base}/metrics"), &json!({})), 0, "{host}");
    }

    // After DNS rebinding, the member seems to be the page's own server.
    browser.go(&format!("http://evil.test:{port}/page"));
    let grpc = json!({ "method": "POST", "body": "\0\0\0\0\u{6}\n\u{1}k\u{12}\u{1}v", "headers": { "content-type": "application/grpc-web" } });
    browser.fetch("/etcdserverpb.KV/Put", &grpc);
    assert_eq!(browser.fetch("/v3/kv/put", &put), 421);
    assert_eq!(browser.fetch("/v3/kv/range", &range), 421);
    for path in ["/metrics", "/debug/vars", "/console"] {
        assert_eq!(browser.fetch(path, &json!({})), 421, "{path}");
    }
    assert_eq!(ok(member, &["get", "k"]), "");

    browser.go(&format!("http://trusted.test:{port}/page"));
    assert_eq!(browser.fetch(&format!("{base}/v3/kv/range"), &range), 200);
}

#[requires(quorate, chromedriver)]
#[test]
fn the_console_works_at_each_address_of_its_member() {
    let browser = Browser::open();
    let team = free_port();
    let mut cluster = Cluster::prepare("console-addresses", 3, &["--keyspace-domain=kv.test"]);
    cluster.members[0].add_flag(&format!("--listen-keyspace-urls=team=http://127.0.0.1:{team}"));
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_ready();

    let member = &cluster.members[0];
    ok(member, &["keyspace", "create", "team"]);
    ok(member, &["--keyspace=team", "put", "of-the-team", "v"]);

    let (own, forwarded) = (member.client_port, forward_port(member.client()));
    for address in [format!("localhost:{own}"), format!("127.0.0.1:{forwarded}")] {
        browser.go(&format!("http://{address}/console"));
        browser.shows(&["Healthy", "leader", "follower"]);
        assert!(!browser.text().contains("unreachable"), "{address}: {}", browser.text());
    }

    for address in [format!("team.kv.test:{own}"), format!("localhost:{team}")] {
        browser.go(&format!("http://{address}/console#keys"));
        browser.shows(&["of-the-team"]);
    }
}
