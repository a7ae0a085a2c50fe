//! Tests that the migrations which earlier releases began continue, with their stored credentials.

use super::disk::{HOLD, read};
use super::fixture::{Fixture, Gateway, start, tool};
use crate::harness::Member;
use serde_json::json;

/// The standby has this URL in its state.
const SOURCE_URL: &str = "http://127.3.90.2:2379";

fn ctl(member: &Member, keyspace: &str, args: &[&str]) -> String {
    let common =
        ["ctl", "--endpoints", &member.client(), "--keyspace", keyspace, "--command-timeout=60s"];
    tool(&[&common, args].concat())
}

#[test]
fn released_migrations_continue_in_their_phases() {
    continue_in_their_phases("0ecce281", 3);
    continue_in_their_phases("21e25368", 4);
    continue_in_their_phases("1b4d005d", 5);
}

fn continue_in_their_phases(commit: &str, version: u32) {
    // Another run of the tests may be listening at the source's URL.
    let lock = std::fs::File::create(std::env::temp_dir().join("quorate-compat-source.lock"));
    let lock = lock.expect("a lock file");
    lock.lock().expect("the lock");

    let fixture = Fixture::unpack(commit);
    read(&fixture.path("standby"), version);
    let mut source = fixture.member("source", &[HOLD]);
    source.set_flag("--listen-client-urls", &format!("http://{},{SOURCE_URL}", source.client()));
    start(&mut source);
    let mut standby = fixture.member("standby", &[HOLD]);
    standby.start();
    standby.wait_until_serving();

    for keyspace in ["following", "forwarding"] {
        ctl(&standby, keyspace, &["migrate", "status", "--wait"]);
    }
    for keyspace in ["following", "forwarding", "stopped", "primary"] {
        let request = json!({"keyspace": keyspace});
        let status = Gateway::new(&standby).send("", "", "migration/status", &request);
        assert_eq!(status["phase"], keyspace.to_uppercase(), "{status}");
        let content = |member| ctl(member, keyspace, &["get", "1/", "--prefix", "--consistency=s"]);
        assert_eq!(content(&standby), content(&source));
    }
    for (keyspace, writer, reader) in [
        ("following", &source, &standby),
        ("forwarding", &standby, &source),
        ("primary", &standby, &standby),
    ] {
        ctl(writer, keyspace, &["put", "new", "value"]);
        assert_eq!(ctl(reader, keyspace, &["get", "new"]), "new\nvalue\n", "{keyspace}");
    }
    standby.terminate();
    read(&standby.data_dir, version);
}
