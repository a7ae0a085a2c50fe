//! Who did it, who is doing it, and undo: the commands for an incident, on real members.

mod clients;
mod history;
mod operators;

use crate::pages::run_page;
use quorate_requires::requires;

/// More shell functions. `secure` enables auth, and creates the keyspace `shop` with the user `app`.
const SHELL: &str = r#"
    admin() { ctl --user root:pw "$@"; }
    shop() { admin --keyspace root@shop "$@"; }
    app() { ctl --keyspace shop --user app:secret "$@"; }
    tenant() { ctl --keyspace shop --user root:tenant "$@"; }
    lacks() { local text=$1; shift; "$@" >output 2>&1; cat output; if grep -q -- "$text" output; then exit 1; fi; }
    now() { date -u +%FT%T.%3NZ; sleep 0.01; }
    secure() {
      eventually grep -q 'raised the cluster version' log
      ctl user add root:pw; ctl user grant-role root root; ctl auth enable
      admin keyspace create shop "$@"
      shop user passwd root --interactive=false <<<tenant
      shop user add app:secret; shop role add app; shop user grant-role app app
      shop role grant-permission app readwrite cfg/ --prefix
    }
"#;

fn script(name: &str, net: &str, commands: &str) {
    crate::continuous::script(name, net, &format!("{SHELL}{commands}"));
}

#[requires(quorate, etcdctl)]
#[test]
fn the_manuals_procedures_work() {
    run_page("operate/incidents.md", "127.3.200");
}
