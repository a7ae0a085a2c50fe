#!/bin/sh
# Cargo runs this in place of rustc for the workspace's own packages, so dependencies are not instrumented or rebuilt.
exec "$@" -C instrument-coverage
