//! Tests what the Helm chart's pods run, and the examples that start a member in a container. The
//! templates need Helm, so `packaging/kubernetes/check-chart.sh` and
//! `tests/kubernetes/nodes/run.sh` test them.

use crate::harness::repository;
use crate::pages::{commands, run_script};
use quorate_requires::requires;

/// Runs the pods' two scripts in turn on one volume, as a rollback or Argo CD can.
const RESTORE_THEN_SERVE: &str = r#"
quorate ctl --endpoints $net.1:2379 snapshot save backup.db
stop 1

export DATA_DIR=$PWD/m1 LOCATION=$PWD/restore.db UNFINISHED_RESTORE=$PWD/unfinished
serve() { sh "$chart/files/server.sh" --version; }
restore_until() {
  POD_UID=$RANDOM sh "$chart/files/restore.sh" --data-dir "$DATA_DIR" >restore.log &
  timeout 60 sh -c 'until grep "$0" restore.log; do sleep 0.1; done' "$1"
  kill $! && wait $!
  rm restore.log
}

restore_until "holds a member's data"
serve

mv m1 m1.before
restore_until "does not exist"
if serve 2>refusal; then exit 1; fi
grep "restore has not finished" refusal

mv backup.db restore.db
restore_until "^restored:"
test ! -e unfinished
serve
"#;

#[requires(quorate, etcdctl)]
#[test]
fn no_empty_member_starts_in_the_place_of_an_unfinished_restore() {
    let chart = repository().join("packaging/kubernetes/chart");
    let cluster = commands("recovery/README.md");
    let script = format!("chart={chart:?}\n{cluster}{RESTORE_THEN_SERVE}");
    run_script("chart", &script, "127.3.97", &[]);
}

#[test]
fn no_example_opens_a_port_on_all_interfaces() {
    for file in [
        "README.md",
        "docs/deploy/helm.md",
        "docs/install.md",
        "docs/deploy/kubernetes.md",
        "docs/operate/monitoring.md",
        "packaging/Dockerfile",
        "packaging/debian/default",
        "packaging/kubernetes/static-pod.yaml",
    ] {
        let text = std::fs::read_to_string(repository().join(file)).expect("the file is there");
        assert!(!text.contains("http://0.0.0.0"), "{file} listens everywhere without TLS");

        let commands = text.lines().filter(|line| line.contains("docker run"));
        for port in commands.flat_map(|line| line.split(" -p ").skip(1)) {
            assert!(port.starts_with("127.0.0.1:"), "{file} publishes {port}");
        }
    }
}
