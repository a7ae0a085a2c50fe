#!/usr/bin/env bash
# Builds etcd, etcdctl and etcdutl from their Go modules into DIR, for the differential tests of inputs.
# Usage: build-etcd.sh DIR [VERSION]. Needs Go; takes a few minutes the first time.
set -euo pipefail
dir=${1:?usage: build-etcd.sh DIR [VERSION]}
version=${2:-v3.7.5}

mkdir -p "$dir/module"
cd "$dir/module"
if [ -x ../etcdutl ] && [ "$(../etcdutl version | head -n 1)" = "etcdutl version: ${version#v}" ]; then
  exit 0
fi
# `go install MODULE@VERSION` refuses etcd's modules because they have replace directives, so an
# empty module depends on them instead.
rm -f go.mod go.sum
go mod init build-etcd 2>/dev/null
go get "go.etcd.io/etcd/server/v3@$version" "go.etcd.io/etcd/etcdctl/v3@$version" "go.etcd.io/etcd/etcdutl/v3@$version"
export CGO_ENABLED=0
go build -mod=mod -o ../etcd go.etcd.io/etcd/server/v3
go build -mod=mod -o ../etcdctl go.etcd.io/etcd/etcdctl/v3
go build -mod=mod -o ../etcdutl go.etcd.io/etcd/etcdutl/v3
