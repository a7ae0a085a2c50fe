//! Tables of etcdctl and etcdutl command lines to test. The keys `a/01` to `a/12` exist, `{key}` is
//! a new key, `{open}` and `{locked}` are servers without and with auth, and `snapshot` is a file
//! in the working directory.
//!
//! Words are separated by spaces. `␣` is a space within a word, `''` is an empty word, and
//! `ETCDCTL_X=y` sets an environment variable. Text after ` < ` is standard input. The prefix `3.7`
//! marks a line that needs that release, and the prefix `?` (after any `3.7`) marks a line whose
//! output is not compared.

use super::prng;

pub struct Line {
    pub tool: &'static str,
    pub words: Vec<String>,
    pub input: String,
    pub compares_output: bool,
    /// The oldest etcd release to compare with, as a minor version: 6 means etcd 3.6 and later.
    pub since: u32,
}

const CTL: &[&str] = &[
    // Flags in different positions, and repeated flags.
    "-w json get a/01 -w simple",
    "get a/01 -w json -w simple",
    "--consistency s get a/01",
    "--consistency=s get a/01",
    "--prefix get a/",
    "--prefix=true get a/",
    "--prefix a/1 get",
    "get a/ --prefix --prefix=false",
    "get --prefix true a/",
    "get a/ --prefix --limit=x --limit=1",
    "--hex member --hex=false list",
    "3.7 --cluster=true endpoint hashkv --rev 2",
    "? endpoint --cluster health",
    "get -- a/01",
    "-- get a/01",
    "put {key} -- -1",
    "put {key} -1",
    "put -- {key} --",
    "put {key} -",
    "put {key} ''",
    "put {key} a b",
    "put {key}{ff} {ff}",
    "get -prefix a/",
    "get a/ --pre",
    "get a/ --PREFIX",
    "GET a/01",
    // Abbreviated command names, and commands that only print help.
    "g a/01",
    "mem l",
    "t < \nget a/01\n\n\n",
    "? h",
    "? u l",
    "d a",
    "? --hex",
    "? member --hex",
    "? --help get",
    "? get a/01 -h",
    "? help member list",
    "? member unknown",
    "3.7 ? options",
    "? completion bash --no-descriptions",
    // Different ways to write a flag's value.
    "get a/01 -wsimple",
    "get a/01 -w=simple",
    "get a/01 -w SIMPLE",
    "txn -iwsimple < \nget a/01\n\n\n",
    "txn -i=false < \nget a/01\n\n\n",
    "get a/ --prefix=T --keys-only=0",
    "get a/ --prefix=yes",
    "get a/ --prefix=",
    "get a/ --prefix --limit 0x3",
    "get a/ --prefix --limit 010",
    "get a/ --prefix --limit 1_0",
    "get a/ --prefix --limit -1",
    "get a/ --prefix --limit +2",
    "get a/ --prefix --limit 1e1",
    "get a/ --prefix --rev -1",
    "get a/ --prefix --order descend --sort-by value",
    "3.7 get a/ --prefix --max-mod-rev -1",
    "3.7 get a/ --prefix --stream",
    "3.7 get a/ --prefix --stream --limit 3 --keys-only",
    "3.7 get nothing --stream",
    "3.7 get a/ --prefix --stream --sort-by value",
    "get a/01 a/03 a/09",
    "get a/01 --insecure-transport=1 --insecure-discovery=F",
    "get a/01 --insecure-skip-tls-verify",
    "get a/01 --keepalive-time 0 --keepalive-timeout 0",
    "get a/01 --dial-timeout 0",
    "get a/01 --dial-timeout -1s",
    "get a/01 --command-timeout 0",
    "get a/01 --command-timeout 5",
    "get a/01 --command-timeout 1m0.5s",
    "get a/01 --user '' --password '' --discovery-srv ''",
    "get a/01 --cacert ''",
    "3.7 get a/01 --max-request-bytes 0x1000 --auth-jwt-token ''",
    "ETCDCTL_HEX=t get a/01",
    "ETCDCTL_HEX= ETCDCTL_API=3 get a/01",
    "ETCDCTL_HEX=maybe get a/01",
    "ETCDCTL_HEX=true get a/01 --hex=false",
    // More positional arguments than the command takes.
    "member list extra",
    "? endpoint health --cluster true",
    "? lease list extra",
    "? version extra",
    "alarm list extra",
    "user list extra",
    "del a b c",
    "? defrag --data-dir ''",
    // Different ways to write `--endpoints`.
    "get a/01 --endpoints {open}",
    "get a/01 --endpoints http://{open}/",
    "get a/01 --endpoints HTTP://{open}/v3?a#b",
    "get a/01 --endpoints http://user:password@{open}",
    "get a/01 --endpoints :{port}",
    "get a/01 --endpoints localhost:{port}",
    "get a/01 --endpoints [::1]:{port}",
    "get a/01 --endpoints http://[::1]:{port}",
    "get a/01 --endpoints unix://socket:0",
    "get a/01 --endpoints unix:socket:0",
    "get a/01 --endpoints unix://./socket:0",
    "get a/01 --endpoints unix://{dir}/socket:0",
    "get a/01 --endpoints unix:{dir}/socket:0",
    "get a/01 --endpoints ␣{open}␣,␣{open}",
    "get a/01 --endpoints {open},",
    "get a/01 --endpoints \"{open}\",\"{open}\"",
    "get a/01 --endpoints unix://missing --endpoints {open}",
    "--endpoints {open} get a/01 --endpoints unix://missing",
    "ETCDCTL_ENDPOINTS=unix://missing,␣{open} get a/01",
    "get a/01 --command-timeout 300ms --endpoints tcp://{open}",
    // Standard input.
    "put {key} < a\nb\n",
    "put {key} < ",
    "--endpoints {locked} --user root get a/01 < secret\n",
    "--endpoints {locked} --user root get a/01 < secret\r\n",
    "--endpoints {locked} --user root get a/01 < secret",
    "--endpoints {locked} --user root get a/01 < wrong\n",
    "--endpoints {locked} --user root txn < secret\n\nget a/01\n\n\n",
    "--endpoints {locked} --user root:secret --password '' get a/01",
    "--endpoints {locked} --user nobody --user root --password secret get a/01",
    "user add {key} < a\na\n",
    "user add {key} < a\nb\n",
    "user add {key} --interactive=F < a\n",
    "user add {key} --new-user-password -a",
    "txn < \r\nput {key} a\r\n\r\n\r\n",
    "txn < \nput {key} a\n",
    "txn < value(`a/01`) = `19`\n\nput {key} yes\n\nput {key} no\n\n",
    "txn < mod(\"a/01\") > \"0\" ignored\n\nput {key} \"\\xff\\n\"\n\n\n",
    "txn < mod(\"a/01\") >= \"0\"\n\n\n\n",
    "txn < \np {key} 'a b'\n--limit 1 get a/ --prefix --limit 2\n\n\n",
    "txn < \nput {key} \"open\n\n\n",
    "txn < \nput {key} a\u{a0}b\n\n\n",
    "txn < \nput {key} {\"a\":1}\n\n\n",
    "lock --ttl 0x10 name{port} -- echo -n held",
    "? snapshot save --command-timeout 1m out",
    "snapshot status snapshot",
];

