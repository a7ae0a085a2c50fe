//! The list of inputs that Quorate intentionally treats differently from etcd.
//! docs/compatibility.md has the same list as a table.

use super::Outcome;

pub struct Difference {
    /// The category of inputs in which this difference occurs, such as "configuration" or
    /// "certificates". It must match the `area` argument of `compare`.
    area: &'static str,
    /// The difference applies to the inputs whose names contain one of these strings.
    forms: &'static [&'static str],
    /// Whether Quorate accepts the matching inputs.
    is_accepted: bool,
    /// `input`, `etcd` and `quorate` are the cells of the row in docs/compatibility.md.
    pub input: &'static str,
    etcd: &'static str,
    quorate: &'static str,
}

const INTENDED: &[Difference] = &[
    Difference {
        area: "configuration",
        forms: &[
            "flag max-txn-ops=+16;",
            "variable max-txn-ops=+16;",
            "flag max-txn-ops=09;",
            "variable max-txn-ops=09;",
            "--enable-grpc-gateway false",
        ],
        is_accepted: true,
        input: "`+16` for an unsigned number, `09`, `--boolean-flag false`",
        etcd: "refuses",
        quorate: "accepts, as earlier releases did",
    },
    Difference {
        area: "configuration",
        forms: &["max-wals=many;", "--max-txn-ops=x --max"],
        is_accepted: true,
        input: "a malformed value of a flag that has no effect, or that is given again",
        etcd: "refuses",
        quorate: "accepts: the value is not used",
    },
    Difference {
        area: "configuration",
        forms: &[
            "http://a:1,;",
            "= true, ,;",
            "cors=;",
            "cors=https://a.example;",
            "host-whitelist=;",
            "--log-outputs=default,stdout",
        ],
        is_accepted: true,
        input: "an empty element in a list of URLs or feature gates, an empty `cors` or `host-whitelist`, a CORS origin without a port, `default` among several log outputs",
        etcd: "refuses, or serves no HTTP",
        quorate: "accepts: the meaning is clear",
    },
    Difference {
        area: "configuration",
        forms: &[
            "file experimental-watch-progress-notify-interval=",
            "file grpc-keepalive-",
            "-time=-1s;",
            "-duration=-1s;",
            "file watch-progress-notify-interval=10ms;",
            "file max-txn-ops=;",
            "file enable-grpc-gateway=",
            "file name=123;",
            "file auto-compaction-retention=",
            "file logger=;",
            "'false'",
            "'16'",
            "log-outputs: stdout",
        ],
        is_accepted: true,
        input: "in a file, a value of another YAML type: a duration as text, a number in quotes, a number as a name, a list as text",
        etcd: "refuses",
        quorate: "reads it as it reads the flag",
    },
    Difference {
        area: "configuration",
        forms: &["&a.b", "# \\u{1b}"],
        is_accepted: true,
        input: "YAML 1.2 syntax, control characters in a comment",
        etcd: "refuses",
        quorate: "accepts in a file of up to 128 KiB, as earlier releases did",
    },
    Difference {
        area: "configuration",
        forms: &["file name=null;"],
        is_accepted: true,
        input: "no `initial-cluster`, the default `name` and another peer URL",
        etcd: "refuses",
        quorate: "starts a cluster of one at that URL",
    },
    Difference {
        area: "configuration",
        forms: &["file initial-cluster=;"],
        is_accepted: true,
        input: "an empty string in a file",
        etcd: "sets the value to empty",
        quorate: "leaves the default, except for `initial-cluster-token`",
    },
    Difference {
        area: "configuration",
        forms: &["http://user@a:1;", "http://a:65536;"],
        is_accepted: false,
        input: "a URL with a user name, or with a port above 65535",
        etcd: "accepts",
        quorate: "refuses: it would publish a credential, or an address that nobody can dial",
    },
    Difference {
        area: "configuration",
        forms: &["--cert-file=missing"],
        is_accepted: false,
        input: "a certificate without its key, and no `https` URL",
        etcd: "serves without TLS",
        quorate: "refuses: TLS was probably intended",
    },
    Difference {
        area: "configuration",
        forms: &["flag auth-token=;"],
        is_accepted: false,
        input: "`--auth-token=`",
        etcd: "issues no tokens",
        quorate: "refuses: use `simple` or `jwt`",
    },
    Difference {
        area: "command lines",
        forms: &["--prefix=yes", "--command-timeout 5;"],
        is_accepted: true,
        input: "`yes` for a boolean, a timeout without a unit",
        etcd: "refuses",
        quorate: "accepts, as earlier releases did",
    },
    Difference {
        area: "command lines",
        forms: &["ETCDCTL_HEX=true get"],
        is_accepted: true,
        input: "a flag and its variable together",
        etcd: "refuses",
        quorate: "uses the flag",
    },
    Difference {
        area: "command lines",
        forms: &["ETCDCTL_HEX=maybe"],
        is_accepted: false,
        input: "a malformed value in an `ETCDCTL_*` variable",
        etcd: "ignores the error",
        quorate: "refuses: the command would run with another setting",
    },
    Difference {
        area: "command lines",
        forms: &["member unknown", "etcdctl -- get"],
        is_accepted: false,
        input: "an unknown subcommand, or a command after `--`",
        etcd: "prints help and exits with 0",
        quorate: "exits with 1: nothing was done",
    },
    Difference {
        area: "commands",
        forms: &["etcdctl migrate;", "etcdutl backup;", "etcdutl check;"],
        is_accepted: false,
        input: "etcdctl 3.4's `migrate`, etcdutl 3.5's `backup --backup-dir` and `check v2store`",
        etcd: "works on the v2 store",
        quorate: "absent: there is no v2 store; `quorate utl snapshot save` backs up a stopped member",
    },
    Difference {
        area: "certificates",
        forms: &["key P-224", "key RSA-768"],
        is_accepted: false,
        input: "a P-224 key, or an RSA key below 1,024 bits",
        etcd: "accepts P-224; 3.5 accepts the RSA key",
        quorate: "refuses: too weak",
    },
    Difference {
        area: "key files",
        forms: &["key RSA-768"],
        is_accepted: false,
        input: "an RSA server key below 1,024 bits",
        etcd: "3.5 starts",
        quorate: "does not start: too weak",
    },
    Difference {
        area: "key files",
        forms: &["CA file without certificates"],
        is_accepted: false,
        input: "a trusted CA file without certificates",
        etcd: "starts and refuses every client",
        quorate: "does not start, so that the mistake is found at once",
    },
    Difference {
        area: "key files",
        forms: &["CA file with a private key"],
        is_accepted: true,
        input: "a trusted CA file that also has a key",
        etcd: "does not start",
        quorate: "ignores the key",
    },
    Difference {
        area: "TLS options",
        forms: &["-cipher ECDHE-ECDSA-AES128-SHA"],
        is_accepted: true,
        input: "a client whose TLS 1.2 suites all use CBC",
        etcd: "accepts TLS 1.2",
        quorate: "accepts only TLS 1.3: CBC is too weak",
    },
    Difference {
        area: "TLS options",
        forms: &["=TLS_AES_128_GCM_SHA256", "WITH_CHACHA20_POLY1305"],
        is_accepted: true,
        input: "`--cipher-suites` without an ECDHE AES-128-GCM suite",
        etcd: "exits: Go's HTTP/2 server requires one",
        quorate: "serves with the named suites and with TLS 1.3",
    },
    Difference {
        area: "TLS options",
        forms: &["-sigalgs ECDSA+SHA384"],
        is_accepted: false,
        input: "a TLS 1.2 client that does not offer the hash that belongs to the server's curve",
        etcd: "signs with another hash",
        quorate: "refuses, as TLS 1.3 does",
    },
    Difference {
        area: "JWT keys",
        forms: &["not a pair"],
        is_accepted: false,
        input: "`pub-key` and `priv-key` that are not a pair",
        etcd: "3.5 ignores `pub-key`; 3.7 does not start",
        quorate: "does not start",
    },
    Difference {
        area: "JWT keys",
        forms: &["key that cannot sign", "ttl of zero", "negative ttl"],
        is_accepted: false,
        input: "a key that cannot sign with the method, or a `ttl` that is not positive",
        etcd: "starts, and no login works",
        quorate: "does not start, so that the mistake is found at once",
    },
    Difference {
        area: "JWT keys",
        forms: &["weak key", "zero bytes"],
        is_accepted: false,
        input: "an RSA key below 1,024 bits, or a secret of zero bytes only",
        etcd: "accepts the secret; 3.5 accepts the key",
        quorate: "does not start: tokens could be forged",
    },
    Difference {
        area: "JWT keys",
        forms: &["trailing comma"],
        is_accepted: true,
        input: "a trailing comma in `--auth-token`",
        etcd: "does not start",
        quorate: "ignores the comma",
    },
];

pub fn of(area: &str) -> impl Iterator<Item = &'static Difference> {
    INTENDED.iter().filter(move |difference| difference.area == area)
}

pub fn find(area: &str, form: &str, quorate: &Outcome) -> Option<&'static Difference> {
    of(area).find(|difference| {
        difference.is_accepted == matches!(quorate, Outcome::Accepted(_))
            && difference.forms.iter().any(|part| form.contains(part))
    })
}

#[test]
fn the_documentation_has_the_same_list() {
    let page = include_str!("../../../docs/compatibility.md");
    let (_, section) =
        page.split_once("\n## Inputs that are treated differently\n").expect("a heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let documented: Vec<&str> = section.lines().filter(|it| it.starts_with('|')).skip(2).collect();
    let row =
        |it: &Difference| format!("| {} | {} | {} | {} |", it.area, it.input, it.etcd, it.quorate);
    let listed: Vec<String> = INTENDED.iter().map(row).collect();
    assert!(documented == listed, "the table's rows must be:\n{}", listed.join("\n"));
}
