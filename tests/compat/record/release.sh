#!/usr/bin/env bash
# Records the interfaces of a release with that release's own code: interfaces/COMMIT.txt, and its
# wire/vN.txt. From cluster version 3 on, it also records data/COMMIT-engine.tar.gz.
#
#   release.sh 8451ed1|9d62c21|07511a45|0ecce281|21e25368|1b4d005d
set -euo pipefail
commit=${1:?usage: release.sh COMMIT}
record=$(cd "$(dirname "$0")" && pwd)
binary=$(QUORATE_OLD_PROFILE=dev "$record/build.sh" "$commit")
old=${binary%/bin/*}
export CARGO_TARGET_DIR=$old/target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false PYTHONDONTWRITEBYTECODE=1 LC_ALL=C
cd "$old/src/$commit"
# Cargo cannot tell the commits in the target directory apart, except by the age of their files.
find . -name lib.rs -exec touch {} +

if [ "$commit" = 8451ed1 ]; then
  program=src/bin/record.rs flags=src/cli/flags.rs
  imports='use quorate::cli::{self, flags};'
  problems='false' descriptors='include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"))'
else
  program=cli/src/bin/record.rs
  # Up to 0.5.0, the releases share other names of their types.
  codec=$record/codec.rs
  if git -C "$record" merge-base --is-ancestor "$commit" 1b4d005d; then
    codec=$PWD/recording_codec.rs
    git -C "$record" show 1b4d005d:tests/compat/record/codec.rs >"$codec"
  fi
  imports="use quorate_cli as cli; #[path = \"$codec\"] mod codec; #[path = \"$record/tags.rs\"] mod tags;"
  problems='!typed.problems.is_empty()' descriptors=quorate::api::proto::DESCRIPTORS
  wire='if std::env::args().any(|it| it == "tags") { return tags::print(); }'
  if [ "$commit" = 9d62c21 ]; then
    version=1 flags=cli/src/table.rs
    imports+=" use cli::flags; #[path = \"$record/wire.rs\"] mod wire;"
    wire+=' if std::env::args().any(|it| it == "samples") { return wire::print(); }'
  else
    version=$("$binary" --version | sed -n 's/^Cluster Version: //p')
    flags=cli/src/server/config/flag_table.rs
    imports+=' use cli::server::config::flags;'
  fi
fi

mkdir -p "$(dirname "$program")"

# 8451ed1 does not export the definitions of its tools.
for tool in src/cli/{ctl,utl}.rs; do
  if [ -e "$tool" ] && ! grep -q 'pub fn command' "$tool"; then
    echo 'pub fn command() -> clap::Command { <Typed as clap::CommandFactory>::command() }' >>"$tool"
  fi
done
cat >"$program" <<RUST
$imports
#[path = "$record/describe.rs"] mod describe;
fn main() {
    ${wire:-}
    let mut lines = describe::command("quoratectl", &cli::ctl::command());
    lines.extend(describe::command("quorateutl", &cli::utl::command()));
    lines.extend(describe::protobuf($descriptors));
    for name in std::io::stdin().lines() {
        lines.extend(describe::flag(&name.unwrap(), |args, env| {
            flags::parse(args, env).is_ok_and(|typed| {
                !($problems) && !typed.warnings.iter().any(|it| it.contains("ETCD_"))
            })
        }));
    }
    println!("{}", lines.join("\n"));
}
RUST
cargo build --locked --bin record

# Every word in quotes may be a flag: the release's parser decides.
candidates=$(grep -oE '"[a-z][a-z0-9-]*"' "$flags" | tr -d '"' | sed 'p; s/^/experimental-/')
lines=$("$CARGO_TARGET_DIR/debug/record" <<<"$candidates" && python3 "$record/endpoints.py" "$binary" .)
{
  if [ "${version:-1}" = 1 ]; then
    echo "# The interfaces of $commit. Recorded by tests/compat/record/release.sh."
    sort -u <<<"$lines"
  else
    echo "# The interfaces that $commit adds. Recorded by tests/compat/record/release.sh."
    sort -u <<<"$lines" | grep -vxFf <(cat tests/compat/interfaces/*.txt)
  fi
} >"$record/../interfaces/$commit.txt"
if [ -n "${wire:-}" ]; then
  if [ "$version" = 1 ]; then
    "$CARGO_TARGET_DIR/debug/record" samples
  else
    echo "# What cluster version $version adds, as the codec of $commit encodes it. Recorded by tests/compat/record/release.sh."
    grep -v '^#' "tests/compat/wire/v$version.txt"
  fi >"$record/../wire/v$version.txt"
  tags=$(for n in $(seq "$version"); do cat "$record/../wire/v$n.txt"; done | "$CARGO_TARGET_DIR/debug/record" tags)
  echo "$tags" >>"$record/../wire/v$version.txt"
fi

if [ "${version:-1}" -ge 3 ]; then
  cat >examples/src/bin/record_engine.rs <<RUST
#![allow(dead_code)]
mod bank;
mod sharded_kv;
#[path = "../../tests/node/ledger.rs"] mod ledger;
#[path = "$record/engine.rs"] mod engine;
fn main() { engine::record("recorded".as_ref()).unwrap() }
RUST
  cargo build --locked --bin record_engine
  rm -rf recorded
  "$CARGO_TARGET_DIR/debug/record_engine"
  find recorded -type f -size +0 -exec fallocate --dig-holes {} \;
  tar -cSf "$record/../data/$commit-engine.tar.gz" -I 'gzip -9n' --owner=0 --group=0 --numeric-owner --mtime=@0 --sort=name -C recorded .
fi