const UTL: &[&str] = &[
    "snapshot status snapshot",
    "-w json snapshot -w simple status snapshot",
    "sn st snapshot",
    "? v",
    "snapshot status",
    "snapshot status snapshot extra",
    "3.7 ? --timeout 1s snapshot status snapshot",
    "3.7 hashkv snapshot --rev 0x5",
    "3.7 --rev 5 hashkv snapshot",
    "3.7 ? snapshot restore snapshot",
    "? --data-dir a snapshot restore snapshot --data-dir b",
    "? snapshot restore snapshot --data-dir '' --wal-dir ''",
    "? snapshot restore snapshot --data-dir a{ff}",
    "? snapshot restore snapshot --data-dir d --skip-hash-check=1",
    "? snapshot restore snapshot --data-dir d --skip-hash-check true",
    "? snapshot restore snapshot --data-dir d --name a",
    "? snapshot restore snapshot --data-dir d --name a --initial-cluster a=http://localhost:2380",
    "? snapshot restore snapshot --data-dir d --initial-cluster-token ''",
    "? snapshot restore snapshot --data-dir d --bump-revision 10_000_000_000 --mark-compacted=t",
    "? snapshot restore snapshot --data-dir d --bump-revision 1",
];

/// Alternative spellings and values of each flag. `generated` inserts them at random positions in a
/// `get` command.
const FLAGS: &[&[&str]] = &[
    &["--limit 2", "--limit=0b11", "--limit -1"],
    &["--order DESCEND", "--order=ascend"],
    &["--consistency s", "--consistency=l"],
    &["--keys-only=true", "--keys-only=F"],
    &["--hex", "--hex=0"],
    &["-w simple", "-wsimple", "--write-out=simple"],
    &["--rev 0x8", "--rev=0"],
];

fn generated() -> Vec<String> {
    let mut prng = prng();
    let mut pick = |count: usize| prng.below(count as u64) as usize;
    let line = |_| {
        let mut words = vec!["get", "a/", "--prefix"];
        for _ in 0..=pick(6) {
            let spellings = FLAGS[pick(FLAGS.len())];
            words.insert(pick(words.len() + 1), spellings[pick(spellings.len())]);
        }
        words.join(" ")
    };
    (0..40).map(line).collect()
}

fn parse(tool: &'static str, text: &str) -> (String, Line) {
    let (since, rest) = text.strip_prefix("3.7 ").map_or((5, text), |rest| (7, rest));
    let compares_output = !rest.starts_with("? ");
    let rest = rest.trim_start_matches("? ");
    let (words, input) = rest.split_once(" < ").unwrap_or((rest, ""));
    let words = words.split(' ').map(|word| word.replace("''", "").replace('␣', " ")).collect();
    let name = format!("{tool} {};", rest.replace('\n', "\\n").replace('\r', "\\r"));
    (name, Line { tool, words, input: input.into(), compares_output, since })
}

pub fn forms() -> Vec<(String, Line)> {
    let mut forms: Vec<_> = CTL.iter().map(|text| parse("etcdctl", text)).collect();
    forms.extend(generated().iter().map(|text| parse("etcdctl", text)));
    forms.extend(UTL.iter().map(|text| parse("etcdutl", text)));
    forms
}
