#!/usr/bin/env bash
# Builds Quorate, etcd and the benchmark, and runs it in a network namespace of its own. Arguments go to the
# program: try -list and -help. QUORATE_BIN and ETCD_BIN name folders with binaries that are built already.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
root=$here/../..

if [ -z "${QUORATE_BIN:-}" ]; then
  (cd "$root" && cargo build --release)
  QUORATE_BIN=$(cd "$root" && realpath "${CARGO_TARGET_DIR:-target}/release")
fi
if [ -z "${ETCD_BIN:-}" ]; then
  ETCD_BIN=${TMPDIR:-/tmp}/etcd37
  "$root/tests/differential/build-etcd.sh" "$ETCD_BIN"
fi
export QUORATE_BIN ETCD_BIN

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
CGO_ENABLED=0 go build -C "$here" -buildvcs=false -o "$scratch/wide" .
unshare --map-root-user --net sh -c 'ip link set lo up && exec "$@"' - "$scratch/wide" "$@"
