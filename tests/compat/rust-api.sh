#!/usr/bin/env bash
# Checks that code which uses every public Rust item of every release still compiles.
#
#   rust-api.sh                          with `cargo check`
#   rust-api.sh clippy -- -D warnings    reuses the results of that command instead
#
# The code is in interfaces/COMMIT.rs.gz, which record/rust-api.sh writes. This script unpacks it into
# the target directory, where the compiler's messages point.
set -euo pipefail
cd "$(dirname "$0")/../.."
unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}/rust-api")
mkdir -p "$unpacked"

for record in tests/compat/interfaces/*.rs.gz; do
  release=$(basename "$record" .rs.gz)
  gzip -dc "$record" >"$unpacked/$release.rs"
  echo "mod release_$release { include!(\"$release.rs\"); }"
done >"$unpacked/all.rs"

QUORATE_RUST_API=$unpacked/all.rs cargo "${1:-check}" --all-features --test rust_api "${@:2}"
