//! Every command that the console shows works as it stands.

use super::browser::Browser;
use super::faults::run;
use crate::harness::{Cluster, repository, tools};
use crate::http_client::{HttpClient, b64};
use quorate_requires::requires;
use serde_json::json;
use std::collections::BTreeSet;
use std::process::Command;

fn flags(command: &str) -> BTreeSet<&str> {
    command.split_whitespace().filter(|word| word.starts_with("--")).collect()
}

#[requires(quorate, chromedriver)]
#[test]
fn each_command_runs() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-commands", 1, &["--bcrypt-cost=4"]);
    let member = &cluster.members[0];
    let execute = |commands: &str| {
        let path = format!("{}:{}", tools().display(), std::env::var("PATH").unwrap());
        let mut bash = Command::new("bash");
        bash.args(["-ec", commands]).env("PATH", path).current_dir(cluster.dir.path());
        let output = bash.output().expect("bash runs");
        assert!(output.status.success(), "{commands}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let shown_at = |place, count| {
        browser.visit(&member.client(), place);
        browser.commands(count)
    };
    let backup = cluster.dir.path().join("backup.db").display().to_string();

    execute(&shown_at("#keyspaces", 1)[0]);
    run(member, &format!("keyspace export team-1 {backup}"));
    execute(&shown_at("?keyspace=team-1#backups", 1)[0]);

    run(member, &format!("snapshot save {backup}"));
    let [restore, back_up] = &shown_at("#backups", 2)[..] else { unreachable!("there are two") };
    execute(restore);
    execute(&format!("{back_up} --once"));

    let manual =
        std::fs::read_to_string(repository().join("docs/recovery/from-a-backup.md")).unwrap();
    let in_manual =
        manual.split("```").find(|block| block.contains("utl snapshot restore")).unwrap();
    assert_eq!(flags(restore), flags(in_manual));

    let object = "k8s\0\n\x0f\n\x02v1\x12\tConfigMap\x12\0";
    let put = json!({ "key": b64("it's\n$HOME"), "value": b64(object) });
    HttpClient::new(&member.client()).ok("/v3/kv/put", &put.to_string());
    assert!(execute(&shown_at("#keys/?it's%0a$HOME", 1)[0]).contains("ConfigMap"));

    // Without a terminal, the password comes from standard input.
    execute(&shown_at("#users", 1)[0].replace(" add root", " add root --interactive=false <<<pw"));
    assert!(run(member, "auth status").contains("true"));

    // Nobody has logged in to the default keyspace.
    let restore = &shown_at("?keyspace=team-1#backups", 1)[0];
    assert!(restore.contains(" --user=root keyspace restore "), "{restore}");
}
