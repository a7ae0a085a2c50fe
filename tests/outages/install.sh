#!/usr/bin/env bash
# Installs the three client libraries and builds their drivers, in tests/clients/.work/outages.
set -euo pipefail
cd "$(dirname "$0")"
here=$PWD
work=$(dirname "$here")/clients/.work
built=$work/outages
mkdir -p "$built/messages"

# For python_env.
# shellcheck source=/dev/null
. ../clients/install.sh

python_env outages/venv requirements.txt
"$built/venv/bin/python" -m grpc_tools.protoc -I ../../proto --python_out "$built/messages" \
  auth.proto kv.proto rpc.proto v3election.proto v3lock.proto

go build -C drivers/go -buildvcs=false -o "$built/" ./driver ./load
go build -C ../../benches/versus/clients -buildvcs=false -o "$built/" ./slowsync

if ! cmp -s drivers/java/pom.xml "$built/java/pom.xml"; then
  rm -rf "$built/java"
  mvn -q -B -f drivers/java/pom.xml org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies \
    -DoutputDirectory="$built/java"
  cp drivers/java/pom.xml "$built/java"
fi
if [ drivers/java/Driver.java -nt "$built/java/Driver.class" ]; then
  javac -cp "$built/java/*" -d "$built/java" drivers/java/Driver.java
fi
