#!/usr/bin/env bash
# Checks that code which uses every public Rust item of every release still compiles.
#
#   rust-api.sh                          with `cargo check`
#   rust-api.sh clippy -- -D warnings    reuses the results of that command instead
#
# record/rust_api.py generates the code from a release's source in git history. Where the history
# already holds its output, that is used instead. The code is cached in the target directory.
set -euo pipefail
cd "$(dirname "$0")/../.."
releases=(8451ed1 9d62c21 07511a45 0ecce281 21e25368)
cache=$(realpath -m "${CARGO_TARGET_DIR:-target}/rust-api")
mkdir -p "$cache"

generate() ( # COMMIT
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  mkdir "$work/source" "$work/$1"
  git archive "$1" | tar -xm -C "$work/source"
  for package in quorate{,-raft,-storage,-engine,-dst,-kv,-etcd-api,-backup,-cli}; do
    RUSTC_BOOTSTRAP=1 cargo rustdoc --locked --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target" \
      -p "$package" --lib -- -Zunstable-options --output-format json >&2
    cp "$work/target/doc/${package//-/_}.json" "$work/$1"
  done
  python3 tests/compat/record/rust_api.py "$work/$1"
)

for release in "${releases[@]}"; do
  if [ ! -e "$cache/$release.rs" ]; then
    if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
      echo "commit $release is not in this clone; in a shallow clone, run git fetch --unshallow" >&2
      exit 1
    fi
    file=tests/compat/interfaces/$release.rs
    recorded=$(git log -1 --full-history --diff-filter=AM --format=%H -- "$file")
    if [ -n "$recorded" ]; then git show "$recorded:$file"; else generate "$release"; fi >"$cache/partial"
    mv "$cache/partial" "$cache/$release.rs"
  fi
  echo "mod release_$release { include!(\"$release.rs\"); }"
done >"$cache/all.rs"

QUORATE_RUST_API=$cache/all.rs cargo "${1:-check}" --all-features --test rust_api "${@:2}"
