#!/usr/bin/env bash
# The server as a release ships it: optimised across crates, and by a profile of what it does under load.
# Takes about 25 minutes on two cores; `cargo build --release` does without and is meant for everybody else.
set -euo pipefail
cd "$(dirname "$0")/.."

rustup component add llvm-tools >/dev/null
host=$(rustc -vV | sed -n 's/^host: //p')
tools=$(rustc --print sysroot)/lib/rustlib/$host/bin
work=$PWD/target/fast
rm -rf "$work/profiles"

# With a target named, only the program is measured and not what builds it.
build() { # folder, flags of the compiler
  RUSTFLAGS="-Copt-level=3 $2" cargo build --release --bin quorate --target "$host" --target-dir "$work/$1"
}
build measured "-Cprofile-generate=$work/profiles"
cargo bench --features inside --bench versus -- --quorate "$work/measured/$host/release/quorate" \
  --clients 1,100 --seconds 3 --rounds 1 --keys 100000
"$tools/llvm-profdata" merge -o "$work/merged.profdata" "$work/profiles"

export CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
build release "-Cprofile-use=$work/merged.profdata"
echo "$work/release/$host/release/quorate"
