#!/usr/bin/env bash
# Installs Quorate outside the checkout. Each installation must serve a put, save a snapshot and restore it.
#
#   tests/install/run.sh [SOURCE...]
#
# A SOURCE is `git` (the commit at HEAD, by `cargo install --git`; a release build) or a .deb (unpacked, not installed).
# The default is `git`. CARGO_TARGET_DIR keeps the build. PORT (default 23790) and PORT + 1 must be free.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
client=http://127.0.0.1:${PORT:-23790}
peer=http://127.0.0.1:$((${PORT:-23790} + 1))
member=(--name m --initial-cluster "m=$peer" --initial-advertise-peer-urls "$peer")

fail() { echo "FAILED: $*" >&2; exit 1; }
ctl() { "$bin/quoratectl" --endpoints "$client" "$@"; }
start() { # DATA_DIR
  "$bin/quorate" "${member[@]}" --data-dir "$1" --listen-peer-urls "$peer" --listen-client-urls "$client" \
    --advertise-client-urls "$client" --strict-reconfig-check false 2>"$1.log" &
  server=$!
  local deadline=$((SECONDS + 60))
  until ctl endpoint health >/dev/null 2>&1; do
    if ! kill -0 "$server" || [ "$SECONDS" -gt "$deadline" ]; then fail "the server does not serve: $(cat "$1.log")"; fi
    sleep 0.1
  done
}
stop() { kill "$server"; wait "$server"; server=; }

exercise() { # NAME, with the binaries in $bin
  local data
  data=$(mktemp -d -p "$work")
  "$bin/quorate" --version
  start "$data/first"
  ctl put key saved
  ctl snapshot save "$data/snapshot.db"
  ctl put key later
  stop
  "$bin/quorateutl" snapshot restore "$data/snapshot.db" "${member[@]}" --data-dir "$data/restored"
  start "$data/restored"
  [ "$(ctl get key --print-value-only)" = saved ] || fail "$1: the restored member lacks the saved value"
  stop
  echo "passed: $1"
}

[ $# -gt 0 ] || set -- git
for source in "$@"; do
  root=$(mktemp -d -p "$work")
  if [ "$source" = git ]; then
    commit=$(git -C "$repository" rev-parse HEAD)
    (cd "$work" && cargo install --locked --git "file://$repository" --rev "$commit" --root "$root" quorate-cli)
    bin=$root/bin
    [[ $("$bin/quorate" --version) == *"Git SHA: ${commit:0:12}"$'\n'* ]] || fail "--version does not name $commit"
  else
    dpkg-deb --extract "$source" "$root"
    bin=$root/usr/bin
  fi
  exercise "$source"
done
