#!/usr/bin/env bash
# Runs the fault test `correct` against a server that is built with ThreadSanitizer, and fails on any report.
# Needs root, and `rustup toolchain install nightly --component rust-src`.
set -euo pipefail
cd "$(dirname "$0")/../.."

out=$(realpath -m "${CARGO_TARGET_DIR:-target}/thread-sanitizer")
host=$(rustc +nightly --print host-tuple)
# The standard library is built again, so that the sanitizer sees its locks.
RUSTFLAGS="-Zsanitizer=thread --cfg sanitized -Copt-level=1" cargo +nightly build -Zbuild-std --profile test \
  --target "$host" --target-dir "$out" --package quorate-cli --bin quorate

rm -f "$out"/report.*
status=0
QUORATE="$out/$host/debug/quorate" TSAN_OPTIONS="log_path=$out/report" \
  cargo test --features sim --test faults -- correct || status=$?
if compgen -G "$out/report.*" >/dev/null; then
  grep -h SUMMARY "$out"/report.* | sort | uniq -c || true
  echo "ThreadSanitizer's reports are in $out." >&2
  exit 1
fi
exit "$status"
