#!/usr/bin/env bash
# Builds the daemon and the libraries for `make install`, with the release profile. Usage: bash scripts/build.sh
set -euo pipefail
cd "$(dirname "$0")/.."
# Separately, so that the libraries do not get the daemon's feature `raft-rs`.
cargo build --release -p corering
cargo build --release -p corering-ffi
echo "built in ${CARGO_TARGET_DIR:-target}/release; next: make install (as root for /usr/local, or with PREFIX=…)"
