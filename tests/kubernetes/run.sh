#!/usr/bin/env bash
# Three members with a Kubernetes API server on them are lost, and come back from one snapshot.
#
#   tests/kubernetes/run.sh       (needs Go; fetches the API server's modules)
#
# Shown, each step asserted (main.go): objects are made and changed; a snapshot is saved; what is
# made after it is lost with all three data directories; each member is restored from the same file,
# with --bump-revision and --mark-compacted; the API server has the objects of the snapshot with
# their versions, watches of before are told to list anew, and new ones go on.
#
#   SERVER=FILE             another binary than target/release/quorate
set -euo pipefail
cd "$(dirname "$0")"
root=$(cd ../.. && pwd)
work=$PWD/.work
mkdir -p "$work"
. ../clients/lib.sh
if [ -z "${SERVER:-}" ]; then
  (cd "$root" && cargo build --release --bins)
  SERVER=$root/target/release/quorate
fi
cp go.mod main.go "$work/"
(cd "$work" && go mod tidy >/dev/null 2>"$work/tidy.log" && go build -o kubernetes . ) || { tail -n 5 "$work/tidy.log"; exit 1; }

run=$(mktemp -d /tmp/quorate-kubernetes.XXXXXX)
cleanup() {
  local pid
  for pid in $(cat "$run"/*.pid 2>/dev/null); do
    kill -9 "$pid" 2>/dev/null || true
    { wait "$pid" || true; } 2>/dev/null
  done
  rm -rf "$run"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

read -r -a ports <<<"$(free_ports 6)"
cluster="" endpoints=""
for n in 0 1 2; do
  cluster+="${cluster:+,}m$n=http://127.0.0.1:${ports[n + 3]}"
  endpoints+="${endpoints:+,}http://127.0.0.1:${ports[n]}"
done
start() { # TOKEN
  local n
  for n in 0 1 2; do
    "$SERVER" --name "m$n" --data-dir "$run/m$n" --initial-cluster "$cluster" --initial-cluster-token "$1" \
      --listen-client-urls "http://127.0.0.1:${ports[n]}" --advertise-client-urls "http://127.0.0.1:${ports[n]}" \
      --listen-peer-urls "http://127.0.0.1:${ports[n + 3]}" \
      --initial-advertise-peer-urls "http://127.0.0.1:${ports[n + 3]}" >>"$run/m$n.log" 2>&1 </dev/null &
    echo $! >"$run/m$n.pid"
  done
  wait_healthy 30 "${ports[@]:0:3}"
}

start before
kubernetes() { "$work/kubernetes" "$@" 2>"$run/api.log" || { grep FAILED "$run/api.log" || tail -n 5 "$run/api.log"; exit 1; }; }
kubernetes before "$endpoints" "$run/seen"
"$SERVER" ctl --endpoints "$endpoints" snapshot save "$run/backup" >/dev/null
"$SERVER" ctl --endpoints "$endpoints" put /registry/example.com/widgets/default/lost "no longer there" >/dev/null
for n in 0 1 2; do
  pid=$(cat "$run/m$n.pid")
  kill -9 "$pid"
  { wait "$pid" || true; } 2>/dev/null
  mv "$run/m$n" "$run/m$n.lost"
  "$SERVER" utl snapshot restore "$run/backup" --name "m$n" --data-dir "$run/m$n" \
    --initial-cluster "$cluster" --initial-cluster-token after \
    --initial-advertise-peer-urls "http://127.0.0.1:${ports[n + 3]}" \
    --bump-revision 1000000 --mark-compacted >>"$run/restore.log" 2>&1 || { cat "$run/restore.log"; exit 1; }
done
start after
kubernetes after "$endpoints" "$run/seen"
