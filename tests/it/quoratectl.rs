//! Compares `quoratectl` with etcdctl 3.5: both run the same commands against their own
//! single-member cluster, and must give the same output, errors and exit codes. Differences in
//! etcdctl 3.6 are noted below.

use crate::harness::{Cluster, CommandOutput, etcd_server, tools};
use quorate_requires::requires;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// One command per line. Text after `<` is the command's stdin, with `;` for a newline.
const COMMANDS: &str = r#"
put foo bar
put foo bar2 --prev-kv
put foo bar3 --prev-kv -w json
put foo --ignore-value
put typed < from;standard;input
get foo
get foo -w json
get foo -w fields
get foo --hex
get foo --keys-only
get foo -w table
get foo --count-only
get foo --count-only -w fields
get foo --print-value-only
get nothing
get nothing -w json
put a/1 x
put a/2 äöü
put a/3 <&>
get a/ --prefix -w json
get a/ --prefix -w fields
get a/ --prefix --order=DESCEND --sort-by=KEY --limit=2
get --from-key a/2
get a/1 a/3
get '' --prefix=true --keys-only
get a/ --prefix=false
del a/1 --prev-kv
del a/ --prefix -w json
del nothing -w fields
txn < mod("k") = "0";;put k v;get k;;get k;;
txn -w json < mod("k") = "0";val("k") > "a";;put k v;del k;;get k;del k --prev-kv;;
txn -w fields < ver("k") < "9";;put k v2;;;
txn < nonsense;;
txn < mod("k") = "0";;nonsense;;
lease grant 100 -w fields
lease grant x
lease revoke 123
lease timetolive 123
lease timetolive 123 -w json
lease keep-alive --once 123
lock name -- sh -c exit\ 3
member list
member list -w table
member list -w json
member remove 123
member remove xyz
member promote 123
member update 123
member add x
member add x http://a:1
move-leader 123
move-leader xyz
endpoint health -w fields
endpoint health -w json
alarm list
alarm disarm
compaction 3
compaction 3
compaction x
get foo --rev=1
watch foo --rev=1
user add u1:pw
user add u1:pw
user list
user list -w fields
user get u1
user get u2
role add r1
role add r1 -w json
role grant-permission r1 read a b
role grant-permission r1 readwrite p/ --prefix
role grant-permission r1 write z --from-key
role grant-permission r1 read k
role grant-permission r1 see k
role get r1
role get r1 -w json
role get r1 -w fields
role revoke-permission r1 a b
role revoke-permission r1 z --from-key
role revoke-permission r1 k
user grant-role u1 r1
user get u1 --detail
user revoke-role u1 r1
role list -w fields
user delete u1
role delete r1
auth status
auth status -w json
auth enable
user add root:pw
auth enable
get foo
--user=root:bad get foo
--user=root:pw get foo
--user=root:pw auth disable
get
put
put x --lease=y
del
get foo --order=up
get foo --sort-by=size
get foo -w xml
get foo --prefix --from-key
get foo --consistency=x
"#;

/// Splits a line of `COMMANDS` into arguments, handling `\ ` and `''` as a shell would.
fn words(line: &str) -> Vec<String> {
    let words = line.replace("\\ ", "\u{0}");
    words.split_whitespace().map(|word| word.replace('\u{0}', " ").replace("''", "")).collect()
}

fn run(program: &Path, endpoint: &str, line: &str) -> CommandOutput {
    let (args, input) = line.split_once(" < ").unwrap_or((line, ""));
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoint}")).args(words(args));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    // Ignore a write error, because a command that reads no input may have exited already.
    let _ = child.stdin.take().expect("piped").write_all(input.replace(';', "\n").as_bytes());
    let out = child.wait_with_output().expect("it ends");
    CommandOutput {
        code: out.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&out.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&out.stderr).into_owned(),
    }
}

/// Splits output into words, drops table borders, and masks the IDs, ports and durations that vary
/// between runs.
fn normalize(text: &str) -> Vec<String> {
    let drawn = |c: char| "+-|┌┐└┘├┤┬┴┼─│".contains(c) || c.is_whitespace();
    let word = |word: &str| {
        let is_id = |part: &str| {
            part.len() > 9 && part.chars().all(|c| c.is_ascii_hexdigit())
                || part.len() == 5 && part.chars().all(|c| c.is_ascii_digit())
        };
        let is_time = word.trim_end_matches(['"', ',', '}', ']']).ends_with("ms");
        let parts = word.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
        let shown = parts.map(|part| {
            let bare = part.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
            if is_id(bare) { part.replace(bare, "ID") } else { part.to_string() }
        });
        if is_time { "TIME".to_string() } else { shown.collect() }
    };
    // Drop two kinds of line: etcdctl's JSON log lines, which quoratectl does not print, and a
    // revision of 0, which etcdctl omits since 3.6.
    let lines = text.lines().filter(|line| !line.starts_with("{\"level\""));
    let lines = lines.filter(|line| *line != "\"Revision\" : 0");
    lines.flat_map(|line| line.split(drawn).filter(|part| !part.is_empty()).map(word)).collect()
}

#[requires(quorate, etcd)]
#[test]
fn output_matches_etcdctl() {
    let etcd = etcd_server();
    let [stock, ours] = ["stock", "ours"].map(|name| Cluster::start(name, 1, &[]));
    let [etcdctl, quoratectl] = [etcd.with_file_name("etcdctl"), tools().join("quoratectl")];
    for line in COMMANDS.lines().filter(|line| !line.is_empty()) {
        let theirs = run(&etcdctl, &stock.endpoints(), line);
        let mine = run(&quoratectl, &ours.endpoints(), line);
        let seen = |ran: &CommandOutput| (ran.code, normalize(&ran.stdout), normalize(&ran.stderr));
        assert_eq!(seen(&mine), seen(&theirs), "{line}\n{mine:?}\n{theirs:?}");
    }
}

/// A watch continues on another member when its own member dies, without losing or repeating
/// events.
#[requires(quorate)]
#[test]
fn a_watch_goes_on_at_another_member() {
    let mut cluster = Cluster::start("watch-on", 3, &[]);
    let out = cluster.dir.path().join("out");
    let file = std::fs::File::create(&out).expect("created");
    let ctl = tools().join("quoratectl");
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let mut watch = Command::new(&ctl);
    let mut watch =
        watch.args([&endpoints, "watch", "w", "--rev=1"]).stdout(file).spawn().expect("runs");
    let put_and_await = |value: &str| {
        let put = Command::new(&ctl).args([&endpoints, "put", "w", value]).status();
        assert!(put.expect("it runs").success());
        for attempt in 0.. {
            if std::fs::read_to_string(&out).is_ok_and(|text| text.contains(value)) {
                break;
            }
            assert!(attempt < 200, "event {value} has not come");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    // The tool retries only once its first stream has been opened.
    put_and_await("first");
    for down in 0..3 {
        cluster.members[down].kill();
        put_and_await(&format!("v{down}"));
        cluster.members[down].start();
        cluster.wait_ready();
    }
    let text = std::fs::read_to_string(&out).expect("read");
    assert_eq!(text, "PUT\nw\nfirst\nPUT\nw\nv0\nPUT\nw\nv1\nPUT\nw\nv2\n", "each once");
    watch.kill().and_then(|()| watch.wait()).expect("it ends");
}
