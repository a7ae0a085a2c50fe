//! Usage examples for `--help` and the man pages. A test checks that every example parses.

use clap::Command;

/// Example command lines for `quorate ctl`, one per line. An example of a subcommand is shown both
/// in that subcommand's help and in its parent command's help.
pub const CTL: &str = "\
get config/ --prefix --keys-only
get greeting --rev=7
get greeting --at=15m
get /registry/pods/default/web --as yaml
put greeting hello
put config/app < app.json
del config/ --prefix
txn --interactive
compaction 1000 --physical
watch config/ --prefix --rev=7
watch greeting -- ./reload.sh
lease grant 60
lease revoke 694d77aa9e38260f
lease timetolive 694d77aa9e38260f --keys
lease list
lease keep-alive 694d77aa9e38260f
member list -w table
member add m4 --learner --peer-urls=https://10.0.0.4:2380
member promote 8e9e05c52164694d
member replace m3 --peer-urls=https://10.0.0.3:2380
member update 8e9e05c52164694d --peer-urls=https://10.0.0.5:2380
member remove m3
move-leader 8e9e05c52164694d
endpoint health --cluster
endpoint status --cluster -w table
endpoint hashkv --cluster
alarm list
alarm disarm
defrag --cluster
scrub --cluster
downgrade validate 3.5
downgrade enable 3.5
downgrade cancel
snapshot save backup.db
snapshot status backup.db -w table
snapshot restore backup.db --data-dir=restored
auth enable
auth disable --user root
auth status
user add app
user grant-role app writer
user revoke-role app writer
user get app --detail
user passwd app
user list
user delete app
role add writer
role grant-permission writer readwrite config/ --prefix
role revoke-permission writer config/ --prefix
role get writer
role list
role delete writer
lock nightly -- ./job.sh
elect scheduler host-1
elect scheduler --listen
keyspace create team-7 --quota=2GiB --replicas=3 --enable-auth
keyspace list
keyspace quota team-7 4GiB
keyspace limit team-7 --requests-per-second=500 --bytes-per-second=20MB --history=1h
keyspace export team-7 team-7.db
keyspace restore team-8 team-7.db
keyspace clone team-7 staging --rev=1000
keyspace suspend team-7
keyspace resume team-7
keyspace delete staging --now
keyspace placement
keyspace place team-7 --replicas=5
keyspace place team-7 --members=m1,m2,m3
keyspace members
keyspace zone m1 rack-a
keyspace drain m1
make-mirror 10.1.0.1:2379 --prefix=config/
check perf --load=m
check datascale --auto-compact
top --interval=5s
top --once -w json
diagnose --report=report.gz
diagnose -w json
upgrade status
upgrade finalize
migrate check --source-endpoints=10.1.0.1:2379,10.1.0.2:2379,10.1.0.3:2379
migrate start --source-endpoints=https://10.1.0.1:2379 --source-cacert=ca.crt --source-user=root
migrate start --source-endpoints=10.1.0.1:2379 --all-keyspaces
migrate status --wait
migrate forward
migrate switch
migrate abort
migrate promote --all-keyspaces
migrate promote --source-lost --last-revision=52310
migrate stop
migrate finish
du /registry/ --depth=1
history config/app --full
history config/ --prefix --since=1h
history config/ --prefix --from-backup=/mnt/backups
revert config/ --to=2026-12-17T21:24:40Z
revert --undo=1234 --yes
revert config/ --to=2h --from-backup=/mnt/backups
audit --since=1h
audit --all-keyspaces --follow --cursor=audit.cursor
client list --top=10
client list --sum --sort=watches
client disconnect user app
client limit address 10.0.0.7 --requests-per-second=100
client limit address 10.0.0.7 --remove
completion bash > quoratectl.bash";

pub const UTL: &str = "\
verify /var/lib/quorate/default
salvage salvaged.db --data-dir=/var/lib/quorate/default
discard-damaged-entries --data-dir=/var/lib/quorate/default
defrag --data-dir=/var/lib/quorate/default
migrate --data-dir=/var/lib/quorate/default --target-version=3.6
snapshot status backup.db -w table
snapshot restore backup.db --data-dir=restored
snapshot restore /mnt/backups --data-dir=restored --to-time=2026-12-17T21:24:40Z
snapshot save backup.db --data-dir=/var/lib/quorate/default
backup run /mnt/backups --endpoints=10.0.0.1:2379
backup list /mnt/backups
backup verify /mnt/backups --to-time=2026-12-17T21:24:40Z
hashkv backup.db --rev=1000
completion bash > quorateutl.bash";

/// Adds the examples in `all` to the help of the matching subcommands of `tool`.
pub fn add_examples(tool: Command, all: &str) -> Command {
    let name = tool.get_name().to_string();
    add_to_subcommands(tool, &name, "", &all.lines().collect::<Vec<_>>())
}

fn add_to_subcommands(command: Command, tool: &str, path: &str, lines: &[&str]) -> Command {
    command.mut_subcommands(|one| {
        let path = format!("{path}{} ", one.get_name());
        let bare = path.trim_end();
        let mut lines = lines.to_vec();
        lines.retain(|line| *line == bare || line.starts_with(&path));

        let own: String = lines.iter().map(|line| format!("\n  {tool} {line}")).collect();
        let one = if own.is_empty() { one } else { one.after_help(format!("Examples:{own}")) };
        add_to_subcommands(one, tool, &path, &lines)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ctl, utl};

    fn missing(command: &Command) -> Vec<String> {
        let shown = command.get_subcommands().filter(|one| !one.is_hide_set());
        let of = |one: &Command| match one.get_after_help() {
            Some(_) => missing(one),
            None => vec![one.get_name().to_string()],
        };
        shown.flat_map(of).collect()
    }

    #[test]
    fn every_command_has_one_and_each_can_be_typed() {
        for (tool, all) in [(ctl::command(), CTL), (utl::command(), UTL)] {
            assert_eq!(missing(&tool), ["version"]);
            for line in all.lines() {
                let words = line.split(' ').take_while(|word| !["<", ">"].contains(word));
                let read = tool.clone().try_get_matches_from(["tool"].into_iter().chain(words));
                assert!(read.is_ok(), "{line}: {read:?}");
            }
        }
    }
}
