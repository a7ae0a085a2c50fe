#!/usr/bin/env bash
# The server as a release ships it: optimised across crates, and by a profile of what it does under load.
# Takes about 45 minutes on two cores; `cargo build --release` does without and is meant for everybody else.
#
#   packaging/fast.sh [TARGET]       # prints the path of the binary last
#
# With TARGET, it builds with cargo-zigbuild and the feature `cloud`, as packaging/package.sh needs.
set -euo pipefail
cd "$(dirname "$0")/.."

rustup component add llvm-tools >/dev/null
host=$(rustc -vV | sed -n 's/^host: //p')
tools=$(rustc --print sysroot)/lib/rustlib/$host/bin
target=${1:-$host}
if [ $# -gt 0 ]; then cargo=(cargo zigbuild --features cloud); else cargo=(cargo build); fi
work=$PWD/target/fast
rm -rf "$work/profiles"

# With a target named, only the program is measured and not what builds it.
#
# A profile names functions by their symbols, which depend on the target, the features and Cargo's settings. Both
# builds must therefore differ only in the compiler's flags, or the profile is silently ignored.
build() { # folder, flags of the compiler
  CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1 CARGO_PROFILE_RELEASE_STRIP=debuginfo \
    RUSTFLAGS="-Copt-level=3 $2" "${cargo[@]}" --release --bin quorate --target "$target" --target-dir "$work/$1"
}
measure() { # options of the benchmark
  cargo bench --features inside --bench versus -- --quorate "$work/measured/$target/release/quorate" "$@"
}

if [ "${target%%-*}" = "${host%%-*}" ]; then
  # zig cannot link the profiler.
  build measured "-Cprofile-generate=$work/profiles -Clinker=cc"
  measure --clients 1,100 --seconds 2 --rounds 1 --keys 100000
  measure --nodes 5000 --seconds 5
  measure --threads 0 --seconds 2
  "$tools/llvm-profdata" merge -o "$work/merged.profdata" "$work/profiles"
  # Cargo does not notice a new profile at the same path.
  rm -rf "$work/release/$target"
  build release "-Cprofile-use=$work/merged.profdata"
else
  echo "This machine cannot run $target, so that binary is built without a profile." >&2
  build release ""
fi
echo "$work/release/$target/release/quorate"
