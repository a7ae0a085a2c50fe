#!/usr/bin/env bash
# Builds an upstream test suite from its Go module. run.py calls this script.
# Usage: build.sh common|etcd3 VERSION DIR
# The test binary is DIR/suite.test, and it must run in DIR/package.
set -euo pipefail
usage='usage: build.sh common|etcd3 VERSION DIR'
suite=${1:?$usage} version=${2:?$usage} dir=${3:?$usage}
here=$(cd "$(dirname "$0")" && pwd)
export CGO_ENABLED=0 GOWORK=off

case $suite in
  common) module=go.etcd.io/etcd/tests/v3 package=common ;;
  etcd3) module=k8s.io/apiserver package=pkg/storage/etcd3 ;;
  *) echo "$usage" >&2; exit 2 ;;
esac

mkdir -p "$dir"
cd "$dir"
dir=$PWD
rm -rf source package suite.test go.mod
go mod init upstream 2>/dev/null
go mod download "$module@$version"
# The module cache is read-only, and both suites need an edit.
cp -R "$(go list -m -f '{{.Dir}}' "$module@$version")" source
chmod -R u+w source
ln -s "source/$package" package
cd source

# The published modules replace their sibling modules by directories of their own repositories.
# Without the replacements, Go takes the siblings' releases that go.mod names.
awk '/=> \.\.\// { print "-dropreplace=" ($1 == "replace" ? $2 : $1) }' go.mod | xargs -r go mod edit

if [ "$suite" = etcd3 ]; then
  # The suite embeds etcd in the test process. Redirect that one call to a child process.
  launcher=$package/testserver/test_server.go
  grep -q 'embed\.StartEtcd(cfg)' "$launcher" || { echo "$launcher no longer calls embed.StartEtcd(cfg)" >&2; exit 1; }
  sed -i 's/embed\.StartEtcd(cfg)/startExternal(t, cfg)/' "$launcher"
  cp "$here/external_server.go" "$package/testserver/"
fi

# With the e2e tag, `common` runs the binaries etcd, etcdctl and etcdutl instead of an embedded server.
go test -c -mod=mod -vet=off -tags e2e -o "$dir/suite.test" "./$package"
