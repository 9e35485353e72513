#!/usr/bin/env bash
# Builds the daemon and the libraries for `make install`, with the release profile. Usage: bash scripts/build.sh
set -euo pipefail
cd "$(dirname "$0")/.."
# In one call, so that they share the engine. The linker leaves the daemon's raft-rs out of the libraries.
cargo build --release -p corering -p corering-ffi
echo "built in ${CARGO_TARGET_DIR:-target}/release; next: make install (as root for /usr/local, or with PREFIX=…)"
