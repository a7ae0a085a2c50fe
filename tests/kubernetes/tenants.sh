#!/usr/bin/env bash
# Eight Kubernetes API servers on eight keyspaces of three members, each a stranger to the others.
#
#   tests/kubernetes/tenants.sh   (needs Go; fetches the API server's modules)
#
# Shown, each step asserted (main.go): all make objects of the same names; one keyspace is asked for far more
# than its limits allow; one is lost and restored from a snapshot while the other seven work; its compaction
# is nobody else's.
#
#   SERVER=FILE             another binary than target/release/quorate
set -euo pipefail
cd "$(dirname "$0")"
. ./build.sh

run=$(mktemp -d /tmp/quorate-tenants.XXXXXX)
trap 'stop_cluster "$run"; kill $(jobs -p) 2>/dev/null || true; rm -rf "$run"' EXIT
trap 'exit 130' INT TERM

# Each member at an address of its own, each keyspace at a port.
read -r -a ports <<<"$(free_ports 14)"
cluster="m0=http://127.0.0.1:${ports[11]},m1=http://127.0.0.1:${ports[12]},m2=http://127.0.0.1:${ports[13]}"
for n in 0 1 2; do
  urls=""
  for t in {0..7}; do urls+="${urls:+,}t$t=http://127.0.0.$((n + 1)):${ports[t]}"; done
  _spawn "$run" "$n" "${ports[8 + n]}" "${ports[11 + n]}" --initial-cluster "$cluster" --listen-keyspace-urls "$urls"
done
wait_healthy 30 "${ports[@]:8:3}"
ctl() { "$SERVER" ctl --endpoints "127.0.0.1:${ports[8]}" "$@"; }
kubernetes() { # PHASE TENANT
  local endpoints
  endpoints=$(printf ",http://127.0.0.%s:${ports[$2]}" 1 2 3)
  "$work/kubernetes" "$1" "${endpoints#,}" "$run/seen$2" 2>"$run/api$2.log" | sed "s/^/t$2 /" ||
    { grep FAILED "$run/api$2.log" || tail -n 5 "$run/api$2.log"; exit 1; }
}

for t in {0..7}; do ctl keyspace create "t$t" --quota=200MB >/dev/null; done
kubernetes before 0
ctl keyspace export t0 "$run/t0.db" >/dev/null

ctl keyspace limit t7 --requests-per-second=500 >/dev/null
timeout 20 "$SERVER" ctl --endpoints "127.0.0.1:${ports[7]}" check perf --load=m >/dev/null 2>&1 &
working=()
for t in {1..7}; do kubernetes before "$t" & working+=($!); done
ctl keyspace delete t0 --now >/dev/null
ctl keyspace restore t0 "$run/t0.db" --bump-revision=1000000 >/dev/null
kubernetes after 0
for pid in "${working[@]}"; do wait "$pid"; done

if ctl --keyspace=t0 get any --rev=2 2>/dev/null; then echo "t0 is not compacted" >&2; exit 1; fi
for t in {1..7}; do ctl --keyspace="t$t" get any --rev=2; done
ctl keyspace list -w table
echo "ok one was restored and compacted, one overloaded, and the others noticed nothing"
